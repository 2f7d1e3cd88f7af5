//! The member that `--with` names, and the flags that it starts with.

use kuorum_config::{Scheme, Url};
use kuorum_proto::etcdserverpb::Member;

#[derive(Clone, Debug)]
pub(super) struct NewMember {
    pub(super) name: String,
    pub(super) peer_url: Url,
    /// The client URL of the member that has had this peer URL.
    former_client_url: Option<Url>,
}

impl NewMember {
    /// Parses `NAME=PEER_URL`. No error repeats the text, which may hold a password.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let (name, url) = text.split_once('=').ok_or("expected NAME=PEER_URL, such as d=http://10.0.0.4:2380")?;
        if !fits_initial_cluster(name) {
            return Err("NAME is empty, or has a space, a control character or one of , & ; % +");
        }
        let is_plain = url.chars().all(|c| c.is_ascii_alphanumeric() || "-._:/[]".contains(c));
        let peer_url = Url::parse(url).ok().filter(|url| is_plain && !url.host().is_empty());
        let peer_url = peer_url.ok_or("PEER_URL must be one URL, http://HOST:PORT or https://HOST:PORT")?;
        let is_wildcard = peer_url.socket_address().is_some_and(|address| address.ip().is_unspecified());
        if is_wildcard || (is_tcp(&peer_url) && peer_url.port() == 0) {
            return Err("PEER_URL needs a host and a port that the other members can connect to");
        }
        Ok(Self { name: name.to_owned(), peer_url, former_client_url: None })
    }

    /// Keeps the client URL of the member at this peer URL, if there is one.
    pub(super) fn in_place_among(self, members: &[Member]) -> Self {
        let former_client_url =
            members.iter().find(|member| self.is_url_of(member)).and_then(|former| parsed(&former.client_ur_ls).next());
        Self { former_client_url, ..self }
    }

    /// Whether a member has this peer URL.
    pub(super) fn is_url_of(&self, member: &Member) -> bool {
        parsed(&member.peer_ur_ls).any(|url| url.is_same_endpoint(&self.peer_url))
    }

    /// Whether a member has the host and port of this peer URL, with any scheme.
    pub(super) fn is_address_of(&self, member: &Member) -> bool {
        parsed(&member.peer_ur_ls).any(|url| is_same_host(&url, &self.peer_url) && url.port() == self.peer_url.port())
    }

    /// The server flags with which `learner`, one of `members`, joins.
    pub(super) fn flags(&self, learner: &Member, members: &[Member]) -> Vec<String> {
        let mut cluster = Vec::new();
        for member in members {
            // Equal names would merge into one member. A joining member finds the others by their URLs, so an id will
            // do.
            let is_unique = members.iter().filter(|other| other.name == member.name).count() == 1;
            let name = if member.id == learner.id {
                self.name.clone()
            } else if is_unique && member.name != self.name && fits_initial_cluster(&member.name) {
                member.name.clone()
            } else {
                format!("{:x}", member.id)
            };
            cluster.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
        }
        let listened: Vec<String> = parsed(&learner.peer_ur_ls).map(|url| listen_url(&url)).collect();
        let mut flags = vec![
            format!("--name={}", self.name),
            format!("--initial-cluster={}", cluster.join(",")),
            "--initial-cluster-state=existing".to_owned(),
            format!("--initial-advertise-peer-urls={}", learner.peer_ur_ls.join(",")),
            format!("--listen-peer-urls={}", listened.join(",")),
        ];
        if let Some(url) = self.former_client_url.clone().or_else(|| self.client_url(members)) {
            flags.push(format!("--advertise-client-urls={url}"));
            flags.push(format!("--listen-client-urls={}", listen_url(&url)));
        }
        flags
    }

    /// Suggests a client URL: the first port below the peer port that no member has, as 2379 is below 2380.
    fn client_url(&self, members: &[Member]) -> Option<Url> {
        let urls = members.iter().flat_map(|member| parsed(&member.peer_ur_ls).chain(parsed(&member.client_ur_ls)));
        let taken: Vec<u16> = urls.filter(|url| is_same_host(url, &self.peer_url)).map(|url| url.port()).collect();
        let port = (1..self.peer_url.port()).rev().find(|port| !taken.contains(port))?;
        let mut client_urls = members.iter().flat_map(|member| parsed(&member.client_ur_ls));
        let scheme = if client_urls.any(|url| url.scheme() == Scheme::Https) { "https" } else { "http" };
        let host = self.peer_url.host();
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        Url::parse(&format!("{scheme}://{host}:{port}")).ok()
    }
}

/// Whether `--initial-cluster` reads a name as it is written. That flag has the syntax of a URL's query.
fn fits_initial_cluster(name: &str) -> bool {
    !name.is_empty() && !name.contains(|c: char| c.is_control() || c.is_whitespace() || ",&;%+=".contains(c))
}

/// A listener takes no host name, so it listens on all addresses for one.
fn listen_url(url: &Url) -> String {
    match (url.socket_address(), url.scheme()) {
        (None, Scheme::Http) => format!("http://0.0.0.0:{}", url.port()),
        (None, Scheme::Https) => format!("https://0.0.0.0:{}", url.port()),
        (Some(_), _) | (None, Scheme::Unix | Scheme::Unixs) => url.to_string(),
    }
}

fn parsed(urls: &[String]) -> impl Iterator<Item = Url> {
    urls.iter().filter_map(|url| Url::parse(url).ok())
}

fn is_tcp(url: &Url) -> bool {
    matches!(url.scheme(), Scheme::Http | Scheme::Https)
}

fn is_same_host(one: &Url, other: &Url) -> bool {
    let ip = |url: &Url| url.socket_address().map(|address| address.ip());
    one.host().eq_ignore_ascii_case(other.host()) || (ip(one).is_some() && ip(one) == ip(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_accepts_the_flags() {
        let member = |id, name: &str, url: &str| Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![url.to_owned()],
            ..Member::default()
        };
        for (url, listened) in [("http://d.test:2380", "http://0.0.0.0:2378"), ("http://[::1]:80", "http://[::1]:79")] {
            let members = [member(10, "it's", "http://d.test:2379"), member(11, "", "http://b:1"), member(12, "", url)];
            let flags = NewMember::parse(&format!("it's={url}")).unwrap().flags(&members[2], &members);
            assert_eq!(kuorum_base::command::shell_word(&flags[0]), r"'--name=it'\''s'");
            assert_eq!(flags[1], format!("--initial-cluster=a=http://d.test:2379,b=http://b:1,it's={url}"));
            assert_eq!(flags[6], format!("--listen-client-urls={listened}"));
            assert!(kuorum_config::parse(flags.into_iter().map(Into::into), std::iter::empty()).is_ok());
        }
    }

    #[test]
    fn a_member_that_could_not_join_is_refused() {
        let urls =
            ["", "h:1", "http://h", "http://:1", "http://h:0", "http://0.0.0.0:1", "http://u:p@h:1", "http://h:1/"];
        let others = ["d", "=http://h:1", "a,b=http://h:1", "a\n=http://h:1", "d=http://h:1,http://h:2"];
        for text in urls.map(|url| format!("d={url}")).into_iter().chain(others.map(str::to_owned)) {
            assert!(NewMember::parse(&text).is_err(), "{text}");
        }
    }
}

//! Keeps the WebDAV headers that name other resources within a grant: `Destination` and `If` (RFC 4918, 10.3 and 10.4).
//!
//! A plugin writes a path there, since it does not know the server. The path is checked like that of a request, and is
//! sent as a canonical absolute URL, which some servers demand.

use crate::base_url::BaseUrl;
use crate::client::HttpFailure;

/// Returns the headers as they are sent.
pub(crate) fn confine(grant: &BaseUrl, headers: &[(String, String)]) -> Result<Vec<(String, String)>, HttpFailure> {
    let confine = |(name, value): &(String, String)| {
        let confined = match name.to_ascii_lowercase().as_str() {
            "destination" => granted_url(grant, value),
            "if" => conditions(grant, value),
            _ => Some(value.clone()),
        };
        let confined = confined.ok_or_else(|| {
            HttpFailure::denied(format!(
                "the header {name}: {value:?} is invalid, or points outside of the granted URL"
            ))
        })?;
        Ok((name.clone(), confined))
    };
    headers.iter().map(confine).collect()
}

/// Returns the absolute URL for a path or a URL. `None` if the grant does not cover it.
fn granted_url(grant: &BaseUrl, reference: &str) -> Option<String> {
    let target = match reference.starts_with('/') {
        true => grant.target(reference)?,
        false => {
            let (server, target) = BaseUrl::parse_request_url(reference).ok()?;
            grant.target(&target.path).filter(|_| server.is_same_server(grant) && target.query.is_empty())?
        }
    };
    target.query.is_empty().then(|| format!("{}://{}{}", grant.scheme(), grant.authority(), target.path))
}

/// Rewrites the resource tags of an `If` header. They stand in angle brackets between the lists, which are in
/// parentheses.
fn conditions(grant: &BaseUrl, value: &str) -> Option<String> {
    let (mut rest, mut parts) = (value.trim(), Vec::new());
    while !rest.is_empty() {
        let (inside, after) = match rest.strip_prefix('<') {
            Some(tag) => tag.split_once('>')?,
            None => rest.strip_prefix('(')?.split_once(')')?,
        };
        parts.push(if rest.starts_with('<') {
            format!("<{}>", granted_url(grant, inside)?)
        } else {
            format!("({inside})")
        });
        rest = after.trim_start();
    }
    Some(parts.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, value: &str) -> Option<String> {
        let grant = BaseUrl::parse("https://dav.example/a").unwrap();
        confine(&grant, &[(name.to_owned(), value.to_owned())]).ok().map(|mut sent| sent.remove(0).1)
    }

    #[test]
    fn resources_within_the_grant_become_absolute_urls() {
        for within in ["/a/b@1", "https://DAV.example:443/%61/b%401"] {
            assert_eq!(check("Destination", within).as_deref(), Some("https://dav.example/a/b%401"));
        }
        assert_eq!(
            check("If", "</a/b> (<urn:uuid:1> [\"e\"])(Not <DAV:no-lock>)").as_deref(),
            Some("<https://dav.example/a/b> (<urn:uuid:1> [\"e\"]) (Not <DAV:no-lock>)")
        );
    }

    #[test]
    fn resources_beyond_the_grant_are_refused() {
        for beyond in [
            "",
            "b",
            "/ab",
            "/a/../b",
            "/a/%2e%2e/b",
            "/a/b?c",
            "//dav.example/a/b",
            "http://dav.example/a/b",
            "https://dav.example:444/a/b",
            "https://dav.example/b",
            "https://other.example/a/b",
            "https://dav.example@other.example/a/b",
        ] {
            assert_eq!(check("DESTINATION", beyond), None, "{beyond}");
            assert_eq!(check("if", &format!("</a> (<x>) <{beyond}> (<y>)")), None, "{beyond}");
        }
        assert_eq!(check("If", "(<x>) /b (<y>)"), None);
    }
}

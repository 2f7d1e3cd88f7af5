//! How commands reach a member. The flags for TLS are those of etcdctl, and mean the same.

use kuorum_config::{CertificateFiles, SecurityConfig};
use kuorum_net::channel::{self, Channel, Endpoint};

/// The flags with a value, and those without one.
pub(super) const FLAGS: [&str; 3] = ["cacert", "cert", "key"];
pub(super) const SWITCHES: [&str; 2] = ["insecure-skip-tls-verify", "insecure-transport"];

/// Lines for the usage texts.
pub(super) const USAGE: &str =
    "      --cacert FILE        Speak TLS, and believe members whose certificates these authorities have signed
                           (default the variable KUORUM_CACERT, or the authorities of the system).
      --cert FILE  --key FILE
                           The certificate to show, and its key (default KUORUM_CERT and KUORUM_KEY).
      --insecure-skip-tls-verify
                           Speak TLS, and believe anybody.
      --insecure-transport=false
                           Speak TLS though none of these is given. An endpoint that begins with https:// does so too.
";

/// The certificates of a command, and whether it speaks TLS.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Access {
    rules: Box<SecurityConfig>,
    /// With endpoints that do not say so themselves.
    speaks_tls: bool,
}

impl Access {
    /// `flag` gives the value of a flag; a switch that stands alone is `true`.
    ///
    /// # Errors
    /// When a flag stands without another that it needs, or has another value than those it may have.
    pub(super) fn new(mut flag: impl FnMut(&str) -> Result<Option<String>, String>) -> Result<Access, String> {
        let mut value = |name: &str| {
            let given = flag(name)?.or_else(|| std::env::var(format!("KUORUM_{}", name.to_uppercase())).ok());
            Ok::<_, String>(given.filter(|text| !text.is_empty()))
        };
        let [authorities, certificate, key] = [value("cacert")?, value("cert")?, value("key")?];
        let when_calling = match (certificate, key) {
            (None, None) => None,
            (Some(certificate), Some(key)) => {
                Some(CertificateFiles { certificate: certificate.into(), key: key.into() })
            }
            _ => return Err("--cert and --key go together".to_owned()),
        };
        let mut switch = |name: &str, default: bool| match flag(name)?.as_deref() {
            None => Ok(default),
            Some("true") => Ok(true),
            Some("false") => Ok(false),
            Some(other) => Err(format!("--{name} is true or false, not {other:?}")),
        };
        let believes_anyone = switch("insecure-skip-tls-verify", false)?;
        let is_plain = switch("insecure-transport", true)?;
        let speaks_tls = !is_plain || believes_anyone || authorities.is_some() || when_calling.is_some();
        let authorities = authorities.map(Into::into);
        let rules = SecurityConfig { when_calling, authorities, believes_anyone, ..SecurityConfig::default() };
        Ok(Access { rules: Box::new(rules), speaks_tls })
    }

    /// The URL of an endpoint that may be no more than host and port.
    pub(super) fn url(&self, endpoint: &str) -> String {
        match (endpoint.contains("://"), self.speaks_tls) {
            (true, _) => endpoint.to_owned(),
            (false, true) => format!("https://{endpoint}"),
            (false, false) => format!("http://{endpoint}"),
        }
    }

    /// Connects to the member at a URL.
    ///
    /// # Errors
    /// When there is no connection, or a certificate can't be used.
    pub(super) async fn connect(&self, url: &str, settings: impl Fn(Endpoint) -> Endpoint) -> anyhow::Result<Channel> {
        channel::connect(url, &self.rules, settings).await
    }
}

/// The end of a message about a broken connection. In TLS 1.3 a server refuses a certificate only after the handshake.
pub(super) fn certificate_hint(url: &str) -> &'static str {
    match url.starts_with("https://") {
        true => ". Or the member has refused the client certificate (--cert, --key): its log says why",
        false => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(flags: &[(&str, &str)]) -> Result<Access, String> {
        Access::new(|name| Ok(flags.iter().find(|(flag, _)| *flag == name).map(|(_, value)| (*value).to_owned())))
    }

    #[test]
    fn tls_is_spoken_where_a_flag_or_the_endpoint_asks_for_it() {
        let url = |flags, endpoint| access(flags).unwrap().url(endpoint);
        assert_eq!(url(&[], "a:1"), "http://a:1");
        assert_eq!(url(&[("insecure-transport", "true")], "https://a:1"), "https://a:1");
        assert_eq!(url(&[("cacert", "ca.pem")], "http://a:1"), "http://a:1");
        for flags in [
            &[("cacert", "ca.pem")][..],
            &[("cert", "c.pem"), ("key", "c.key")],
            &[("insecure-skip-tls-verify", "true")],
            &[("insecure-transport", "false")],
        ] {
            assert_eq!(url(flags, "a:1"), "https://a:1");
        }
        assert_eq!(access(&[("cert", "c.pem")]), Err("--cert and --key go together".to_owned()));
        assert!(access(&[("insecure-transport", "x")]).unwrap_err().contains("is true or false"));
    }
}

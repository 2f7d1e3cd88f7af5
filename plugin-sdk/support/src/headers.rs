//! Headers that a plugin may not send. The host and the fakes share this list, so a test refuses what a cluster refuses.

/// Headers that only the host sets. `Authorization` is not among them, since it may carry the token of a login. The host
/// refuses it if the grant's credentials set it.
const OF_HOST: [&str; 14] = [
    "host",
    "content-length",
    "transfer-encoding",
    "connection",
    "keep-alive",
    "te",
    "trailer",
    "upgrade",
    "expect",
    "cookie",
    "date",
    "x-amz-date",
    "x-amz-content-sha256",
    "x-amz-security-token",
];

/// Prefixes of headers that would let a request exceed its grant: they copy objects that the credentials can read, give others
/// read access, or override the HTTP method.
const BEYOND: [&str; 5] = ["proxy-", "x-amz-copy-source", "x-amz-acl", "x-amz-grant-", "x-http-method"];

/// The name of the first header that is forbidden or duplicated.
pub fn refused<T: AsRef<str>>(headers: &[(T, T)]) -> Option<&str> {
    let is_refused = |at: usize, name: &str| {
        let name = name.to_ascii_lowercase();
        OF_HOST.contains(&&*name)
            || BEYOND.iter().any(|beyond| name.starts_with(beyond))
            || name.ends_with("-copy-source")
            || headers[..at].iter().any(|(before, _)| before.as_ref().eq_ignore_ascii_case(&name))
    };
    headers
        .iter()
        .enumerate()
        .find(|(at, (name, _))| is_refused(*at, name.as_ref()))
        .map(|(_, (name, _))| name.as_ref())
}

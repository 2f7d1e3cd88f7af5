//! Secret headers, secret parameters and logins: where they go, and that they do not come back.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;

use super::tests::{request, server_with};
use super::*;
use crate::download::StreamedDownload;
use crate::messages::HttpError;
use crate::upload::StreamedUpload;

const EVERY_REQUEST: &str = "headers = { X-Api-Key = 'Key s3cret/1' }\nquery = { api_key = 's3cret/2' }";

/// Starts a server that answers each request with `answer` of its text. `answer` begins at the status.
fn server(fields: &str, answer: impl Fn(&str) -> String + Send + 'static) -> GrantedServer {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let head: Vec<_> = (&mut reader).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
            let mut asked = head.join(" | ") + " | ";
            reader.take(length.map_or(0, |length| length.parse().unwrap())).read_to_string(&mut asked).unwrap();
            let answer = answer(&asked).replacen("\r\n", "\r\nConnection: close\r\n", 1);
            write!(&stream, "HTTP/1.1 {answer}").unwrap();
        }
    });
    // The entry stays in use after its file is gone.
    server_with(&tempfile::tempdir().unwrap(), port, fields)
}

/// Returns the text of a request as the server gets it.
fn sent(fields: &str, request: &Request) -> Result<String, HttpFailure> {
    let (sender, asked) = crossbeam_channel::bounded(1);
    let server = server(fields, move |text| {
        sender.send(text.to_owned()).unwrap();
        "204 OK\r\n\r\n".to_owned()
    });
    server.send(request).map(|_| asked.recv().unwrap())
}

fn login(method: &str, fields: &str) -> String {
    format!("login = {{ method = '{method}', path = '/a/login', {fields} }}")
}

fn download(server: &GrantedServer, path: &str, chunk_bytes: u32) -> Response {
    let (mut response, stream) = StreamedDownload::open(server, &request("GET", path, &[])).unwrap();
    if let Some(mut stream) = stream {
        let chunks = std::iter::repeat_with(|| stream.read(chunk_bytes).unwrap());
        response.body = chunks.take_while(|chunk| !chunk.is_empty()).flatten().collect();
    }
    response
}

fn assert_is_redacted_echo(response: &Response) {
    let text = format!("{:?} {}", response.headers, String::from_utf8_lossy(&response.body));
    assert!(text.matches("HTTP/1.1").count() == 2 && !text.contains("s3cret"), "{text}");
}

#[test]
fn every_request_gets_the_secret_headers_and_parameters() {
    let asked = sent(EVERY_REQUEST, &request("PUT", "/a/b?z=1&a=2", &[])).unwrap();
    assert!(asked.starts_with("PUT /a/b?a=2&api_key=s3cret%2F2&z=1 HTTP"), "{asked}");
    assert!(asked.contains("| x-api-key: Key s3cret/1 |"), "{asked}");
}

#[test]
fn a_plugin_cannot_set_what_the_credentials_set() {
    for (path, headers) in [
        ("/a", &[("x-api-key", "a")][..]),
        ("/a", &[("X_API_KEY", "a")]),
        ("/a", &[("Connection", "x-api-key")]),
        ("/a", &[("Accept-Encoding", "gzip")]),
        ("/a?api_key=a", &[]),
        ("/a?%41PI.KEY%5B%5D", &[]),
    ] {
        let failure = sent(EVERY_REQUEST, &request("GET", path, headers)).unwrap_err();
        assert_eq!(failure.error, HttpError::Denied, "{path} {headers:?}");
    }
}

#[test]
fn a_plugin_may_send_its_session_token_unless_the_entry_authorizes() {
    let with_token = request("GET", "/a/b", &[("Authorization", "token")]);
    let asked = sent(&login("GET", "basic = { user = 'a', password = 'b' }"), &with_token).unwrap();
    assert!(asked.contains("| authorization: token |") && !asked.contains("Basic"), "{asked}");
    for fields in ["bearer = 'a'", "headers.Authorization = 'a'"] {
        assert_eq!(sent(fields, &with_token).unwrap_err().error, HttpError::Denied, "{fields}");
    }
}

#[test]
fn the_file_defines_the_login() {
    for (method, fields, parts) in [
        ("GET", "headers.X-Auth-Key = 'k', query.id = 'a b'", ["GET /a/login?id=a%20b HTTP", "| x-auth-key: k |"]),
        ("GET", "basic = { user = 'a', password = 'b' }", ["GET /a/login HTTP", "| authorization: Basic YTpi |"]),
        ("POST", r#"json = '{"key": "k"}'"#, ["| content-type: application/json |", r#"| {"key": "k"}"#]),
        ("POST", "form = { id = 'a', key = 'k&' }", ["application/x-www-form-urlencoded |", "| id=a&key=k%26"]),
    ] {
        let asked = sent(&login(method, fields), &request(method, "/a/%6cogin/", &[("Accept", "*/*")])).unwrap();
        assert!(parts.iter().all(|part| asked.contains(part)), "{asked}");
    }
}

#[test]
fn no_other_request_gets_the_secrets_of_the_login() {
    let fields = login("POST", r#"headers.X-Key = 's3cret', query.key = 's3cret', json = '["s3cret"]'"#);
    for (method, path) in [("PUT", "/a/login"), ("POST", "/a/login/b"), ("POST", "/a/login;b"), ("POST", "/a/LOGIN")] {
        let asked = sent(&fields, &request(method, path, &[])).unwrap();
        assert!(!asked.contains("s3cret"), "{asked}");
    }
    let bare = request("POST", "/a/login", &[]);
    for changed in [
        request("POST", "/a/login/../b", &[]),
        request("POST", "/a/login?store=b", &[]),
        request("POST", "/a/login", &[("X-Original-URL", "/a/b")]),
        Request { body: b"a".to_vec(), ..bare.clone() },
    ] {
        assert_eq!(sent(&fields, &changed).unwrap_err().error, HttpError::Denied, "{changed:?}");
    }
    let streamed = StreamedUpload::open(&server(&fields, |_| String::new()), &bare, Some(1));
    assert_eq!(streamed.err().unwrap().error, HttpError::Denied);
}

#[test]
fn an_echo_of_the_request_has_no_secret() {
    let fields = format!("{EVERY_REQUEST}\n{}", login("GET", r#"headers.X-Key = 's3cret/3', json = '["s3cret\"4"]'"#));
    let echo = |status: u16, content_type: &'static str| {
        server(&fields, move |asked| {
            let json = serde_json::json!([asked]);
            format!("{status} {asked}\r\nEcho: {asked}\r\nContent-Type: {content_type}\r\n\r\n{json}")
        })
    };
    for (server, path) in [
        (echo(200, "text/plain"), "/a/login"),
        (echo(401, "text/plain"), "/a/login"),
        (echo(307, "text/plain"), "/a/b"),
        (echo(200, "application/json"), "/a/b"),
    ] {
        assert_is_redacted_echo(&server.send(&request("GET", path, &[])).unwrap());
        assert_is_redacted_echo(&download(&server, path, 3));
    }
    let server = echo(201, "text/plain");
    assert_is_redacted_echo(&server.send(&request("PUT", "/a/b", &[])).unwrap());
    let mut upload = StreamedUpload::open(&server, &request("POST", "/a/b", &[]), Some(1)).unwrap();
    upload.write(b"a".to_vec()).unwrap();
    assert_is_redacted_echo(&upload.finish().unwrap());
}

#[test]
fn a_long_listing_is_redacted_across_its_chunks() {
    let listing = |secret: &str| format!("[{}]", format!("\"{secret}\",").repeat(10_000));
    let answer = format!("200 OK\r\nContent-Type: application/json\r\n\r\n{}", listing("s3cret%2F2"));
    let server = server(EVERY_REQUEST, move |_| answer.clone());
    assert!(download(&server, "/a", 1000).body == listing("*").as_bytes());
}

#[test]
fn a_backup_that_contains_the_secret_stays_intact() {
    for (head, body) in [
        ("200 OK\r\nContent-Type: application/octet-stream", r#"["s3cret/2"]"#),
        ("206 OK\r\nContent-Type: application/json", r#"["s3cret/2"]"#),
        ("200 OK\r\nContent-Type: application/json", "[\0s3cret/2"),
    ] {
        let server = server(EVERY_REQUEST, move |_| format!("{head}\r\n\r\n{body}"));
        assert_eq!(download(&server, "/a", 3).body, body.as_bytes(), "{head}");
        for method in DOWNLOAD_METHODS {
            assert_eq!(server.send(&request(method, "/a", &[])).unwrap().body, body.as_bytes(), "{method} {head}");
        }
    }
}

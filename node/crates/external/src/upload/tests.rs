use std::io::Write as _;
use std::net::{TcpListener, TcpStream};

use super::*;
use crate::server::tests::{request, server};

/// Opens an upload to a server that runs `serve` on its one connection.
fn open<T: Send + 'static>(
    length: Option<u64>,
    serve: impl FnOnce(TcpStream) -> T + Send + 'static,
) -> (StreamedUpload, JoinHandle<T>) {
    open_with_timeout(60, length, serve)
}

fn open_with_timeout<T: Send + 'static>(
    timeout_seconds: u32,
    length: Option<u64>,
    serve: impl FnOnce(TcpStream) -> T + Send + 'static,
) -> (StreamedUpload, JoinHandle<T>) {
    let (dir, listener) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let server = server(&dir, listener.local_addr().unwrap().port(), timeout_seconds);
    let served = std::thread::spawn(move || serve(listener.accept().unwrap().0));
    (StreamedUpload::open(&server, &request("PUT", "/a/b", &[]), length).unwrap(), served)
}

/// Reads up to and including `end`, or until the connection closes.
fn read_until(mut stream: &TcpStream, end: &str) -> String {
    let (mut text, mut byte) = (String::new(), [0]);
    while !text.ends_with(end) && stream.read_exact(&mut byte).is_ok() {
        text.push(char::from(byte[0]));
    }
    text
}

fn answer(mut stream: &TcpStream, status: u16) {
    stream.write_all(format!("HTTP/1.1 {status} X\r\nContent-Length: 6\r\n\r\ns3cret").as_bytes()).unwrap();
}

fn write_until_error(upload: &mut StreamedUpload) -> UploadError {
    std::iter::repeat_with(|| upload.write(vec![0; CHUNK_BYTES_MAX])).find_map(Result::err).unwrap()
}

#[test]
fn a_body_is_sent_with_its_length_or_chunked() {
    for (length, chunks, header, end) in [
        (Some(5), &["abc", "", "de", ""][..], "content-length: 5", "\r\n\r\nabcde"),
        (Some(0), &[], "content-length: 0", "\r\n\r\n"),
        (None, &["abc", "", "de"], "transfer-encoding: chunked", "\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n"),
    ] {
        let (mut upload, served) = open(length, move |stream| {
            let sent = read_until(&stream, end);
            answer(&stream, 201);
            sent
        });
        chunks.iter().for_each(|chunk| upload.write(chunk.as_bytes().to_vec()).unwrap());
        assert_eq!(upload.finish().unwrap().status, 201);
        let sent = served.join().unwrap();
        assert!(sent.contains(header) && sent.contains("Bearer s3cret") && sent.ends_with(end), "{sent}");
    }
}

#[test]
fn a_dropped_upload_is_incomplete_even_after_its_last_byte() {
    for (length, before, rest) in [(Some(3), "ab", ""), (None, "abc", "\r\n")] {
        let (has_read, was_read) = bounded(0);
        let (mut upload, served) = open(length, move |stream| {
            read_until(&stream, &format!("\r\n{before}"));
            has_read.send(()).unwrap();
            read_until(&stream, "the connection closes first")
        });
        upload.write(b"abc".to_vec()).unwrap();
        was_read.recv().unwrap();
        drop(upload);
        assert_eq!(served.join().unwrap(), rest);
    }
}

#[test]
fn a_wrong_length_is_an_error() {
    let (mut upload, _served) = open(Some(3), drop);
    assert!(matches!(upload.write(vec![0; 4]), Err(UploadError::WrongLength { announced: 3, written: 4 })));
    let (upload, _served) = open(Some(3), drop);
    assert!(matches!(upload.finish(), Err(UploadError::WrongLength { announced: 3, written: 0 })));
}

#[test]
fn an_early_response_gives_its_status_and_is_no_success() {
    for (length, status, drains) in
        [(None, 413, false), (Some(1 << 34), 507, false), (None, 401, true), (None, 201, true)]
    {
        let (mut upload, _served) = open(length, move |mut stream| {
            read_until(&stream, "\r\n\r\n");
            answer(&stream, status);
            drains.then(|| io::copy(&mut stream, &mut io::sink()))
        });
        match write_until_error(&mut upload) {
            UploadError::Refused(response) => assert_eq!((response.status, &response.body[..]), (status, &b"*"[..])),
            UploadError::Failed(failure) if status == 201 => assert!(failure.text.contains("answered 201 before")),
            other => panic!("{status}: {other:?}"),
        }
    }
}

#[test]
fn a_server_that_stops_reading_times_out() {
    let (mut upload, _served) = open_with_timeout(1, None, |stream| stream);
    let error = write_until_error(&mut upload);
    assert!(matches!(error, UploadError::Failed(HttpFailure { error: HttpError::Timeout, .. })), "{error:?}");
}

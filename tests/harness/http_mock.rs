//! A mock HTTP/1.1 server on loopback that responds as a test tells it, and records the requests.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use rustls::{ServerConfig, ServerConnection, StreamOwned};

#[derive(Clone, Debug)]
pub struct Asked {
    pub method: String,
    /// The middle of the request line. A proxy gets a whole URL there.
    pub target: String,
    /// Lower-case names, and values.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

pub struct Reply {
    pub status: u16,
    pub headers: Vec<(&'static str, String)>,
    pub body: Vec<u8>,
}

/// A running server. It lasts as long as the test's process.
pub struct Mock {
    /// Host and port.
    pub address: String,
    shared: Arc<Shared>,
}

struct Shared {
    answer: Box<dyn Fn(&Asked) -> Reply + Send + Sync>,
    asked: Mutex<Vec<Asked>>,
    tunnel: Option<Arc<ServerConfig>>,
}

impl Asked {
    /// The value of a header. Empty if there is none.
    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
    }

    fn read(stream: &mut BufReader<impl Read>) -> io::Result<Asked> {
        let mut lines = stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut words = first.split(' ').map(str::to_owned);
        let (method, target) = words.next().zip(words.next()).ok_or(io::ErrorKind::InvalidData)?;
        let header = |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
        let mut asked = Asked { method, target, headers: lines.filter_map(header).collect(), body: Vec::new() };
        asked.body = vec![0; asked.header("content-length").parse().unwrap_or(0)];
        stream.read_exact(&mut asked.body).map(|()| asked)
    }
}

impl Reply {
    pub fn new(status: u16, body: impl Into<Vec<u8>>) -> Reply {
        Reply { status, headers: Vec::new(), body: body.into() }
    }

    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> Reply {
        self.headers.push((name, value.into()));
        self
    }
}

impl Mock {
    /// Starts a server. Each connection has a thread, so `answer` may wait for other requests.
    pub fn start(answer: impl Fn(&Asked) -> Reply + Send + Sync + 'static) -> Mock {
        Mock::listen(Shared { answer: Box::new(answer), asked: Mutex::default(), tunnel: None })
    }

    /// Starts a proxy that connects to nobody. After a CONNECT it plays the server itself, over TLS.
    pub fn tunnel(tls: ServerConfig, answer: impl Fn(&Asked) -> Reply + Send + Sync + 'static) -> Mock {
        Mock::listen(Shared { answer: Box::new(answer), asked: Mutex::default(), tunnel: Some(Arc::new(tls)) })
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// All requests so far.
    pub fn asked(&self) -> Vec<Asked> {
        self.shared.asked.lock().expect("no thread panics with the lock").clone()
    }

    fn listen(shared: Shared) -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has a free port");
        let address = listener.local_addr().expect("it is bound").to_string();
        let mock = Mock { address, shared: Arc::new(shared) };
        let shared = Arc::clone(&mock.shared);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let shared = Arc::clone(&shared);
                std::thread::spawn(move || {
                    shared.serve(&mut stream)?;
                    let tls = shared.tunnel.clone().ok_or(io::ErrorKind::Unsupported)?;
                    shared.serve(StreamOwned::new(ServerConnection::new(tls).map_err(io::Error::other)?, stream))
                });
            }
        });
        mock
    }
}

impl Shared {
    /// Answers requests. Returns after a CONNECT, and with an error when the connection ends.
    fn serve(&self, stream: impl Read + Write) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let asked = Asked::read(&mut stream)?;
            self.asked.lock().expect("no thread panics with the lock").push(asked.clone());
            if asked.method == "CONNECT" {
                return stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\n\r\n");
            }
            let Reply { status, headers, body } = (self.answer)(&asked);
            let lines: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
            let head = format!("HTTP/1.1 {status} Mock\r\n{lines}content-length: {}\r\n\r\n", body.len());
            let body = if asked.method == "HEAD" { &[][..] } else { &body };
            stream.get_mut().write_all(&[head.as_bytes(), body].concat())?;
            stream.get_mut().flush()?;
        }
    }
}

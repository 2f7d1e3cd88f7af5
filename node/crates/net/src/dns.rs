//! Questions to the name server that the functions of the system can't ask: for SRV records, and for all names of an address. A
//! library for them would bring dozens of others.
//!
//! A message begins with twelve bytes: number, flags, and how many questions and records of each kind follow (RFC 1035).

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use kuorum_base::files;
use ring::rand::{SecureRandom as _, SystemRandom};

/// Names whom to ask.
const SETTINGS: &str = "/etc/resolv.conf";
const PORT: u16 = 53;
/// How long a name server may take, and how often all are asked.
const PATIENCE: Duration = Duration::from_secs(3);
const ROUNDS: usize = 2;

const HEAD_BYTES: usize = 12;
/// The types of records. The contents of PTR are a name, and SRV has six bytes before it.
const PTR: [u8; 2] = [0, 12];
const SRV: [u8; 2] = [0, 33];
const INTERNET: [u8; 2] = [0, 1];
/// In the third byte: the answer is longer than a datagram.
const IS_CUT: u8 = 2;
/// In the fourth byte: the outcome. Every other means that this server does not know.
const CODE: u8 = 15;
const NO_ERROR: u8 = 0;
const NO_SUCH_NAME: u8 = 3;
/// Parts that a name may have. One that leads to itself has more.
const PARTS_MAX: usize = 128;

/// Asks for the places that the SRV records of this name lead to, as hosts and ports.
///
/// # Errors
/// When no name server answers, or there is no such record.
pub fn places(name: &str) -> io::Result<Vec<(String, u16)>> {
    let settings = files::named::read_text(Path::new(SETTINGS)).unwrap_or_default();
    let mut last = ErrorKind::NotFound.into();
    for name in names(name, &settings) {
        match records(SRV, &name, &settings) {
            Ok(places) => return Ok(places),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Asks for the names of an address. There may be several, of which the system tells one.
///
/// # Errors
/// When no name server answers, or the address has no name.
pub(crate) fn names_of(address: IpAddr) -> io::Result<Vec<String>> {
    let settings = files::named::read_text(Path::new(SETTINGS)).unwrap_or_default();
    let records = records(PTR, &reversed(address), &settings)?;
    Ok(records.into_iter().map(|(name, _)| name).collect())
}

/// The name below which the names of an address are kept.
fn reversed(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let digits = format!("{:032x}", address.to_bits());
            digits.chars().rev().flat_map(|digit| [digit, '.']).chain("ip6.arpa".chars()).collect()
        }
    }
}

/// The names that a name may stand for, in the order in which the system looks them up.
fn names(name: &str, settings: &str) -> Vec<String> {
    let of = |word: &str| {
        let mut lines = settings.lines().filter_map(|line| line.trim().strip_prefix(word));
        lines.rfind(|rest| rest.starts_with(char::is_whitespace)).unwrap_or_default()
    };
    let dots = of("options").split_whitespace().find_map(|option| option.strip_prefix("ndots:")?.parse().ok());
    let has_dots = name.matches('.').count() >= dots.unwrap_or(1);
    let suffixes = of("search").split_whitespace().filter(|_| !name.ends_with('.'));
    let mut names: Vec<String> = suffixes.map(|suffix| format!("{name}.{suffix}")).collect();
    names.insert(if has_dots { 0 } else { names.len() }, name.to_owned());
    names
}

/// The names in the records of this type, each with its port. PTR records have none.
fn records(kind: [u8; 2], name: &str, settings: &str) -> io::Result<Vec<(String, u16)>> {
    let mut number = [0; 2];
    SystemRandom::new().fill(&mut number).map_err(|_| io::Error::other("the system gives no random number"))?;
    let query = query(kind, name, u16::from_ne_bytes(number))?;
    let mut last = ErrorKind::NotFound.into();
    for server in servers(settings).repeat(ROUNDS) {
        match ask(SocketAddr::new(server, PORT), &query) {
            Ok(answer) => return read(kind, &answer),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn servers(settings: &str) -> Vec<IpAddr> {
    let lines = settings.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    let mut servers: Vec<IpAddr> = lines.filter_map(|address| address.trim().parse().ok()).collect();
    if servers.is_empty() {
        servers.push(Ipv4Addr::LOCALHOST.into());
    }
    servers
}

fn query(kind: [u8; 2], name: &str, number: u16) -> io::Result<Vec<u8>> {
    // It is to be asked on, where the server does not know; there is one question.
    let mut query = [&number.to_be_bytes()[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]].concat();
    for part in name.trim_end_matches('.').split('.') {
        let length = u8::try_from(part.len()).ok().filter(|length| (1..64).contains(length));
        query.push(length.ok_or_else(|| io::Error::other(format!("{name} is no domain")))?);
        query.extend(part.as_bytes());
    }
    query.push(0);
    query.extend([kind, INTERNET].concat());
    Ok(query)
}

fn ask(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any = if server.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    socket.send(query)?;
    let mut answer = vec![0; 4096];
    let length = socket.recv(&mut answer)?;
    answer.truncate(length);
    if length < HEAD_BYTES || answer[..2] != query[..2] {
        return Err(io::Error::other(format!("{server} answers another question")));
    }
    let code = answer[3] & CODE;
    if ![NO_ERROR, NO_SUCH_NAME].contains(&code) {
        return Err(io::Error::other(format!("{server} answers with code {code}")));
    }
    if answer[2] & IS_CUT == 0 {
        return Ok(answer);
    }
    let mut connection = TcpStream::connect_timeout(&server, PATIENCE)?;
    connection.set_read_timeout(Some(PATIENCE))?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    connection.write_all(&[&length.to_be_bytes(), query].concat())?;
    let mut length = [0; 2];
    connection.read_exact(&mut length)?;
    answer.resize(u16::from_be_bytes(length).into(), 0);
    connection.read_exact(&mut answer)?;
    Ok(answer)
}

fn read(kind: [u8; 2], answer: &[u8]) -> io::Result<Vec<(String, u16)>> {
    match read_records(kind, answer) {
        Some(records) if !records.is_empty() => Ok(records),
        Some(_) => Err(io::Error::new(ErrorKind::NotFound, "there is no such record")),
        None => Err(io::Error::new(ErrorKind::InvalidData, "the name server's answer can't be read")),
    }
}

/// `None` when the bytes are no answer.
fn read_records(kind: [u8; 2], answer: &[u8]) -> Option<Vec<(String, u16)>> {
    let number = |at: usize| Some(u16::from_be_bytes([*answer.get(at)?, *answer.get(at + 1)?]));
    let (questions, count) = (number(4)?, number(6)?);
    let mut at = HEAD_BYTES;
    for _ in 0..questions {
        at = read_name(answer, at)?.1 + 4;
    }
    let mut records = Vec::new();
    for _ in 0..count {
        at = read_name(answer, at)?.1;
        // Type, class, four bytes of time, and a length stand before the contents.
        let contents = at + 10;
        if answer.get(at..at + 4)? == [kind, INTERNET].concat() {
            // Priority and weight don't matter, since all members are wanted.
            let (name_at, port) = if kind == SRV { (contents + 6, number(contents + 4)?) } else { (contents, 0) };
            records.push((read_name(answer, name_at)?.0, port));
        }
        at = contents + usize::from(number(at + 8)?);
    }
    Some(records)
}

/// Reads a name, and returns what stands behind it. Its end may stand elsewhere.
fn read_name(answer: &[u8], start: usize) -> Option<(String, usize)> {
    let (mut parts, mut at, mut behind) = (Vec::new(), start, None);
    for _ in 0..PARTS_MAX {
        let length = *answer.get(at)?;
        match length {
            0 => return Some((parts.join("."), behind.unwrap_or(at + 1))),
            1..64 => {
                let end = at + 1 + usize::from(length);
                parts.push(String::from_utf8_lossy(answer.get(at + 1..end)?).into_owned());
                at = end;
            }
            0xc0.. => {
                behind.get_or_insert(at + 2);
                at = usize::from(length & 0x3f) << 8 | usize::from(*answer.get(at + 1)?);
            }
            _ => return None,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two members of `a.example`, one with a name that ends like the question's.
    fn answer() -> Vec<u8> {
        let mut answer = query(SRV, "_x._tcp.a.example", 7).unwrap();
        answer[2] = 0x81;
        answer[7] = 2;
        let record = |port: u8, host: &[u8]| {
            let length = u8::try_from(6 + host.len()).unwrap();
            [&[0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 9, 0, length, 0, 0, 0, 0, 9, port][..], host].concat()
        };
        // The question's name has `a.example` at byte 20.
        answer.extend(record(1, b"\x02m1\xc0\x14"));
        answer.extend(record(2, b"\x02m2\x01b\0"));
        answer
    }

    #[test]
    fn records_are_read_and_what_is_none_does_no_harm() {
        let answer = answer();
        let places = read(SRV, &answer).unwrap();
        assert_eq!(places, [("m1.a.example".to_owned(), 9 * 256 + 1), ("m2.b".to_owned(), 9 * 256 + 2)]);
        for length in 0..answer.len() {
            assert!(read(SRV, &answer[..length]).is_err(), "{length}");
        }
        let mut leads_to_itself = answer.clone();
        leads_to_itself[12..14].copy_from_slice(&[0xc0, 12]);
        assert!(read(SRV, &leads_to_itself).is_err());
        let none = [&answer[..7], &[0], &answer[8..]].concat();
        assert_eq!(read(SRV, &none).unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn all_names_of_an_address_are_read() {
        let mut answer = query(PTR, &reversed([10, 0, 0, 7].into()), 7).unwrap();
        answer[2] = 0x81;
        answer[7] = 2;
        // The question's name has `arpa` at byte 29.
        for host in [b"\x02m0\x06client\xc0\x1d", b"\x02m0\x06member\xc0\x1d"] {
            answer.extend([&[0xc0, 12, 0, 12, 0, 1, 0, 0, 0, 9, 0, 12][..], host].concat());
        }
        let names = ["m0.client.arpa", "m0.member.arpa"].map(|name| (name.to_owned(), 0));
        assert_eq!(read(PTR, &answer).unwrap(), names);
        let mut address = Ipv6Addr::LOCALHOST.octets();
        address[0] = 0x2f;
        assert!(reversed(address.into()).starts_with("1.0.0.") && reversed(address.into()).ends_with(".f.2.ip6.arpa"));
    }

    #[test]
    fn name_servers_are_those_of_the_system() {
        let settings = "# nameserver 9.9.9.9\nsearch a\nnameserver 10.0.0.1\n nameserver\t::1\nnameserver x\n";
        assert_eq!(servers(settings), ["10.0.0.1", "::1"].map(|address| address.parse::<IpAddr>().unwrap()));
        assert_eq!(servers(""), [IpAddr::from([127, 0, 0, 1])]);
        let settings = "search a.example b.example\noptions edns0 ndots:2\n";
        assert_eq!(names("x.y", settings), ["x.y.a.example", "x.y.b.example", "x.y"]);
        assert_eq!(names("x.y.z", settings), ["x.y.z", "x.y.z.a.example", "x.y.z.b.example"]);
        assert_eq!(names("x.", settings), ["x."]);
        assert_eq!(names("x.y", ""), ["x.y"]);
        assert!(query(SRV, "a..b", 0).is_err() && query(SRV, &"a".repeat(64), 0).is_err());
    }
}

//! DNS queries that the OS's resolver has no call for: SRV records, and all PTR records of an address.
//!
//! This is a blocking stub resolver. It reads `/etc/resolv.conf`, queries over UDP, and retries over TCP if the
//! response is truncated. `simple-dns` builds and parses the messages.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use kuorum_base::files;
use ring::rand::{SecureRandom as _, SystemRandom};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Label, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};

const RESOLV_CONF: &str = "/etc/resolv.conf";
const PORT: u16 = 53;
/// The timeout of each step of a query to one name server.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How often the list of name servers is tried.
const ATTEMPTS_MAX: usize = 2;
const HEADER_BYTES: usize = 12;
/// The reserved bit Z, in the fourth byte of the header.
const RESERVED_FLAG: u8 = 0x40;

/// Looks up the SRV records of a name. Returns their targets as hosts and ports. Finding none is an error.
pub fn lookup_srv(name: &str) -> io::Result<Vec<(String, u16)>> {
    let resolv_conf = files::named::read_text(Path::new(RESOLV_CONF)).unwrap_or_default();
    let mut last_error = ErrorKind::NotFound.into();
    for name in search_list(name, &resolv_conf) {
        match lookup(TYPE::SRV, &name, &resolv_conf) {
            Ok(targets) => return Ok(targets),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Looks up all PTR records of an address. The OS's resolver returns only one. Finding none is an error.
pub(crate) fn lookup_ptr(address: IpAddr) -> io::Result<Vec<String>> {
    let resolv_conf = files::named::read_text(Path::new(RESOLV_CONF)).unwrap_or_default();
    let records = lookup(TYPE::PTR, &reverse_name(address), &resolv_conf)?;
    Ok(records.into_iter().map(|(name, _)| name).collect())
}

/// The name of an address in the reverse zone.
fn reverse_name(address: IpAddr) -> String {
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

/// The fully qualified candidates for a name, in the order of the OS's resolver (`search` and `ndots`).
fn search_list(name: &str, resolv_conf: &str) -> Vec<String> {
    let directive = |word: &str| {
        let mut lines = resolv_conf.lines().filter_map(|line| line.trim().strip_prefix(word));
        lines.rfind(|rest| rest.starts_with(char::is_whitespace)).unwrap_or_default()
    };
    let dots = directive("options").split_whitespace().find_map(|option| option.strip_prefix("ndots:")?.parse().ok());
    let has_dots = name.matches('.').count() >= dots.unwrap_or(1);
    let suffixes = directive("search").split_whitespace().filter(|_| !name.ends_with('.'));
    let mut names: Vec<String> = suffixes.map(|suffix| format!("{name}.{suffix}")).collect();
    names.insert(if has_dots { 0 } else { names.len() }, name.to_owned());
    names
}

/// Queries the name servers in turn for SRV or PTR records. Returns each target with its port, which is 0 for PTR.
fn lookup(kind: TYPE, name: &str, resolv_conf: &str) -> io::Result<Vec<(String, u16)>> {
    let mut id = [0; 2];
    SystemRandom::new().fill(&mut id).map_err(|_| io::Error::other("the random number generator of the OS failed"))?;
    let query = build_query(kind, name, u16::from_ne_bytes(id))?;
    let mut last_error = ErrorKind::NotFound.into();
    for server in name_servers(resolv_conf).repeat(ATTEMPTS_MAX) {
        match exchange(SocketAddr::new(server, PORT), &query) {
            Ok(response) => return parse_response(kind, response),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn name_servers(resolv_conf: &str) -> Vec<IpAddr> {
    let lines = resolv_conf.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    let mut servers: Vec<IpAddr> = lines.filter_map(|address| address.trim().parse().ok()).collect();
    if servers.is_empty() {
        servers.push(Ipv4Addr::LOCALHOST.into());
    }
    servers
}

fn build_query(kind: TYPE, name: &str, id: u16) -> io::Result<Vec<u8>> {
    // `Name::new` would skip empty labels and interpret backslashes.
    let labels: Vec<_> = name.trim_end_matches('.').split('.').map(str::as_bytes).map(Label::new_unchecked).collect();
    if !labels.iter().all(|label| (1..64).contains(&label.len())) {
        return Err(io::Error::other(format!("{name} is not a valid domain name")));
    }
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(Name::new_with_labels(&labels), kind.into(), CLASS::IN.into(), false));
    query.build_bytes_vec().map_err(io::Error::other)
}

/// Sends a query to one name server and returns its response. After an error the caller tries the next server.
fn exchange(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any = if server.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(query)?;
    let mut response = vec![0; 4096];
    let length = socket.recv(&mut response)?;
    response.truncate(length);
    // Only the header is read here, since a truncated response may end inside a record.
    if header_buffer::id(&response).ok() != header_buffer::id(query).ok() {
        return Err(io::Error::other(format!("the response of the name server {server} does not match the query")));
    }
    let code = header_buffer::rcode(&response).map_err(io::Error::other)?;
    if !matches!(code, RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("the name server {server} responded with the error {code:?}")));
    }
    if !header_buffer::has_flags(&response, PacketFlag::TRUNCATION).map_err(io::Error::other)? {
        return Ok(response);
    }
    let mut connection = TcpStream::connect_timeout(&server, TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    connection.write_all(&[&length.to_be_bytes(), query].concat())?;
    let mut length = [0; 2];
    connection.read_exact(&mut length)?;
    response.resize(u16::from_be_bytes(length).into(), 0);
    connection.read_exact(&mut response)?;
    Ok(response)
}

fn parse_response(kind: TYPE, mut response: Vec<u8>) -> io::Result<Vec<(String, u16)>> {
    let malformed = || io::Error::new(ErrorKind::InvalidData, "the name server's response is malformed");
    mask_unwanted(kind, &mut response).ok_or_else(malformed)?;
    let packet = Packet::parse(&response).map_err(|_| malformed())?;
    let mut targets = Vec::new();
    for record in packet.answers.iter().filter(|record| record.match_qtype(kind.into())) {
        let (name, port) = match &record.rdata {
            // Priority and weight don't matter, since all members are wanted.
            RData::SRV(srv) => (&srv.target, srv.port),
            RData::PTR(ptr) => (&ptr.0, 0),
            _ => return Err(malformed()),
        };
        targets.push((name.as_bytes().map(String::from_utf8_lossy).collect::<Vec<_>>().join("."), port));
    }
    if targets.is_empty() {
        Err(io::Error::new(ErrorKind::NotFound, "there is no such DNS record"))
    } else {
        Ok(targets)
    }
}

/// Hides everything that the lookup doesn't need, since `simple-dns` refuses a whole message for one part that it can't
/// parse. The authority and additional sections become empty, and answers of another type or class become opaque NULL
/// records.
fn mask_unwanted(kind: TYPE, response: &mut [u8]) -> Option<()> {
    let questions = usize::from(header_buffer::questions(response).ok()?);
    let answers = usize::from(header_buffer::answers(response).ok()?);
    response[3] &= !RESERVED_FLAG;
    response[8..HEADER_BYTES].fill(0);
    let [wanted, opaque] =
        [kind, TYPE::NULL].map(|kind| [kind.into(), CLASS::IN.into()].map(u16::to_be_bytes).concat());
    let mut at = HEADER_BYTES;
    for index in 0..questions + answers {
        // A name is a list of labels that ends with a zero or a two-byte pointer. Its type and class follow.
        while let length @ 1..64 = *response.get(at)? {
            at += 1 + usize::from(length);
        }
        at += if response[at] == 0 { 1 } else { 2 };
        let type_and_class = response.get_mut(at..at + 4)?;
        if *type_and_class != *wanted {
            type_and_class.copy_from_slice(&opaque);
        }
        at += 4;
        if index >= questions {
            // An answer continues with four bytes of TTL, and its data with a length.
            at += 6 + usize::from(u16::from_be_bytes(*response.get(at + 4..)?.first_chunk()?));
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// SRV data for `m1.a.example:2305`. Its name points to `a.example` in the question, at byte 20.
    const M1: &[u8] = b"\0\0\0\0\x09\x01\x02m1\xc0\x14";
    const M2: &[u8] = b"\0\0\0\0\x09\x02\x02m2\x01b\0";

    fn srv_query() -> Vec<u8> {
        build_query(TYPE::SRV, "_x._tcp.a.example", 7).unwrap()
    }

    /// A response with these answers, each given by its type, class and data.
    fn respond(mut query: Vec<u8>, answers: &[(u8, u8, &[u8])]) -> Vec<u8> {
        query[2] = 0x81;
        query[7] = u8::try_from(answers.len()).unwrap();
        for (kind, class, data) in answers {
            query.extend([0xc0, 12, 0, *kind, 0, *class, 0, 0, 0, 9, 0, u8::try_from(data.len()).unwrap()]);
            query.extend(*data);
        }
        query
    }

    fn parse_srv(response: &[u8]) -> Result<String, ErrorKind> {
        let targets = parse_response(TYPE::SRV, response.to_vec()).map_err(|error| error.kind())?;
        Ok(targets.iter().map(|(host, port)| format!("{host}:{port}")).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_query_asks_for_recursion_and_has_valid_labels() {
        assert_eq!(srv_query(), b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x02_x\x04_tcp\x01a\x07example\0\0\x21\0\x01");
        for name in ["", "a..b", &"a".repeat(64)] {
            assert!(build_query(TYPE::SRV, name, 0).is_err(), "{name}");
        }
    }

    #[test]
    fn srv_records_are_read_and_everything_else_is_skipped() {
        // A CNAME, a malformed address, an unknown type, and an SRV record of an unknown class.
        let others: [(u8, u8, &[u8]); 4] = [(5, 1, b"\xc0\x14"), (1, 1, b"x"), (200, 1, b"xy"), (33, 9, M2)];
        let mut response = respond(srv_query(), &[&others[..], &[(33, 1, M1), (33, 1, M2)]].concat());
        // The header sets the reserved flag, and announces authority and additional records that are missing.
        (response[3], response[9], response[11]) = (RESERVED_FLAG, 1, 1);
        assert_eq!(parse_srv(&response).as_deref(), Ok("m1.a.example:2305 m2.b:2306"));
        assert_eq!(parse_srv(&respond(srv_query(), &others)), Err(ErrorKind::NotFound));
        assert_eq!(parse_srv(&respond(srv_query(), &[])), Err(ErrorKind::NotFound));
    }

    #[test]
    fn malformed_responses_are_refused_without_a_panic() {
        let response = respond(srv_query(), &[(33, 1, M1), (33, 1, M2)]);
        for at in 0..response.len() {
            assert_eq!(parse_srv(&response[..at]), Err(ErrorKind::InvalidData), "{at} bytes");
            for byte in 0..=u8::MAX {
                drop(parse_srv(&[&response[..at], &[byte], &response[at + 1..]].concat()));
            }
        }
        // The target begins at byte 53: no data, a pointer to itself, a loop over a label, a pointer beyond the end.
        for data in [&b""[..], b"\0\0\0\0\0\0\xc0\x35", b"\0\0\0\0\0\0\x01a\xc0\x35", b"\0\0\0\0\0\0\xff\xff"] {
            assert_eq!(parse_srv(&respond(srv_query(), &[(33, 1, data)])), Err(ErrorKind::InvalidData), "{data:?}");
        }
    }

    #[test]
    fn all_names_of_an_address_are_read() {
        let query = build_query(TYPE::PTR, &reverse_name([10, 0, 0, 7].into()), 7).unwrap();
        // The question's name has `arpa` at byte 29.
        let response = respond(query, &[(12, 1, b"\x02m0\x06client\xc0\x1d"), (12, 1, b"\x02m0\x06member\xc0\x1d")]);
        let names = ["m0.client.arpa", "m0.member.arpa"].map(|name| (name.to_owned(), 0));
        assert_eq!(parse_response(TYPE::PTR, response).unwrap(), names);
        let name = reverse_name("2f00::1".parse().unwrap());
        assert!(name.starts_with("1.0.0.") && name.ends_with(".f.2.ip6.arpa"), "{name}");
    }

    #[test]
    fn a_truncated_response_is_fetched_over_tcp_and_a_wrong_one_is_refused() {
        let bind = |_| {
            let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).ok()?;
            Some((UdpSocket::bind(tcp.local_addr().ok()?).ok()?, tcp))
        };
        let (udp, tcp) = (0..100).find_map(bind).unwrap();
        let (server, query) = (tcp.local_addr().unwrap(), srv_query());
        let whole = respond(query.clone(), &[(33, 1, M1)]);
        // Another id, SERVFAIL, and the truncation flag. Each ends inside its record.
        let datagrams =
            [(1, 8), (3, 2), (2, 0x83)].map(|(at, byte)| [&whole[..at], &[byte], &whole[at + 1..40]].concat());
        std::thread::spawn(move || {
            for datagram in datagrams {
                udp.send_to(&datagram, udp.recv_from(&mut [0; 512]).unwrap().1).unwrap();
            }
            let (mut connection, _) = tcp.accept().unwrap();
            connection.read_exact(&mut vec![0; 2 + srv_query().len()]).unwrap();
            connection.write_all(&[&[0, u8::try_from(whole.len()).unwrap()][..], &whole].concat()).unwrap();
        });
        for message in ["does not match the query", "ServerFailure"] {
            assert!(exchange(server, &query).unwrap_err().to_string().ends_with(message), "{message}");
        }
        assert_eq!(parse_srv(&exchange(server, &query).unwrap()).as_deref(), Ok("m1.a.example:2305"));
    }

    #[test]
    fn name_servers_and_search_domains_come_from_resolv_conf() {
        let resolv_conf = "# nameserver 9.9.9.9\nsearch a\nnameserver 10.0.0.1\n nameserver\t::1\nnameserver x\n";
        assert_eq!(name_servers(resolv_conf), ["10.0.0.1", "::1"].map(|address| address.parse::<IpAddr>().unwrap()));
        assert_eq!(name_servers(""), [IpAddr::from([127, 0, 0, 1])]);
        let resolv_conf = "search a.example b.example\noptions edns0 ndots:2\n";
        assert_eq!(search_list("x.y", resolv_conf), ["x.y.a.example", "x.y.b.example", "x.y"]);
        assert_eq!(search_list("x.y.z", resolv_conf), ["x.y.z", "x.y.z.a.example", "x.y.z.b.example"]);
        assert_eq!(search_list("x.", resolv_conf), ["x."]);
        assert_eq!(search_list("x.y", ""), ["x.y"]);
    }
}

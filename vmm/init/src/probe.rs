//! Health checks over HTTP and TCP, which need no program in the image.
//!
//! A probe connects to the IPv4 addresses of the guest's nics, as most clients do. So a server that listens
//! only on loopback or only for IPv6 is not healthy. A result contains no text of the server, which could
//! contain a secret.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use blixard_vmm_api::health::Probe;

/// Most bytes of a response that are read.
const RESPONSE_MAX: u64 = 1 << 20;
/// Longest wait for the rest of a response. Servers log an error if a client leaves before its end.
const REST_LIMIT: Duration = Duration::from_millis(200);

/// Runs one check.
///
/// # Errors
/// Why it has failed.
pub fn run(probe: &Probe, limit: Duration) -> Result<(), String> {
    let addresses = own_addresses().map_err(|error| format!("cannot list the guest's addresses: {error}"))?;
    run_at(&addresses, probe, limit)
}

/// They are read for each check, because a fork gets new ones. A guest without a network uses loopback.
fn own_addresses() -> nix::Result<Vec<Ipv4Addr>> {
    let all = nix::ifaddrs::getifaddrs()?.filter_map(|nic| Some(nic.address?.as_sockaddr_in()?.ip()));
    let own: Vec<Ipv4Addr> = all.filter(|address| !address.is_loopback()).collect();
    Ok(if own.is_empty() { vec![Ipv4Addr::LOCALHOST] } else { own })
}

fn run_at(addresses: &[Ipv4Addr], Probe { port, path }: &Probe, limit: Duration) -> Result<(), String> {
    let explain = |error: io::Error| match error.kind() {
        ErrorKind::TimedOut | ErrorKind::WouldBlock => {
            format!("port {port}: no answer within {} ms", limit.as_millis())
        }
        ErrorKind::ConnectionRefused => {
            format!(
                "port {port}: connection refused; the server must listen on 0.0.0.0, or on :: without IPV6_V6ONLY"
            )
        }
        _ => format!("port {port}: {error}"),
    };
    let connection = Connection::open(addresses, *port, Instant::now() + limit).map_err(explain)?;
    let Some(path) = path else { return Ok(()) };
    match connection.get(*port, path).map_err(explain)? {
        200..400 => Ok(()),
        status => Err(format!("port {port}: HTTP status {status}")),
    }
}

/// A connection with one deadline for all reads, so that a slow response cannot extend a check.
struct Connection {
    stream: TcpStream,
    deadline: Instant,
}

impl Connection {
    /// Connects to the first address that accepts. The error is that of the first address.
    fn open(addresses: &[Ipv4Addr], port: u16, deadline: Instant) -> io::Result<Self> {
        let mut first = None;
        for address in addresses {
            match TcpStream::connect_timeout(&SocketAddr::from((*address, port)), left(deadline)?) {
                Ok(stream) => return Ok(Self { stream, deadline }),
                Err(error) => first = first.or(Some(error)),
            }
        }
        Err(first.unwrap_or_else(|| ErrorKind::AddrNotAvailable.into()))
    }

    /// Sends a request, and returns the status of the final response.
    fn get(mut self, port: u16, path: &str) -> io::Result<u16> {
        // Frameworks that check the host name accept `localhost` by default.
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: localhost:{port}\r\nUser-Agent: blixard-health\r\n\
             Accept: */*\r\nConnection: close\r\n\r\n"
        );
        self.stream.set_write_timeout(Some(left(self.deadline)?))?;
        self.stream.write_all(request.as_bytes())?;
        let status = final_status(BufReader::new(self.by_ref().take(RESPONSE_MAX)))?;
        self.deadline = self.deadline.min(Instant::now() + REST_LIMIT);
        io::copy(&mut self.take(RESPONSE_MAX), &mut io::sink()).ok();
        Ok(status)
    }
}

impl Read for Connection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(Some(left(self.deadline)?))?;
        self.stream.read(buffer)
    }
}

fn left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(ErrorKind::TimedOut.into()) } else { Ok(left) }
}

/// Skips informational responses, such as `103 Early Hints`.
fn final_status(response: impl BufRead) -> io::Result<u16> {
    let mut lines = response.split(b'\n');
    let mut next = || lines.next().unwrap_or_else(|| Err(io::Error::other("the server sent no response")));
    loop {
        let other = || io::Error::other("the response is not plain HTTP; use a TCP check for this port");
        let status = status_in(&next()?).ok_or_else(other)?;
        if status >= 200 {
            return Ok(status);
        }
        while !next()?.trim_ascii().is_empty() {}
    }
}

fn status_in(line: &[u8]) -> Option<u16> {
    let line = String::from_utf8_lossy(line.strip_prefix(b"HTTP/")?);
    line.split_ascii_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);
    /// Only the second one has a server.
    const ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 2), Ipv4Addr::LOCALHOST];

    fn ask(limit: Duration, answer: impl FnOnce(TcpStream) + Send + 'static) -> Result<(), String> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let probe = Probe { port: listener.local_addr().unwrap().port(), path: Some("/ready?a=1".into()) };
        std::thread::spawn(move || {
            let stream = listener.accept().unwrap().0;
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            assert!(head.join("|").starts_with("GET /ready?a=1 HTTP/1.1|Host: localhost:"));
            answer(stream);
        });
        run_at(&ADDRESSES, &probe, limit).map_err(|why| why.split_once(": ").unwrap().1.to_owned())
    }

    #[test]
    fn only_a_final_status_from_200_to_399_passes() {
        for (response, problem) in [
            ("HTTP/1.1 200 OK\r\n\r\nfine", None),
            ("HTTP/1.0 302\n\n", None),
            ("HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n", None),
            ("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 503 Busy\r\n\r\n", Some("HTTP status 503")),
            ("HTTP/1.1 400 Bad Request\r\n\r\n", Some("HTTP status 400")),
            ("SMTP 220 ready\r\n", Some("the response is not plain HTTP; use a TCP check for this port")),
            ("", Some("the server sent no response")),
        ] {
            let result = ask(LIMIT, move |mut stream| stream.write_all(response.as_bytes()).unwrap());
            assert_eq!(result.err().as_deref(), problem, "{response}");
        }
    }

    #[test]
    fn a_slow_status_fails_and_an_endless_body_passes() {
        let repeat = |text: &'static str| {
            move |mut stream: TcpStream| {
                while stream.write_all(text.as_bytes()).is_ok() {
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
        };
        assert_eq!(ask(Duration::from_millis(200), repeat("H")), Err("no answer within 200 ms".into()));
        let begin = Instant::now();
        assert_eq!(ask(LIMIT, repeat("HTTP/1.1 200 OK\r\n\r\n")), Ok(()));
        assert!(begin.elapsed() < LIMIT);
    }

    #[test]
    fn a_tcp_check_needs_only_a_listener() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let probe = Probe { port: listener.local_addr().unwrap().port(), path: None };
        assert_eq!(run_at(&ADDRESSES, &probe, LIMIT), Ok(()));
        assert!(run_at(&ADDRESSES[..1], &probe, LIMIT).unwrap_err().contains("must listen on 0.0.0.0"));
    }
}

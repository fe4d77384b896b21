//! The program, a name server that it asks, and messages.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use domain::base::iana::{Class, Rcode};
use domain::base::{Message, MessageBuilder, Name, Rtype, Ttl};
use domain::rdata::{A, Aaaa};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, socket};
use nix::unistd::Pid;
use serde_json::{Value, json};

/// Longer than the program waits for other servers.
const PATIENCE: Duration = Duration::from_secs(20);

/// The running program.
pub struct Program {
    process: Child,
    address: SocketAddr,
    folder: tempfile::TempDir,
}

impl Program {
    /// Starts the program with what it knew last. It listens on all addresses. The project `blog` may
    /// reach `shop`.
    pub fn start(vms: &Value, upstreams: &[&Upstream]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let state = folder.path().join("names.json");
        let reach = json!({"shop": {"default": [["blog", "default"]]}});
        std::fs::write(&state, json!({ "vms": vms, "reach": reach }).to_string()).unwrap();
        let settings = folder.path().join("names.toml");
        std::fs::write(&settings, "").unwrap();
        let mut process = Command::new(env!("CARGO_BIN_EXE_blixard-names"))
            .args(["--listen", "0.0.0.0:0", "--node"])
            .arg(folder.path())
            .arg("--state")
            .arg(state)
            .arg("--config")
            .arg(settings)
            .args(upstreams.iter().flat_map(|upstream| ["--resolver".into(), upstream.address.to_string()]))
            .env("NO_COLOR", "1")
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stderr.take().unwrap()).lines().map_while(Result::ok);
        let port = lines.find_map(|line| line.split("address=0.0.0.0:").nth(1)?.trim().parse().ok()).unwrap();
        std::thread::spawn(move || lines.for_each(|line| println!("{line}")));
        Self { process, address: SocketAddr::from(([127, 0, 0, 1], port)), folder }
    }

    pub fn udp(&self) -> SocketAddr {
        self.address
    }

    /// The path of a file in the folder that has the settings, the state and the files of the node.
    pub fn file(&self, name: &str) -> std::path::PathBuf {
        self.folder.path().join(name)
    }

    /// Replaces the file of settings and sends SIGHUP.
    pub fn reload(&self, settings: &str) {
        std::fs::write(self.file("names.toml"), settings).unwrap();
        kill(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGHUP).unwrap();
    }

    /// Waits until the program has stored this server as the only one that it asks.
    pub fn until_it_uses(&self, server: &str) {
        let begin = std::time::Instant::now();
        loop {
            let stored: Value =
                serde_json::from_slice(&std::fs::read(self.file("names.json")).unwrap()).unwrap();
            if stored["servers"] == json!([server]) {
                return;
            }
            assert!(begin.elapsed() < PATIENCE, "{server} is not used: {stored}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Connects as the VM with this address.
    pub fn connect(&self, from: &str) -> TcpStream {
        let address = |address: SocketAddr| match address {
            SocketAddr::V4(address) => SockaddrIn::from(address),
            SocketAddr::V6(_) => panic!("not here"),
        };
        let fd = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
        use std::os::fd::AsRawFd;
        bind(fd.as_raw_fd(), &address(SocketAddr::new(from.parse().unwrap(), 0))).unwrap();
        connect(fd.as_raw_fd(), &address(self.address)).unwrap();
        let stream = TcpStream::from(fd);
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

type Queries = Arc<Mutex<Vec<(Vec<u8>, SocketAddr)>>>;

/// A name server of the host.
pub struct Upstream {
    pub address: SocketAddr,
    queries: Queries,
}

impl Upstream {
    /// Starts a server that calls `answer` for each response, with the query and whether it came over TCP.
    pub fn start(answer: impl Fn(&[u8], bool) -> Option<Vec<u8>> + Send + Sync + 'static) -> Self {
        Self::start_at("127.0.0.1:0", answer)
    }

    /// As [`Self::start`], at this address.
    pub fn start_at(
        address: &str,
        answer: impl Fn(&[u8], bool) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind(address).unwrap();
        let address = listener.local_addr().unwrap();
        let datagrams = UdpSocket::bind(address).unwrap();
        let (answer, queries) = (Arc::new(answer), Queries::default());
        let (also, noted) = (Arc::clone(&answer), Arc::clone(&queries));
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok((length, from)) = datagrams.recv_from(&mut buffer) {
                noted.lock().unwrap().push((buffer[..length].to_vec(), from));
                if let Some(response) = also(&buffer[..length], false) {
                    datagrams.send_to(&response, from).unwrap();
                }
            }
        });
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (mut stream, mut length) = (stream.unwrap(), [0; 2]);
                stream.read_exact(&mut length).unwrap();
                let mut query = vec![0; u16::from_be_bytes(length).into()];
                stream.read_exact(&mut query).unwrap();
                if let Some(response) = answer(&query, true) {
                    stream.write_all(&[&size(&response)[..], &response].concat()).unwrap();
                }
            }
        });
        Self { address, queries }
    }

    /// What came over UDP, and from where.
    pub fn queries(&self) -> Vec<(Vec<u8>, SocketAddr)> {
        self.queries.lock().unwrap().clone()
    }
}

/// The length prefix of a message over TCP.
pub fn size(message: &[u8]) -> [u8; 2] {
    u16::try_from(message.len()).unwrap().to_be_bytes()
}

pub fn query(name: &str, kind: Rtype, payload: Option<u16>) -> Vec<u8> {
    let mut message = MessageBuilder::new_vec();
    message.header_mut().set_id(4711);
    message.header_mut().set_rd(true);
    let mut question = message.question();
    question.push((Name::vec_from_str(name).unwrap(), kind)).unwrap();
    let mut additional = question.additional();
    if let Some(payload) = payload {
        additional
            .opt(|opt| {
                opt.set_udp_payload_size(payload);
                Ok(())
            })
            .unwrap();
    }
    additional.finish()
}

/// A response with this number of addresses.
pub fn respond(query: &[u8], count: u16) -> Vec<u8> {
    let query = Message::from_octets(query).unwrap();
    let mut response = MessageBuilder::new_vec().start_answer(&query, Rcode::NOERROR).unwrap();
    for number in 0..count {
        let [high, low] = number.to_be_bytes();
        // Without compression, names would not leave room for many.
        let address = A::from_octets(192, 0, 2u8.wrapping_add(high), low);
        response.push((Name::root_vec(), Class::IN, Ttl::from_secs(60), address)).unwrap();
    }
    response.finish()
}

pub fn error(query: &[u8], rcode: Rcode) -> Vec<u8> {
    MessageBuilder::new_vec().start_error(&Message::from_octets(query).unwrap(), rcode).finish()
}

/// A response without content that asks for TCP.
pub fn cut(query: &[u8]) -> Vec<u8> {
    let mut response = error(query, Rcode::NOERROR);
    response[2] |= 2;
    response
}

pub fn send(from: &str, to: SocketAddr, bytes: &[u8]) -> UdpSocket {
    let socket = UdpSocket::bind((from, 0)).unwrap();
    // Responses must come from the address that was asked.
    socket.connect(to).unwrap();
    socket.send(bytes).unwrap();
    socket
}

/// Asks as the VM with the address `from`.
pub fn ask(from: &str, to: SocketAddr, query: &[u8]) -> Option<Vec<u8>> {
    let socket = send(from, to, query);
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut buffer = vec![0; 65536];
    let length = socket.recv(&mut buffer).ok()?;
    buffer.truncate(length);
    assert_eq!(buffer.get(..2), query.get(..2), "the id");
    Some(buffer)
}

pub fn rcode(response: &[u8]) -> Rcode {
    Message::from_octets(response).unwrap().header().rcode()
}

/// All addresses in the answer.
pub fn addresses(response: &[u8]) -> Vec<String> {
    let message = Message::from_octets(response).unwrap();
    let answer = message.answer().unwrap();
    let four = answer.limit_to_in::<A>().map(|record| IpAddr::V4(record.unwrap().data().addr()));
    let six = answer.limit_to_in::<Aaaa>().map(|record| IpAddr::V6(record.unwrap().data().addr()));
    four.chain(six).map(|address| address.to_string()).collect()
}

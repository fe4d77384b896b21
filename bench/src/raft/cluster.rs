//! Blixard nodes with default settings: TLS between them, the API over loopback TCP.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant, UNIX_EPOCH};

use blixard_util::locks::ignore_poison;
use serde_json::{Value, json};

use super::failover::Member;
use super::{RaftError, System, load};

/// Longest wait for the cluster to form.
const FORM_MAX: Duration = Duration::from_secs(60);
/// API path of VMs.
pub const VMS: &str = "/v1/projects/default/vms";

/// An HTTP/1.1 connection for many requests.
pub struct Http<S = TcpStream>(BufReader<S>);

impl Http {
    pub fn connect(address: SocketAddr, time: Duration) -> Result<Self, RaftError> {
        let failed = || RaftError::system(format!("connect to {address}"));
        let stream = TcpStream::connect_timeout(&address, time).map_err(failed())?;
        stream.set_nodelay(true).map_err(failed())?;
        stream.set_read_timeout(Some(time)).map_err(failed())?;
        Ok(Self(BufReader::new(stream)))
    }
}

impl Http<UnixStream> {
    pub fn connect_unix(socket: &Path, time: Duration) -> Result<Self, RaftError> {
        let failed = || RaftError::system(format!("connect to {}", socket.display()));
        let stream = UnixStream::connect(socket).map_err(failed())?;
        stream.set_read_timeout(Some(time)).map_err(failed())?;
        Ok(Self(BufReader::new(stream)))
    }
}

impl<S: Read + Write> Http<S> {
    pub fn ask(&mut self, method: &str, path: &str, body: &[u8]) -> Result<(u16, Vec<u8>), RaftError> {
        self.exchange(method, path, body).map_err(RaftError::system(format!("{method} {path}")))
    }

    /// Like [`Self::ask`], but any other status than success is an error.
    pub fn expect(&mut self, method: &str, path: &str, body: &[u8]) -> Result<Vec<u8>, RaftError> {
        match self.ask(method, path, body)? {
            (200..300, body) => Ok(body),
            (status, body) => {
                Err(RaftError::Wrong(format!("{method} {path}: {status} {}", String::from_utf8_lossy(&body))))
            }
        }
    }

    fn exchange(&mut self, method: &str, path: &str, body: &[u8]) -> std::io::Result<(u16, Vec<u8>)> {
        let length = body.len();
        let mut text =
            format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n")
                .into_bytes();
        text.extend_from_slice(body);
        self.0.get_mut().write_all(&text)?;
        let (mut status, mut length) = (0, 0);
        loop {
            let mut line = String::new();
            if self.0.read_line(&mut line)? == 0 {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
            let line = line.trim_end().to_ascii_lowercase();
            if line.is_empty() {
                break;
            }
            if let Some(rest) = line.strip_prefix("http/1.1 ") {
                status = rest.split(' ').next().and_then(|s| s.parse().ok()).unwrap_or(0);
            } else if let Some(rest) = line.strip_prefix("content-length: ") {
                length = rest.parse().map_err(std::io::Error::other)?;
            }
        }
        let mut content = vec![0; length];
        self.0.read_exact(&mut content)?;
        Ok((status, content))
    }
}

struct Node {
    name: String,
    folder: PathBuf,
    api: SocketAddr,
    arguments: Vec<String>,
    program: PathBuf,
    left_out: &'static str,
    process: Child,
}

/// Nodes that all vote.
pub struct Blixard {
    nodes: Vec<Node>,
    /// The API address of the leader.
    leader: SocketAddr,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

/// An address with a free port.
pub fn free() -> Result<SocketAddr, RaftError> {
    /// The ports returned last. Their programs may not listen yet, so the kernel can offer them again.
    static GIVEN: Mutex<VecDeque<u16>> = Mutex::new(VecDeque::new());
    let mut given = ignore_poison(GIVEN.lock());
    loop {
        let found = TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr());
        let address = found.map_err(RaftError::system("find a free port"))?;
        if !given.contains(&address.port()) {
            given.push_front(address.port());
            given.truncate(64);
            return Ok(address);
        }
    }
}

impl Node {
    fn new(
        work: &Path,
        program: &Path,
        name: &str,
        join: Option<String>,
        left_out: &'static str,
    ) -> Result<Self, RaftError> {
        let folder = work.join(name);
        std::fs::remove_dir_all(&folder).ok();
        std::fs::create_dir_all(&folder).map_err(RaftError::system("create a folder"))?;
        let (api, address) = (free()?, free()?);
        let text = |path: PathBuf| path.display().to_string();
        let mut arguments = vec![
            "--state".into(),
            text(folder.join("state")),
            "--agent".into(),
            text(folder.join("agent.sock")),
            "--socket".into(),
            text(folder.join("api.sock")),
            "--init".into(),
            text(program.to_owned()),
            "--name".into(),
            name.into(),
            "--listen".into(),
            api.to_string(),
            "--address".into(),
            address.to_string(),
        ];
        if let Some(token) = join {
            arguments.extend(["--join".into(), token]);
        }
        let process = spawn(program, &arguments, &folder, left_out)?;
        Ok(Self { name: name.into(), folder, api, arguments, program: program.to_owned(), left_out, process })
    }

    fn get(&self, path: &str) -> Option<Value> {
        let (status, body) =
            Http::connect(self.api, Duration::from_secs(2)).ok()?.ask("GET", path, &[]).ok()?;
        (status == 200).then(|| serde_json::from_slice(&body).ok())?
    }

    /// Lets an agent report the node's resources once. From then on VMs can be placed on it.
    fn tell(&self) -> Result<(), RaftError> {
        let mut agent = start_agent(&self.program, &self.folder.join("agent.sock"))?;
        let path = format!("/v1/nodes/{}", self.name);
        let told = until("the resources of a node are known", || self.get(&path)?.get("room").map(drop));
        agent.kill().ok();
        agent.wait().ok();
        told
    }

    fn join_token(&self) -> Result<String, RaftError> {
        let body =
            Http::connect(self.api, Duration::from_secs(30))?.expect("POST", "/v1/join-tokens", b"{}")?;
        let token: Value = serde_json::from_slice(&body).unwrap_or_default();
        Ok(token.get("token").and_then(Value::as_str).unwrap_or_default().to_owned())
    }
}

fn spawn(program: &Path, arguments: &[String], folder: &Path, left_out: &str) -> Result<Child, RaftError> {
    let log = std::fs::OpenOptions::new().create(true).append(true).open(folder.join("log"));
    let log = log.map_err(RaftError::system("open a log"))?;
    Command::new(program)
        .args(arguments)
        .env(PURGE_DELAY.0, PURGE_DELAY.1)
        .env("BLIXARD_NODE_SMALL_DEFAULTS", "true")
        .env("LEAVE_OUT", left_out)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .map_err(RaftError::system(format!("start {}", program.display())))
}

/// Starts the agent without a host, an example program beside this node, on `socket`.
pub fn start_agent(node: &Path, socket: &Path) -> Result<Child, RaftError> {
    let program = node.with_file_name("examples").join("agent");
    let failed = RaftError::system("start the agent (cargo build --release -p blixard-node --examples)");
    Command::new(program).arg(socket).stdin(Stdio::piped()).spawn().map_err(failed)
}

/// Environment variable of a node, as in its systemd unit.
pub const PURGE_DELAY: (&str, &str) = ("MIMALLOC_PURGE_DELAY", "100");

/// Waits until `look` returns something.
pub fn until<T>(what: &str, look: impl Fn() -> Option<T>) -> Result<T, RaftError> {
    let begin = Instant::now();
    loop {
        if let Some(found) = look() {
            return Ok(found);
        }
        if begin.elapsed() > FORM_MAX {
            return Err(RaftError::Late(what.to_owned()));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Archives of an image with one file, and of the smallest file that is accepted as a kernel.
pub fn content() -> (Vec<u8>, Vec<u8>) {
    let mut kernel = vec![0; 8192];
    let mut put = |at: usize, bytes: &[u8]| {
        kernel.iter_mut().skip(at).zip(bytes).for_each(|(to, from)| *to = *from);
    };
    put(0x1f1, &[1]);
    put(0x1fe, &[0x55, 0xaa]);
    put(0x200, &[0xeb, 0x66]);
    put(0x202, b"HdrS");
    put(0x206, &0x020f_u16.to_le_bytes());
    put(0x20e, &0x1000_u16.to_le_bytes());
    put(0x211, &[1]);
    put(0x236, &[1, 0]);
    put(0x1200, b"6.1.0-bench (builder)\0");
    (tar(&[("bin/app", b"#!/bin/sh\n")]), tar(&[("kernel", &kernel), ("release", b"6.1.0-bench\n")]))
}

/// An archive with these files.
pub fn tar(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, contents) in files {
        let mut header = vec![0; 512];
        let mut put = |at: usize, bytes: &[u8]| {
            header.iter_mut().skip(at).zip(bytes).for_each(|(to, from)| *to = *from);
        };
        put(0, name.as_bytes());
        put(100, b"0000755\0");
        put(108, b"0000000\0");
        put(116, b"0000000\0");
        put(124, format!("{:011o}\0", contents.len()).as_bytes());
        put(136, b"00000000000\0");
        put(148, b"        ");
        put(156, b"0");
        put(257, b"ustar\x0000");
        let sum: u32 = header.iter().map(|b| u32::from(*b)).sum();
        header.iter_mut().skip(148).zip(format!("{sum:06o}\0 ").bytes()).for_each(|(to, from)| *to = from);
        out.extend_from_slice(&header);
        out.extend_from_slice(contents);
        out.resize(out.len().next_multiple_of(512), 0);
    }
    out.resize(out.len() + 1024, 0);
    out
}

impl Blixard {
    /// Starts so many voters without this part, see `cluster/telemetry/src/comparison.rs`.
    pub fn of(
        voters: usize,
        left_out: &'static str,
        work: &Path,
        programs: &Path,
    ) -> Result<Self, RaftError> {
        let program = programs.join("blixard-node");
        let first = Node::new(work, &program, "n1", None, left_out)?;
        until("the first node reports its address", || {
            first.get("/v1/nodes/n1")?.get("address")?.as_str().map(drop)
        })?;
        let join = |n| Node::new(work, &program, &format!("n{n}"), Some(first.join_token()?), left_out);
        let mut nodes: Vec<Node> = (2..=voters).map(join).collect::<Result<_, _>>()?;
        nodes.insert(0, first);
        for node in &nodes {
            until("all nodes vote", || {
                let status = node.get("/v1/cluster")?;
                (status.get("voters")?.as_array()?.len() == voters).then_some(())
            })?;
            node.tell()?;
        }
        let mut cluster = Self {
            leader: nodes.first().map(|node| node.api).unwrap_or_else(|| ([127, 0, 0, 1], 0).into()),
            nodes,
        };
        cluster.find_leader()?;
        let (image, kernel) = content();
        let mut http = cluster.http()?;
        http.expect("POST", "/v1/images?name=img", &image)?;
        http.expect("POST", "/v1/kernels?name=default", &kernel)?;
        Ok(cluster)
    }

    /// A new connection to the leader.
    pub fn http(&self) -> Result<Http, RaftError> {
        Http::connect(self.leader, Duration::from_secs(30))
    }

    pub fn join_token(&self) -> Result<String, RaftError> {
        self.nodes.first().ok_or_else(|| RaftError::Wrong("no first node".into()))?.join_token()
    }

    /// The term, which each election raises.
    pub fn term(&self) -> Result<f64, RaftError> {
        until("a node tells its term", || self.nodes.first()?.get("/v1/cluster")?.get("term")?.as_f64())
    }

    /// Gives each node an agent without a host.
    pub fn start_agents(&self) -> Result<Vec<Child>, RaftError> {
        self.nodes.iter().map(|node| start_agent(&node.program, &node.folder.join("agent.sock"))).collect()
    }

    /// The leader's response to `GET path`, with the framing of its chunks if it has any.
    pub fn text(&self, path: &str) -> Result<String, RaftError> {
        let mut http = self.http()?;
        let (request, mut text) =
            (format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"), String::new());
        let read =
            http.0.get_mut().write_all(request.as_bytes()).and_then(|()| http.0.read_to_string(&mut text));
        read.map(|_| text).map_err(RaftError::system(format!("GET {path}")))
    }
}

impl System for Blixard {
    const NAME: &'static str = "blixard";

    fn start(work: &Path, programs: &Path) -> Result<Self, RaftError> {
        Self::of(3, "nothing", work, programs)
    }

    fn client(&self, number: usize) -> Result<impl load::Client, RaftError> {
        let mut http = self.http()?;
        let name = format!("load-{number}");
        http.expect("POST", VMS, &vm(&name, number as u128 + 1))?;
        let base = std::process::id().wrapping_add(u32::try_from(number).unwrap_or(0));
        Ok(Client { http, name, base: u64::from(base % 1000) })
    }
}

/// Crockford base 32 of a ULID with this random part.
pub fn ulid(number: u128) -> String {
    const DIGITS: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
    // As in the ids of real clients, the time is recent.
    static BEGIN_MS: LazyLock<u128> = LazyLock::new(|| UNIX_EPOCH.elapsed().unwrap_or_default().as_millis());
    let value = (*BEGIN_MS << 80) | number;
    let digit = |n: usize| usize::try_from((value >> (n * 5)) & 31).ok().and_then(|d| DIGITS.get(d)).copied();
    (0..26).rev().filter_map(digit).map(char::from).collect()
}

fn vm(name: &str, number: u128) -> Vec<u8> {
    json!({"id": ulid(number), "name": name, "spec": {"image": "img"}}).to_string().into_bytes()
}

struct Client {
    http: Http,
    name: String,
    base: u64,
}

impl load::Client for Client {
    fn write(&mut self, number: u64) -> Result<(), RaftError> {
        // Use a new grace time each time, so that each request changes the VM.
        let body = format!("{{\"grace_ms\":{}}}", self.base + number);
        let path = format!("{VMS}/{}:stop", self.name);
        self.http.expect("POST", &path, body.as_bytes()).map(drop)
    }

    fn read(&mut self) -> Result<(), RaftError> {
        let path = format!("{VMS}/{}?linearizable=true", self.name);
        self.http.expect("GET", &path, &[]).map(drop)
    }
}

impl Blixard {
    fn find_leader(&mut self) -> Result<usize, RaftError> {
        let nodes = &self.nodes;
        let at = until("a node leads", || {
            let status = nodes.iter().find_map(|node| node.get("/v1/cluster?linearizable=true"))?;
            let leader = status.get("leader")?.as_str()?.to_owned();
            nodes.iter().position(|node| node.name == leader)
        })?;
        self.leader = nodes.get(at).map_or(self.leader, |node| node.api);
        Ok(at)
    }
}

impl Member for Blixard {
    fn leader(&mut self) -> Result<usize, RaftError> {
        self.find_leader()
    }

    fn pid(&self, at: usize) -> Option<u32> {
        self.nodes.get(at).map(|node| node.process.id())
    }

    fn kill(&mut self, at: usize) {
        if let Some(node) = self.nodes.get_mut(at) {
            node.process.kill().ok();
            node.process.wait().ok();
        }
    }

    fn restart(&mut self, at: usize) -> Result<(), RaftError> {
        let Some(node) = self.nodes.get_mut(at) else { return Ok(()) };
        node.process = spawn(&node.program, &node.arguments, &node.folder, node.left_out)?;
        self.caught_up(at)
    }

    fn caught_up(&self, at: usize) -> Result<(), RaftError> {
        let applied = |node: &Node| node.get("/v1/cluster?linearizable=true")?.get("applied")?.as_u64();
        let wanted = until("a node responds", || self.nodes.iter().find_map(applied))?;
        until("a node has caught up", || {
            applied(self.nodes.get(at)?).filter(|applied| *applied >= wanted).map(drop)
        })
    }

    fn create(&self, at: usize, number: u64, time: Duration) -> Result<(), RaftError> {
        let api = self.nodes.get(at % self.nodes.len()).map(|node| node.api);
        let api = api.ok_or_else(|| RaftError::Wrong("no such node".into()))?;
        let name = format!("f-{number}");
        let number = u128::from(number) + (1 << 64);
        match Http::connect(api, time)?.ask("POST", VMS, &vm(&name, number))? {
            (200 | 201, _) => Ok(()),
            (status, _) => Err(RaftError::Wrong(format!("status {status}"))),
        }
    }

    fn has(&self, number: u64) -> Result<bool, RaftError> {
        let path = format!("{VMS}/f-{number}?linearizable=true");
        let (status, _) = Http::connect(self.leader, Duration::from_secs(10))?.ask("GET", &path, &[])?;
        Ok(status == 200)
    }
}

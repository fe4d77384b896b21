//! SeaweedFS in a network namespace of the test, and a relay that can stall its clients.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use blixard_backup::{Bucket, Patience, Store};
use blixard_http_client::{Client, Options};
use nix::sched::{CloneFlags, unshare};

use crate::support::run;

pub const ACCESS: &str = "tester";
pub const SECRET: &str = "secret/of+the=tester";
pub const ADDRESS: &str = "127.0.0.1:8333";

pub struct Server {
    process: Child,
    _folder: tempfile::TempDir,
}

impl Server {
    /// Moves this thread to a new network namespace, and starts a server with the bucket `backups` there.
    pub fn start() -> Option<Self> {
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/seaweedfs/bin/weed");
        let is_installed = blixard_needs::check(program.exists(), "SeaweedFS (sh tests/seaweedfs.sh)");
        if !(is_installed && blixard_needs::root() && blixard_needs::program("restic")) {
            return None;
        }
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        run(Command::new("ip").args(["link", "set", "lo", "up"])).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let identity = serde_json::json!({
            "name": ACCESS, "actions": ["Admin"], "credentials": [{ "accessKey": ACCESS, "secretKey": SECRET }],
        });
        fs::write(folder.path().join("s3.json"), format!(r#"{{"identities": [{identity}]}}"#)).unwrap();
        // Its parts talk through sockets with fixed names in /tmp, so it gets its own.
        let script = r#"exec 3<"$0"; mount --bind . /tmp; cd /tmp; exec /proc/self/fd/3 server -ip=127.0.0.1 \
            -dir=. -s3 -s3.config=s3.json -s3.port.iceberg=0 -volume.max=50 \
            -master.volumeSizeLimitMB=64 -master.electionTimeout=200ms"#;
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "setpriv", "--pdeathsig=KILL", "sh", "-ec", script])
            .arg(program)
            .current_dir(&folder);
        let log = fs::File::create(folder.path().join("log")).unwrap();
        let process = command.stdout(Stdio::null()).stderr(log).spawn().unwrap();
        let (log, server) = (folder.path().join("log"), Self { process, _folder: folder });
        let end = Instant::now() + Duration::from_secs(120);
        // After the first object, it delays writes until about 15 seconds after its start.
        for (path, data) in [("", ""), ("/first", "data"), ("/second", "data"), ("/third", "data")] {
            while let Err(text) = curl("PUT", path, data) {
                assert!(Instant::now() < end, "{text}\n{}", fs::read_to_string(&log).unwrap());
                thread::sleep(Duration::from_millis(200));
            }
        }
        Some(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

pub fn curl(method: &str, path: &str, data: &str) -> Result<String, String> {
    let mut command = Command::new("curl");
    command.args(["-fsS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3", "-X", method]);
    command.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-u", &format!("{ACCESS}:{SECRET}")]);
    run(command.args(["--data-binary", data]).arg(format!("http://{ADDRESS}/backups{path}")))
}

pub fn bucket() -> Bucket {
    Bucket {
        endpoint: format!("http://{ADDRESS}"),
        name: "backups".into(),
        region: "us-east-1".into(),
        access_key: ACCESS.into(),
        secret_key: SECRET.into(),
    }
}

/// Waits this many seconds for an answer, and repeats requests for as long.
pub fn store(bucket: &Bucket, seconds: u64) -> Store {
    let patience = Patience { silence: Duration::from_secs(seconds), retries: Duration::from_secs(seconds) };
    Store::bucket(bucket, Client::new(Options::default()), patience).unwrap().below("cluster 1/shop").unwrap()
}

/// What the relay does with a request.
pub enum Fate {
    Pass,
    /// Closes the connection after the first bytes of the response.
    Cut,
    /// Closes the connection without passing it on.
    Drop,
    /// Answers with this status itself, like a proxy.
    Answer(u16),
    /// Never answers.
    Stall,
}

/// The bucket behind a relay, which asks `decide` about the head of each request. Each connection has its
/// own thread.
pub fn relayed(decide: impl Fn(&str) -> Fate + Send + Sync + 'static) -> Bucket {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let decide = Arc::new(decide);
    thread::spawn(move || {
        for client in listener.incoming() {
            let decide = Arc::clone(&decide);
            thread::spawn(move || relay(client?, &*decide));
        }
    });
    Bucket { endpoint, ..bucket() }
}

fn relay(mut client: TcpStream, decide: &dyn Fn(&str) -> Fate) -> io::Result<()> {
    let (mut server, mut part) = (None, vec![0; 1 << 16]);
    let is_cut = Arc::new(AtomicBool::new(false));
    while let length @ 1.. = client.read(&mut part)? {
        let text = String::from_utf8_lossy(&part[..length.min(2048)]);
        let is_head = text.lines().next().is_some_and(|line| line.ends_with(" HTTP/1.1"));
        match text.split("\r\n\r\n").next().filter(|_| is_head).map_or(Fate::Pass, decide) {
            Fate::Pass => {}
            Fate::Cut => is_cut.store(true, Ordering::SeqCst),
            Fate::Drop => break,
            Fate::Answer(status) => {
                write!(client, "HTTP/1.1 {status} No\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")?;
                // Closing a connection with unread data would discard the answer.
                return io::copy(&mut client, &mut io::sink()).map(drop);
            }
            Fate::Stall => return io::copy(&mut client, &mut io::sink()).map(drop),
        }
        if server.is_none() {
            let from = server.insert(TcpStream::connect(ADDRESS)?).try_clone()?;
            let (to, is_cut) = (client.try_clone()?, Arc::clone(&is_cut));
            thread::spawn(move || pass_back(from, &to, &is_cut).and(to.shutdown(Shutdown::Both)));
        }
        server.as_ref().unwrap().write_all(&part[..length])?;
    }
    server.map_or(Ok(()), |server| server.shutdown(Shutdown::Both))
}

fn pass_back(mut from: TcpStream, mut to: &TcpStream, is_cut: &AtomicBool) -> io::Result<()> {
    let mut part = vec![0; 1 << 16];
    while let length @ 1.. = from.read(&mut part)? {
        if is_cut.load(Ordering::SeqCst) {
            return to.write_all(&part[..length.min(1000)]);
        }
        to.write_all(&part[..length])?;
    }
    Ok(())
}

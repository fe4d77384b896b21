//! The hosts of the rig (`tests/rig`), each with Blixard as an operator installs it: systemd units,
//! `install.sh`, the CLI.
//!
//! The tests run on host 0. ssh forwards the API of each other host to a socket there, so that one command
//! line reaches all of them. A host that is cut off keeps ssh (port 22) and loses all other traffic with
//! other hosts.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, clippy::print_stdout)]

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::host::Answer;
use crate::patience::Patience;

/// Longest wait for something to happen. It is long, because host 0 may be idle while another one works.
const PATIENCE: Duration = Duration::from_secs(300);
/// Pause between two checks of something that no request can wait for.
const LOOK: Duration = Duration::from_millis(100);
/// Longest wait for a response of the API.
const ANSWER_MAX: Duration = Duration::from_secs(20);
/// Settings that an operator of slow hosts would choose: each processor here is a share of an emulated one,
/// and a node takes ten seconds or more to restart.
const SLOW: &str = "[Service]
ExecStart=
ExecStart=/usr/libexec/blixard/blixard-node --socket /run/blixard-node/node.sock --election-timeout 1000 --lease 40000 --log-level info,request=warn";
/// Folder of the forwarded sockets.
const SOCKETS: &str = "/run/three-hosts";

/// The hosts, numbered from 0. The tests run on host 0.
pub struct Hosts {
    count: usize,
    begin: Instant,
}

/// Identifies one run of a guest by what changes when it is started again: the process of its VMM and the
/// boot id of its kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Life {
    vmm: String,
    boot: String,
}

/// Name of a host, and also of its node.
pub fn name(host: usize) -> String {
    format!("rig{host}")
}

/// Address of a host's node.
pub fn address(host: usize) -> String {
    format!("10.77.0.{}:7440", host + 1)
}

/// A request over the API's socket: status and body.
///
/// # Errors
/// There is no response in time.
pub fn request(socket: &str, method: &str, path: &str, body: &str) -> std::io::Result<(u16, Value)> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(ANSWER_MAX))?;
    let length = body.len();
    let text = format!(
        "{method} {path} HTTP/1.1\r\nHost: n\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(text.as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let cut = || std::io::Error::from(std::io::ErrorKind::UnexpectedEof);
    let (head, body) = answer.split_once("\r\n\r\n").ok_or_else(cut)?;
    let status = head.split(' ').nth(1).and_then(|word| word.parse().ok()).ok_or_else(cut)?;
    Ok((status, serde_json::from_str(body).unwrap_or(Value::Null)))
}

impl Hosts {
    /// Copies the programs in `programs` and the units in `units` to the disk of each host of the rig. The
    /// second build there, `next`, differs in the programs that `programs/next` contains. Does not install
    /// anything yet.
    pub fn prepare(programs: &str, units: &str) -> Self {
        let count = std::env::var("RIG_HOSTS").unwrap_or_default().split_whitespace().count();
        assert_eq!(count, 3, "this needs three hosts: blixard-rig run --hosts 3");
        let hosts = Self { count, begin: Instant::now() };
        let copy = format!(
            "mkdir -p /root/now /root/next /root/units && cp {units}/* /root/units && cd {programs} &&
            cp blixard blixard-agent blixard-names blixard-netd blixard-node blixard-vmm blixard-init /root/now &&
            ln /root/now/* /root/next && cp --remove-destination next/* /root/next &&
            mkdir -p /etc/systemd/system/blixard-node.service.d &&
            printf '{SLOW}' >/etc/systemd/system/blixard-node.service.d/slow.conf"
        );
        hosts.on_all(|host| drop(hosts.sh(host, &copy).good()));
        std::fs::create_dir_all(SOCKETS).unwrap();
        for host in 1..count {
            let forward = format!("{}:/run/blixard-node/node.sock", hosts.socket(host));
            let status =
                Command::new("ssh").args(["-O", "forward", "-L", &forward, &name(host)]).status().unwrap();
            assert!(status.success(), "ssh does not forward the socket of {}", name(host));
        }
        hosts
    }

    /// Prints the progress of the run, with the time since its start.
    pub fn say(&self, text: &str) {
        println!("    {:6.1} s  {text}", self.begin.elapsed().as_secs_f64());
    }

    /// Does this on all hosts at the same time.
    pub fn on_all(&self, work: impl Fn(usize) + Sync) {
        let work = &work;
        std::thread::scope(|scope| {
            for host in 0..self.count {
                scope.spawn(move || work(host));
            }
        });
    }

    /// A shell script on a host, not yet started.
    pub fn script(&self, host: usize, script: &str) -> Command {
        let mut command = Command::new(if host == 0 { "sh" } else { "ssh" });
        match host {
            0 => command.args(["-c", script]),
            _ => command.args([&name(host), script]),
        };
        command.stdin(Stdio::null());
        command
    }

    /// Runs a shell script on a host.
    pub fn sh(&self, host: usize, script: &str) -> Answer {
        self.script(host, script).output().unwrap().into()
    }

    /// The local socket for the API of a host.
    pub fn socket(&self, host: usize) -> String {
        if host == 0 { "/run/blixard/node.sock".into() } else { format!("{SOCKETS}/{}.sock", name(host)) }
    }

    /// A `blixard` command that uses the node of this host, not yet started.
    pub fn command(&self, host: usize, args: &[&str]) -> Command {
        let mut command = Command::new("/root/now/blixard");
        command.env("BLIXARD_HOST", format!("unix://{}", self.socket(host)));
        command.args(args).stdin(Stdio::null());
        command
    }

    /// Runs `blixard ARGS` with the node of this host.
    pub fn blixard(&self, host: usize, args: &[&str]) -> Answer {
        self.command(host, args).output().unwrap().into()
    }

    /// Runs a command that must succeed, and repeats it while the leader does not answer. That happens when a
    /// large import keeps emulated hosts busy.
    pub fn succeeds(&self, host: usize, args: &[&str]) {
        let mut patience = Patience::new(PATIENCE);
        loop {
            let answer = self.blixard(host, args);
            if !answer.err.contains("(unavailable, ") || patience.is_over() {
                answer.good();
                return;
            }
            std::thread::sleep(LOOK);
        }
    }

    /// The response of a host's API to `GET path`; null if there is none or the request is refused.
    pub fn get(&self, host: usize, path: &str) -> Value {
        match request(&self.socket(host), "GET", path, "") {
            Ok((200, value)) => value,
            _ => Value::Null,
        }
    }

    /// A VM, as this host sees it.
    pub fn vm(&self, host: usize, vm: &str) -> Value {
        self.get(host, &format!("/v1/projects/default/vms/{vm}"))
    }

    /// A node, as this host sees it.
    pub fn node(&self, host: usize, of: usize) -> Value {
        self.get(host, &format!("/v1/nodes/{}", name(of)))
    }

    /// The host on which a VM is placed, according to the API of `asked`.
    pub fn place(&self, asked: usize, vm: &str) -> Option<usize> {
        let node = self.vm(asked, vm)["node"].clone();
        (0..self.count).find(|host| node == name(*host).as_str())
    }

    /// The host whose node is the leader, according to the API of `asked`.
    pub fn leader(&self, asked: usize) -> Option<usize> {
        let leader = self.get(asked, "/v1/cluster")["leader"].clone();
        (0..self.count).find(|host| leader == name(*host).as_str())
    }

    /// Waits until the condition `so` holds.
    pub fn until(&self, what: &str, so: impl Fn() -> bool) {
        let mut patience = Patience::new(PATIENCE);
        while !so() {
            assert!(!patience.is_over(), "timed out while waiting for: {what}");
            std::thread::sleep(LOOK);
        }
    }

    /// Waits until the guest of a VM is ready and has its secrets.
    pub fn until_ready(&self, vm: &str) {
        const TIMED_OUT: i32 = 6;
        self.until(&format!("{vm} is ready"), || {
            let answer = self.blixard(0, &["wait", "--for", "ready", "--timeout", "30s", vm]);
            assert!([0, TIMED_OUT].contains(&answer.code), "{answer:?}\n{}", self.vm(0, vm));
            answer.code == 0
        });
    }

    /// Waits until this shell condition holds on a host. The loop runs on that host, because a command over
    /// ssh for each check would keep it busy.
    pub fn until_there(&self, host: usize, condition: &str) {
        // The second number of /proc/uptime is the idle time of all processors together.
        let script = format!(
            "now() {{ read -r _ idle </proc/uptime; idle=${{idle%.*}}; }}
            now; end=$((idle + {} * $(nproc --all)))
            until {condition}; do now; [ $idle -lt $end ] || exit 1; sleep 0.5; done",
            PATIENCE.as_secs()
        );
        assert_eq!(self.sh(host, &script).code, 0, "timed out while waiting for: {condition}");
    }

    /// Cgroup of a VM. It is the same on each host.
    pub fn cgroup(&self, vm: &str) -> PathBuf {
        let id = self.vm(0, vm)["id"].as_str().unwrap().to_owned();
        PathBuf::from(format!("/sys/fs/cgroup/blixard/vm-{id}"))
    }

    /// The guest that runs on this host under this name.
    pub fn life(&self, host: usize, vm: &str) -> Life {
        let file = self.cgroup(vm).join("cgroup.procs");
        let vmm = self.sh(host, &format!("cat {}", file.display())).good();
        let boot = self.blixard(host, &["exec", vm, "cat", "/proc/sys/kernel/random/boot_id"]).good();
        Life { vmm: vmm.trim().into(), boot: boot.trim().into() }
    }

    /// Drops all traffic but ssh between this host and the others, until [`Hosts::mend`].
    pub fn cut(&self, host: usize) {
        let rules = "table inet cut {
            chain in { type filter hook input priority -300; iifname eth1 tcp dport != 22 drop; iifname eth1 meta l4proto != tcp drop; }
            chain out { type filter hook output priority -300; oifname eth1 tcp sport != 22 drop; oifname eth1 meta l4proto != tcp drop; }
        }";
        self.sh(host, &format!("nft -f - <<'X'\n{rules}\nX")).good();
    }

    /// Ends [`Hosts::cut`].
    pub fn mend(&self, host: usize) {
        self.sh(host, "nft delete table inet cut").good();
    }

    /// Installs the programs of this folder on a host as its operator does, also over a running installation.
    pub fn install(&self, host: usize, programs: &str) -> Answer {
        self.sh(host, &format!("sh /root/units/install.sh {programs}"))
    }

    /// The end of the log of Blixard's units on a host.
    pub fn log(&self, host: usize, lines: usize) -> String {
        self.sh(host, &format!("journalctl -q --no-pager -o short-precise -n {lines} -u 'blixard*'")).out
    }
}

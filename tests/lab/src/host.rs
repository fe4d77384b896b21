//! One host, and the commands that a user types there.
//!
//! The command line always runs on host 0. ssh forwards the API of each other host to a socket there.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::{Answer, IMAGES, PROGRAMS, SOURCE, eventually, until};

/// The exit code of `blixard wait` after its timeout.
const TIMED_OUT: i32 = 6;
/// Drops all traffic with other hosts, except ssh.
const CUT: &str = "table inet cut {
    chain only_ssh { tcp dport 22 accept; tcp sport 22 accept; drop; }
    chain in { type filter hook prerouting priority -300; iifname eth1 jump only_ssh; }
    chain out { type filter hook postrouting priority -300; oifname eth1 jump only_ssh; }
}";

/// A host, numbered from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub(crate) usize);

impl Host {
    /// The name of the host and of its node.
    pub fn name(self) -> String {
        format!("rig{}", self.0)
    }

    /// Its address in the network of the hosts.
    pub fn ip(self) -> String {
        format!("10.77.0.{}", self.0 + 1)
    }

    /// The socket on host 0 that leads to this host's API.
    pub fn socket(self) -> String {
        if self.0 == 0 { "/run/blixard/node.sock".into() } else { format!("/run/{}.sock", self.name()) }
    }

    /// A shell script on this host, not yet started.
    pub fn script(self, script: &str) -> Command {
        let (program, first) = if self.0 == 0 { ("bash", "-c".into()) } else { ("ssh", self.name()) };
        let mut command = Command::new(program);
        command.args([&first, script]).stdin(Stdio::null());
        command
    }

    /// Runs a shell script on this host.
    pub fn sh(self, script: &str) -> Answer {
        Answer::of(&mut self.script(script))
    }

    /// Repeats a shell script until it succeeds, and returns its output.
    #[track_caller]
    pub fn until(self, script: &str) -> String {
        eventually(&format!("`{script}` succeeds"), || self.sh(script), |answer| answer.code == 0).out
    }

    /// A `blixard` command that uses this host's node, not yet started.
    pub fn command(self, args: &[&str]) -> Command {
        let mut command = Command::new("blixard");
        command.env("BLIXARD_HOST", format!("unix://{}", self.socket())).args(args).stdin(Stdio::null());
        command
    }

    /// Runs `blixard ARGS`.
    pub fn blixard(self, args: &[&str]) -> Answer {
        Answer::of(&mut self.command(args))
    }

    /// Repeats `blixard ARGS` until it succeeds, and returns its output.
    #[track_caller]
    pub fn retry(self, args: &[&str]) -> String {
        eventually(&format!("{args:?} succeeds"), || self.blixard(args), |answer| answer.code == 0).out
    }

    /// Runs `blixard ARGS` with this on its standard input.
    pub fn blixard_with_input(self, args: &[&str], input: &[u8]) -> Answer {
        let mut command = self.command(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        std::thread::scope(|scope| {
            // Writing fails when the command ends early. Its output then shows the reason.
            scope.spawn(move || stdin.write_all(input));
            child.wait_with_output().unwrap().into()
        })
    }

    /// Imports the image `busybox` or `debian` for all projects.
    #[track_caller]
    pub fn import(self, image: &str) {
        // The command line of a release does that without an option.
        let common = "$(blixard image import --help | grep -om1 -e --common)";
        self.sh(&format!("blixard image import {common} {IMAGES}/{image}.tar --name {image}")).good();
    }

    /// Starts a VM, and waits until its guest is ready.
    #[track_caller]
    pub fn run(self, name: &str, options: &[&str], image: &str, command: &[&str]) {
        let run = ["run", "-d", "--wait", "ready", "--name", name];
        self.blixard(&[&run, options, &[image], command].concat()).good();
    }

    /// Starts a VM of busybox that only sleeps.
    #[track_caller]
    pub fn run_idle(self, name: &str, options: &[&str]) {
        self.run(name, options, "busybox", &["sleep", "100000"]);
    }

    /// Removes a VM, even if it runs.
    #[track_caller]
    pub fn remove(self, vm: &str) {
        self.blixard(&["rm", "-f", vm]).good();
    }

    /// Runs `blixard wait --for MOMENT VM`. A busy machine gets more time.
    #[track_caller]
    pub fn wait_for(self, moment: &str, vm: &str) -> Answer {
        let wait = || self.blixard(&["wait", "--for", moment, "--timeout", "20s", vm]);
        eventually(&format!("{vm} is {moment}"), wait, |answer| answer.code != TIMED_OUT)
    }

    /// Runs a command in a VM. It must succeed.
    #[track_caller]
    pub fn exec(self, vm: &str, command: &[&str]) -> String {
        self.blixard(&[&["exec", vm], command].concat()).good()
    }

    /// A VM, as `blixard inspect` shows it.
    #[track_caller]
    pub fn inspect(self, vm: &str) -> Value {
        self.blixard(&["inspect", vm]).json()[0].take()
    }

    /// Sends a request to the API, and returns status and body.
    ///
    /// # Errors
    /// There is no response in time.
    pub fn request(self, method: &str, path: &str, body: &str) -> io::Result<(u16, Value)> {
        let mut stream = UnixStream::connect(self.socket())?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        let head = format!("Host: node\r\nConnection: close\r\nContent-Length: {}", body.len());
        stream.write_all(format!("{method} {path} HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let (head, body) = answer.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        let status = head.split(' ').nth(1).and_then(|word| word.parse().ok());
        Ok((status.ok_or(io::ErrorKind::InvalidData)?, serde_json::from_str(body).unwrap_or(Value::Null)))
    }

    /// The response to `GET path`; null if there is none or the request is refused.
    pub fn get(self, path: &str) -> Value {
        match self.request("GET", path, "") {
            Ok((200, value)) => value,
            _ => Value::Null,
        }
    }

    /// A VM, as this host's node sees it; null if it does not.
    pub fn vm(self, vm: &str) -> Value {
        self.get(&format!("/v1/projects/default/vms/{vm}"))
    }

    /// The node of a host, as this host's node sees it; null if it does not.
    pub fn node(self, of: Self) -> Value {
        self.get(&format!("/v1/nodes/{}", of.name()))
    }

    /// Waits until this host's node has everything that the cluster has committed.
    #[track_caller]
    pub fn catch_up(self) {
        until("the node confirms reads", || !self.get("/v1/cluster?linearizable=true").is_null());
    }

    /// The node's metrics in Prometheus format.
    pub fn metrics(self) -> String {
        self.sh("curl -sS --unix-socket /run/blixard/node.sock http://node/metrics").good()
    }

    /// The log of Blixard's services.
    pub fn log(self) -> String {
        self.sh("journalctl --sync; journalctl -q -a --no-hostname -o short-precise -u 'blixard*'").out
    }

    /// The ids of the processes with this name.
    pub fn pids(self, program: &str) -> Vec<String> {
        self.sh(&format!("pgrep -x {program}")).out.lines().map(str::to_owned).collect()
    }

    /// Cuts this host off from the others, until [`Host::reconnect`].
    pub fn disconnect(self) {
        self.sh(&format!("echo '{CUT}' | nft -f -")).good();
    }

    /// Cuts only the link to one other host, until [`Host::reconnect`].
    pub fn disconnect_from(self, other: Self) {
        let only = |direction| format!("eth1 ip {direction} {} jump", other.ip());
        let rules = CUT.replacen("eth1 jump", &only("saddr"), 1).replacen("eth1 jump", &only("daddr"), 1);
        self.sh(&format!("echo '{rules}' | nft -f -")).good();
    }

    /// Ends [`Host::disconnect`].
    pub fn reconnect(self) {
        self.sh("nft delete table inet cut").good();
    }

    /// Sets variables such as `BLIXARD_AGENT_TEMPLATES=0` for services that start from now on.
    pub fn configure(self, variables: &str) {
        self.sh(&format!("systemctl set-environment {variables}")).good();
    }

    /// Installs the programs of a folder as an operator does, also over a running installation.
    pub fn install(self, programs: &str) -> Answer {
        self.sh(&format!("sh {SOURCE}/nix/systemd/install.sh {programs}"))
    }

    /// Starts the services for the first time.
    pub(crate) fn start(self) {
        if crate::is_lab() {
            // The hosts of a lab share the installed files, so only the installer's last steps are left.
            let steps = "prepare_host; systemctl start $(enabled_units)";
            self.sh(&format!("set -e; . {SOURCE}/nix/systemd/steps.sh; {steps}")).good();
        } else {
            self.install(PROGRAMS).good();
        }
        if self.0 != 0 {
            let forward = format!("{}:/run/blixard/node.sock", self.socket());
            Self(0).sh(&format!("ssh -O forward -L {forward} {}", self.name())).good();
        }
        eventually("the node has an agent", || self.node(self), |node| node["status"] == "up");
    }
}

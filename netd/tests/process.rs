//! The program: its privileges, who may connect, reloads, being killed, and hosts where something is missing.
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, clippy::print_stdout))]

mod support;

use std::io::{BufRead, BufReader};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::time::{Duration, Instant};

use blixard_ipc::Connection;
use blixard_netd_api::{NetdClient, NetdError, PortSpec, Problem, ProblemKind, Protocol, Reply, Request};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use support::{Guest, default_network, ip, network, nft, nic, run, when_free};

const PROGRAM: &str = env!("CARGO_BIN_EXE_blixard-netd");
/// Options of `setpriv` for a user whose only privilege is CAP_NET_ADMIN.
const NOBODY: &str =
    "--reuid 65534 --regid 65534 --clear-groups --inh-caps=-all,+net_admin --ambient-caps=+net_admin";

/// netd as a process of its own, in the network namespace of the test.
struct Netd {
    child: Child,
    log: BufReader<ChildStderr>,
    socket: PathBuf,
    _folder: tempfile::TempDir,
}

impl Netd {
    fn start(arguments: &str) -> Self {
        Self::start_by(Command::new(PROGRAM), arguments)
    }

    fn start_by(mut command: Command, arguments: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::set_permissions(folder.path(), PermissionsExt::from_mode(0o777)).unwrap();
        let socket = folder.path().join("netd.sock");
        command.arg("--socket").arg(&socket).args(arguments.split_whitespace());
        let mut child = command.stderr(Stdio::piped()).env("NO_COLOR", "1").spawn().unwrap();
        let log = BufReader::new(child.stderr.take().unwrap());
        let mut netd = Self { child, log, socket, _folder: folder };
        netd.wait_for("serving");
        netd
    }

    /// As a user with CAP_NET_ADMIN and nothing else.
    fn start_as_nobody() -> Self {
        let mut command = Command::new("setpriv");
        command.args(NOBODY.split_whitespace()).arg(PROGRAM);
        Self::start_by(command, "")
    }

    fn wait_for(&mut self, text: &str) -> String {
        self.lines_until(text).pop().unwrap()
    }

    /// The next lines of the log. The last one has this text.
    fn lines_until(&mut self, text: &str) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            assert!(self.log.read_line(&mut line).unwrap() > 0, "netd ended before it logged {text}");
            let is_last = line.contains(text);
            lines.push(line);
            if is_last {
                return lines;
            }
        }
    }

    fn client(&self) -> NetdClient {
        NetdClient::new(&self.socket)
    }

    /// A line of /proc/PID/status.
    fn status(&self, key: &str) -> String {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find(|line| line.starts_with(&format!("{key}:"))).unwrap();
        line.split_whitespace().nth(1).unwrap().to_owned()
    }
}

impl Drop for Netd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn problem(result: Result<impl Sized, NetdError>) -> Problem {
    match result.err().unwrap() {
        NetdError::Refused(problem) => problem,
        other => panic!("{other:?}"),
    }
}

/// Gives the test its own mounts, with a /dev/net/tun of this mode or without one.
fn own_device(mode: Option<u32>) {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    run("mount", "--make-rprivate /");
    run("mount", "-t tmpfs none /dev/net");
    if let Some(mode) = mode {
        run("mknod", "/dev/net/tun c 10 200");
        std::fs::set_permissions("/dev/net/tun", PermissionsExt::from_mode(mode)).unwrap();
    }
}

#[test]
fn netd_started_as_root_keeps_one_capability() {
    if !support::namespace() {
        return;
    }
    let netd = Netd::start("");
    for set in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
        assert_eq!(u64::from_str_radix(&netd.status(set), 16).unwrap(), 1 << 12, "{set}");
    }
    assert_eq!(netd.status("NoNewPrivs"), "1");
}

#[test]
fn netd_needs_only_one_capability() {
    if !support::namespace() {
        return;
    }
    own_device(Some(0o666));
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
    let netd = Netd::start_as_nobody();
    assert_eq!(netd.status("Uid"), "65534");
    let client = netd.client();
    client.ensure_network(&default_network()).unwrap();
    assert_eq!(std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward").unwrap().trim(), "2");
    assert_eq!(std::fs::read_to_string("/proc/sys/net/ipv6/conf/all/forwarding").unwrap().trim(), "2");
    let (a, b) = (nic(1, "default", &["10.88.0.11"]), nic(2, "default", &["10.88.0.12"]));
    let mut guest = Guest::new(&a, client.open_nic(&a).unwrap());
    let mut other = Guest::new(&b, client.open_nic(&b).unwrap());
    let packet = support::ipv4(guest.v4, other.v4, 17, &support::udp(1, 2, b"over there"));
    guest.send(&support::ethernet(support::gateway("default"), guest.mac, support::IPV4, &packet));
    other.receive_until(b"over there");
    assert!(
        ip(&format!("-d link show {}", a.id)).contains("user 65534") || ip("-d link").contains("user nobody")
    );
    client.remove_nic(&a.id).unwrap();
    client.remove_nic(&b.id).unwrap();
    client.remove_network("default").unwrap();
    assert_eq!(nft("list ruleset"), "");
    assert!(!ip("-o link").contains("bx"));
}

#[test]
fn netd_without_its_capability_reports_it_and_exits() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::set_permissions(folder.path(), PermissionsExt::from_mode(0o777)).unwrap();
    let mut command = Command::new(PROGRAM);
    if nix::unistd::geteuid().is_root() {
        command = Command::new("setpriv");
        command.args(["--reuid", "65534", "--regid", "65534", "--clear-groups", PROGRAM]);
    }
    let output = command.arg("--socket").arg(folder.path().join("s")).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("CAP_NET_ADMIN is missing"), "{error}");
}

#[test]
fn only_the_agent_gets_answers() {
    if !support::namespace() {
        return;
    }
    let mut netd = Netd::start("--agent-uid 4242");
    // The connection is closed without a reply. Whether the request could still be sent depends on the
    // timing.
    assert!(matches!(netd.client().list(), Err(NetdError::Unreachable(_))));
    let line = netd.wait_for("refused a connection");
    assert!(line.contains("peer.uid=0"), "{line}");
}

#[test]
fn sighup_applies_the_level_refuses_the_user_and_survives_a_wrong_file() {
    if !support::namespace() {
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(PROGRAM);
    command.arg("--config").arg(file.path()).env_remove("RUST_LOG");
    let mut netd = Netd::start_by(command, "");
    let pid = Pid::from_raw(netd.child.id().cast_signed());
    let reload = |text: &str| {
        std::fs::write(file.path(), text).unwrap();
        kill(pid, Signal::SIGHUP).unwrap();
    };
    netd.client().ensure_network(&default_network()).unwrap();
    reload("agent-uid = 4242\nlog.level = 'warn'");
    let lines = netd.lines_until("agent-uid has changed").concat();
    assert!(lines.contains("EnsureNetwork"), "the level was info: {lines}");

    // netd still serves root, and has kept its network.
    assert_eq!(netd.client().list().unwrap().networks, ["default"]);
    netd.client().ensure_network(&default_network()).unwrap();
    reload("log.level = 'loud'");
    let lines = netd.lines_until("the settings are not reloaded: log.level").concat();
    assert!(!lines.contains("EnsureNetwork"), "the level is warn: {lines}");
    netd.client().remove_network("default").unwrap();
}

#[test]
fn netd_recovers_from_the_state_of_the_kernel_when_killed_at_any_time() {
    if !support::namespace() {
        return;
    }
    let spec = nic(1, "default", &["10.88.0.11"]);
    let netd = Netd::start("");
    netd.client().ensure_network(&default_network()).unwrap();
    let tap = netd.client().open_nic(&spec).unwrap();
    drop(netd);
    let netd = Netd::start("");
    let list = netd.client().list().unwrap();
    assert_eq!(list.nics, [(spec.id.clone(), Some("default".into()))]);
    assert_eq!(problem(netd.client().open_nic(&spec)).kind, ProblemKind::Busy);
    // netd checks an example of the filter when it starts. The kernel lists a table of it for a moment.
    let filter = || nft("list ruleset").replace("table bridge blixard {\n}\n", "");
    let before = filter();
    netd.client().ensure_network(&default_network()).unwrap();
    netd.client().ensure_nic(&spec).unwrap();
    assert_eq!(filter(), before);
    drop(tap);
    let busy = |error: &NetdError| matches!(error, NetdError::Refused(p) if p.kind == ProblemKind::Busy);
    when_free(|| netd.client().open_nic(&spec), busy);
}

#[test]
fn a_socket_can_be_passed_by_systemd() {
    if !support::namespace() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("passed.sock");
    let listener = blixard_ipc::Listener::bind(&socket, 0o600).unwrap();
    let passed = Stdio::from(listener.as_fd().try_clone_to_owned().unwrap());
    let script = "exec 3<&0 </dev/null; LISTEN_PID=$$ LISTEN_FDS=1 exec \"$0\"";
    let mut command = Command::new("sh");
    let mut child =
        command.args(["-c", script, PROGRAM]).stdin(passed).stderr(Stdio::null()).spawn().unwrap();
    assert!(NetdClient::new(&socket).list().is_ok());
    child.kill().unwrap();
    child.wait().unwrap();
    let (stream, _other) = UnixStream::pair().unwrap();
    let output =
        Command::new("sh").args(["-c", script, PROGRAM]).stdin(std::os::fd::OwnedFd::from(stream)).output();
    let output = output.unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("not a listening unix socket"));
}

#[test]
fn without_nft_the_error_names_the_package_to_install() {
    if !support::namespace() {
        return;
    }
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    run("mount", "--make-rprivate /");
    let real = Path::new("/usr/sbin/nft").canonicalize().unwrap();
    // /dev/null is not a regular file, so netd does not find nft. A folder cannot be mounted over a file.
    run("mount", &format!("--bind /dev/null {}", real.display()));
    let netd = Netd::start("");
    let problem = problem(netd.client().ensure_network(&default_network()));
    assert_eq!(problem.kind, ProblemKind::Invalid);
    assert!(problem.message.contains("install the package nftables"), "{problem}");
    assert!(!ip("-o link").contains("bx"));
}

/// Starts netd with an nft that first runs the shell commands in the file `before`.
fn with_commands_before_nft(before: &Path) -> Netd {
    let [script, program] = ["script", "nft"].map(|name| before.with_file_name(name).display().to_string());
    let text = format!(
        "#!/bin/sh\nPATH=/usr/sbin:/usr/bin:/sbin:/bin\n[ \"$1\" != -f ] || . {}\nexec nft \"$@\"\n",
        before.display()
    );
    std::fs::write(&script, text).unwrap();
    run("install", &format!("-m 755 {script} {program}"));
    let mut command = Command::new(PROGRAM);
    command.env("PATH", before.parent().unwrap());
    Netd::start_by(command, "")
}

#[test]
fn a_failure_of_nft_comes_with_its_message_and_tells_whether_to_try_again() {
    if !support::namespace() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let before = folder.path().join("before");
    let netd = with_commands_before_nft(&before);
    let ensure = |commands: &str, spec| {
        std::fs::write(&before, commands).unwrap();
        netd.client().ensure_network(&spec)
    };
    let no_memory = "echo 'Error: Could not process rule: Cannot allocate memory' >&2; exit 1";
    for (commands, kind, text) in [
        // nft does not know a word, and then the kernel does not support a rule.
        ("sed s/saddr/sender/ | nft -f -; exit", ProblemKind::Invalid, "syntax error"),
        ("sed 's/notrack$/masquerade/' | nft -f -; exit", ProblemKind::Invalid, "not supported"),
        ("kill -KILL $$", ProblemKind::Kernel, "SIGKILL"),
        (no_memory, ProblemKind::Kernel, "Cannot allocate memory"),
    ] {
        let problem = problem(ensure(commands, default_network()));
        assert_eq!(problem.kind, kind, "{problem}");
        assert!(problem.message.contains(text) && problem.message.len() < 500, "{problem}");
    }
    ensure("", default_network()).unwrap();
    // Another program removes the tables just before netd adds to them.
    let second = network("back", &["10.77.0.1/24"], true);
    let problem = problem(ensure("nft flush ruleset", second.clone()));
    assert_eq!(problem.kind, ProblemKind::Kernel, "{problem}");
    ensure("", second).unwrap();
}

#[test]
fn a_nic_that_fails_half_way_leaves_nothing() {
    if !support::namespace() {
        return;
    }
    own_device(None);
    let netd = Netd::start("");
    netd.client().ensure_network(&default_network()).unwrap();
    let filter = nft("list ruleset");
    let spec = nic(1, "default", &["10.88.0.11"]);
    let problem = problem(netd.client().open_nic(&spec));
    assert_eq!(problem.kind, ProblemKind::Invalid);
    assert!(problem.message.contains("/dev/net/tun"), "{problem}");
    assert_eq!(nft("list ruleset"), filter);
    assert!(netd.client().list().unwrap().nics.is_empty());
}

#[test]
fn a_sysctl_that_cannot_be_set_is_reported_with_the_command() {
    if !support::namespace() {
        return;
    }
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    run("mount", "--make-rprivate /");
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
    run("mount", "--bind /proc/sys /proc/sys");
    run("mount", "-o remount,ro,bind /proc/sys");
    let netd = Netd::start("");
    let ask = || netd.client().ensure_network(&network("a", &["10.77.0.1/24"], true));
    let problem = problem(ask());
    assert_eq!(problem.kind, ProblemKind::Invalid);
    assert!(problem.message.contains("sysctl -w net.ipv4.ip_forward=2"), "{problem}");
    assert!(!ip("-o link").contains("bx"), "nothing was made");
    run("mount", "-o remount,rw,bind /proc/sys");
    ask().unwrap();
}

#[test]
fn invalid_requests_are_refused_and_change_nothing() {
    if !support::namespace() {
        return;
    }
    let netd = Netd::start("");
    let soon = || Instant::now() + Duration::from_secs(120);
    let call = |message: &serde_json::Value| -> Option<Reply> {
        let connection = Connection::connect(&netd.socket).unwrap();
        connection.call(message, &[], soon()).ok().map(|(reply, _)| reply)
    };
    assert!(
        call(&serde_json::Value::String("x".repeat(12 << 20))).is_none(),
        "a long one ends the connection"
    );
    for text in
        ["null", "{}", "[]", r#"{"remove_nic":{"id":"eth0"}}"#, r#"{"remove_network":{"name":"../../x"}}"#]
    {
        match call(&serde_json::from_str(text).unwrap()) {
            Some(Reply::Refused(problem)) => {
                assert_eq!(problem.kind, ProblemKind::Invalid, "{text}: {problem}")
            }
            other => panic!("{text}: {other:?}"),
        }
    }
    assert!(call(&serde_json::to_value(Request::List).unwrap()).is_some());
}

#[test]
fn idle_connections_are_closed_when_others_wait() {
    if !support::namespace() {
        return;
    }
    let netd = Netd::start("");
    let silent: Vec<Connection> = (0..8).map(|_| Connection::connect(&netd.socket).unwrap()).collect();
    netd.client().list().unwrap();
    drop(silent);
}

#[test]
fn requests_do_not_wait_for_the_search_for_conflicts() {
    if !support::namespace() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let [script, program, begun, wait] =
        ["script", "nft", "begun", "wait"].map(|name| folder.path().join(name).display().to_string());
    // An nft that waits as long as a certain file is there. netd also checks its own rules when it starts.
    let text = format!(
        "#!/bin/sh\nPATH=/usr/sbin:/usr/bin:/sbin:/bin\n[ \"$1\" = --check ] || touch {begun}\n\
         while [ -e {wait} ]; do sleep 0.01; done\nexec nft \"$@\"\n"
    );
    std::fs::write(&script, text).unwrap();
    std::fs::write(&wait, "").unwrap();
    // If this process had written it, a process that another test starts just then could have it open, and it
    // could not be run.
    run("install", &format!("-m 755 {script} {program}"));
    let mut command = Command::new(PROGRAM);
    command.env("PATH", folder.path());
    let netd = Netd::start_by(command, "");
    let (searching, other) = (netd.client(), netd.client());
    let search = std::thread::spawn(move || searching.obstacles());
    let until = Instant::now() + Duration::from_secs(60);
    while !Path::new(&begun).exists() {
        assert!(Instant::now() < until, "nft was not run");
        std::thread::sleep(Duration::from_millis(5));
    }
    let listed = other.list();
    std::fs::remove_file(&wait).unwrap();
    assert!(listed.unwrap().nics.is_empty());
    assert_eq!(search.join().unwrap().unwrap(), []);
}

#[test]
fn concurrent_requests_all_succeed() {
    if !support::namespace() {
        return;
    }
    let netd = Netd::start("");
    netd.client().ensure_network(&default_network()).unwrap();
    std::thread::scope(|scope| {
        for n in 1..=12 {
            let client = netd.client();
            scope.spawn(move || client.ensure_nic(&nic(n, "default", &[&format!("10.88.1.{n}")])).unwrap());
        }
    });
    assert_eq!(netd.client().list().unwrap().nics.len(), 12);
    assert_eq!(ip("route show").matches("10.88.1.").count(), 12);
}

#[test]
fn several_agents_can_wait_for_damage() {
    if !support::namespace() {
        return;
    }
    let mut netd = Netd::start("");
    netd.client().ensure_network(&default_network()).unwrap();
    let seen = netd.client().await_damage(None).unwrap();
    let (sent, replies) = std::sync::mpsc::channel();
    for agent in ["first", "second"] {
        let (client, sent) = (netd.client(), sent.clone());
        std::thread::spawn(move || sent.send((agent, client.await_damage(Some(seen)))));
    }
    // A wait that the other one ends is over at once.
    let early = replies.recv_timeout(Duration::from_millis(200));
    assert!(early.is_err(), "{early:?}");
    ip("link set bx-default down");
    netd.wait_for("another program has changed");
    for _ in 0..2 {
        let (agent, mark) = replies.recv_timeout(Duration::from_secs(60)).unwrap();
        assert_ne!(mark.unwrap(), seen, "{agent}");
    }
}

#[test]
fn nics_that_come_and_go_are_no_damage_even_beside_udev() {
    if !support::namespace() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let [script, program, seen] =
        ["script", "nft", "seen"].map(|name| folder.path().join(name).display().to_string());
    // udev replaces the random address of a new TAP. This nft notes what udev would find while netd
    // publishes the ports of a nic.
    let text =
        format!("#!/bin/sh\nPATH=/usr/sbin:/usr/bin:/sbin:/bin\nip -br link >>{seen}\nexec nft \"$@\"\n");
    std::fs::write(&script, text).unwrap();
    run("install", &format!("-m 755 {script} {program}"));
    let mut command = Command::new(PROGRAM);
    command.env("PATH", folder.path());
    let mut netd = Netd::start_by(command, "");
    let client = netd.client();
    client.ensure_network(&default_network()).unwrap();
    let mut spec = nic(1, "default", &["10.88.0.11", "fd88::11"]);
    spec.ports.push(PortSpec { protocol: Protocol::Tcp, address: None, host: 8080, nic: 80, count: 1 });
    let tap = client.open_nic(&spec).unwrap();
    let (seen, gateway) = (std::fs::read_to_string(&seen).unwrap(), support::gateway("default").to_string());
    let first = seen.lines().find(|line| line.starts_with("bxv")).unwrap();
    assert!(first.contains(&gateway), "{first}");

    // netd looks at the nic after each of these steps.
    let pause = || std::thread::sleep(Duration::from_millis(150));
    pause();
    drop(tap);
    pause();
    client.remove_nic(&spec.id).unwrap();
    ip("link set bx-default down");
    let warning = netd.wait_for("another program has changed");
    assert!(warning.contains("bx-default") && !warning.contains("bxv"), "{warning}");
}

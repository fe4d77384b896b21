//! Kept processes over socket pairs, with real programs of the machine that runs the tests.

use std::time::{Duration, Instant};

use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::processes::{Attached, OUTPUT_MAX, PATIENCE, Position, ProcessView};

use super::*;
use crate::children::tests::children;
use crate::exec::tests::Host;

const LIMIT: Duration = Duration::from_secs(30);

struct Guest(Arc<Executor>);

/// A client that reads output.
struct Client {
    host: Host,
    attached: Attached,
    output: Vec<u8>,
}

fn say(host: &mut Host, request: &Request) {
    host.send(&Frame::Process(serde_json::to_vec(request).unwrap()));
}

fn hear(host: &mut Host) -> Result<Reply, Failure> {
    let Frame::Process(json) = host.next() else { panic!("not a reply") };
    match serde_json::from_slice(&json).unwrap() {
        Reply::Failed(failure) => Err(failure),
        reply => Ok(reply),
    }
}

fn sh(script: &str) -> Start {
    let args = ["sh", "-c", script].map(String::from).to_vec();
    Start { command: Command { args, ..Command::default() }, ..Start::default() }
}

fn numbers(last: u32) -> Vec<u8> {
    (1..=last).flat_map(|number| format!("{number}\n").into_bytes()).collect()
}

impl Guest {
    fn new() -> Self {
        Self(Executor::new(children(), Command::default()))
    }

    fn open(&self, request: &Request) -> Host {
        let mut host = Host::of(&self.0);
        say(&mut host, request);
        host
    }

    fn ask(&self, request: &Request) -> Result<Reply, FailureKind> {
        hear(&mut self.open(request)).map_err(|failure| failure.kind)
    }

    fn client(&self, request: &Request) -> Client {
        let mut host = self.open(request);
        let Reply::Attached(attached) = hear(&mut host).unwrap() else { panic!("not attached") };
        Client { host, attached, output: vec![] }
    }

    fn start(&self, start: Start) -> Client {
        self.client(&Request::Start(Box::new(start)))
    }

    fn detach(&self, start: Start) -> Selector {
        Selector::Pid(self.start(Start { detached: true, ..start }).attached.pid)
    }

    fn attach(&self, process: &Selector, from: Position) -> Client {
        self.client(&Request::Attach(process.clone(), from))
    }

    fn refusal(&self, start: Start) -> FailureKind {
        self.ask(&Request::Start(Box::new(start))).unwrap_err()
    }

    fn input(&self, process: &Selector, bytes: &[u8]) -> Result<Reply, FailureKind> {
        let mut host = self.open(&Request::Input(process.clone()));
        host.send(&Frame::Stdin(bytes.to_vec()));
        say(&mut host, &Request::Confirm);
        hear(&mut host).map_err(|failure| failure.kind)
    }

    fn list(&self) -> Vec<ProcessView> {
        let mut host = self.open(&Request::List);
        let next = || if let Reply::Listed(view) = hear(&mut host).unwrap() { Some(*view) } else { None };
        std::iter::from_fn(next).collect()
    }

    fn wait_until(&self, condition: impl Fn(&ProcessView) -> bool) -> ProcessView {
        let begin = Instant::now();
        loop {
            if let Some(view) = self.list().pop().filter(&condition) {
                return view;
            }
            assert!(begin.elapsed() < LIMIT, "{:?}", self.list());
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Client {
    fn process(&self) -> Selector {
        Selector::Pid(self.attached.pid)
    }

    /// Reads and confirms one frame. Returns the exit if it was the last one.
    fn step(&mut self) -> Option<WorkloadExit> {
        match self.host.next() {
            Frame::Stdout(bytes) | Frame::Stderr(bytes) => {
                self.attached.offset += bytes.len() as u64;
                self.output.extend(bytes);
                say(&mut self.host, &Request::Received(self.attached.offset));
                None
            }
            Frame::Exit(exit) => Some(exit),
            other => panic!("{other:?}"),
        }
    }

    fn wait_for(&mut self, text: &str) {
        while !String::from_utf8_lossy(&self.output).contains(text) {
            assert_eq!(self.step(), None, "{:?}", String::from_utf8_lossy(&self.output));
        }
    }

    fn leave(mut self) -> Vec<u8> {
        say(&mut self.host, &Request::Leave(self.attached.offset));
        std::io::copy(&mut self.host.0, &mut std::io::sink()).unwrap();
        self.output
    }

    fn finish(mut self) -> (Vec<u8>, WorkloadExit) {
        loop {
            if let Some(exit) = self.step() {
                return (self.leave(), exit);
            }
        }
    }

    fn text(self) -> String {
        String::from_utf8(self.finish().0).unwrap()
    }
}

#[test]
fn a_start_returns_both_outputs_and_the_exit_on_its_own_stream() {
    let mut client = Guest::new().start(sh("echo $$; echo err >&2; exit 3"));
    let outputs = [client.host.next(), client.host.next()];
    assert!(outputs.contains(&Frame::Stdout(format!("{}\n", client.attached.pid).into_bytes())));
    assert!(outputs.contains(&Frame::Stderr(b"err\n".to_vec())));
    assert_eq!(client.host.next(), Frame::Exit(WorkloadExit::Code(3)));
}

#[test]
fn a_process_outlives_its_connection_and_several_clients_get_its_output() {
    let guest = Guest::new();
    let mut first = guest.start(Start { stdin: true, ..sh("echo one; cat; exit 4") });
    first.wait_for("one\n");
    let process = first.process();
    first.leave();
    let clients =
        [Position::Offset(0), Position::Offset(2), Position::Unread].map(|from| guest.attach(&process, from));
    assert_eq!(guest.input(&process, b"two\n"), Ok(Reply::Done));
    assert_eq!(guest.input(&process, b""), Ok(Reply::Done));
    assert_eq!(clients.map(Client::text), ["one\ntwo\n", "e\ntwo\n", "two\n"]);
    let late = guest.attach(&process, Position::Offset(0)).finish();
    assert_eq!(late, (b"one\ntwo\n".to_vec(), WorkloadExit::Code(4)));
    assert_eq!(guest.ask(&Request::Attach(process, Position::Offset(9))), Err(FailureKind::Invalid));
}

#[test]
fn a_slow_reader_blocks_the_process_and_loses_nothing_with_its_connection() {
    let guest = Guest::new();
    let mut client = guest.start(sh("seq 300000"));
    client.wait_for("\n9\n");
    guest.wait_until(|view| view.output_bytes > OUTPUT_MAX as u64 / 2);
    let Client { host, attached, output } = client;
    drop(host);
    std::thread::sleep(Duration::from_millis(300));
    let view = guest.wait_until(|_| true);
    assert!(view.exit.is_none() && view.output_bytes <= attached.offset + OUTPUT_MAX as u64, "{view:?}");

    let process = Selector::Pid(attached.pid);
    let other = Position::Resume(Attached { started_ms: 1, ..attached });
    assert_eq!(guest.ask(&Request::Attach(process.clone(), other)), Err(FailureKind::NotFound));
    let begin = Instant::now();
    let (rest, _) = guest.attach(&process, Position::Resume(attached)).finish();
    assert!([output, rest].concat() == numbers(300_000));
    assert!(begin.elapsed() < PATIENCE / 2, "the old reader still blocks the process");
}

#[test]
fn a_client_that_has_lost_its_offset_continues_with_the_unread_output() {
    let guest = Guest::new();
    let mut client = guest.start(sh("seq 300000"));
    client.wait_for("\n9\n");
    let process = client.process();
    client.host.0.shutdown(std::net::Shutdown::Write).unwrap();
    std::io::copy(&mut client.host.0, &mut std::io::sink()).unwrap();
    let begin = Instant::now();
    let (rest, _) = guest.attach(&process, Position::Unread).finish();
    assert!([client.output, rest].concat() == numbers(300_000));
    assert!(begin.elapsed() < PATIENCE / 2, "the old reader still blocks the process");
}

#[test]
fn without_a_reader_the_process_continues_and_only_its_newest_output_stays() {
    let guest = Guest::new();
    let process = guest.detach(sh("seq 300000"));
    guest.wait_until(|view| view.exit.is_some());
    let (output, _) = guest.attach(&process, Position::Offset(0)).finish();
    assert!(output.len() == OUTPUT_MAX && numbers(300_000).ends_with(&output));
}

#[test]
fn signals_and_the_time_limit_reach_a_process_that_is_blocked_by_its_reader() {
    let guest = Guest::new();
    let client = guest.start(sh("yes"));
    guest.wait_until(|view| view.output_bytes > OUTPUT_MAX as u64 / 2);
    assert_eq!(guest.ask(&Request::Signal(client.process(), 0)), Err(FailureKind::Invalid));
    assert_eq!(guest.ask(&Request::Signal(client.process(), 15)), Ok(Reply::Done));
    assert_eq!(guest.wait_until(|view| view.exit.is_some()).exit, Some(WorkloadExit::Signal(15)));
    assert_eq!(guest.ask(&Request::Signal(client.process(), 15)), Err(FailureKind::NotFound));

    let _unread = guest.start(Start { time_limit_ms: Some(200), ..sh("yes") });
    assert_eq!(guest.wait_until(|view| view.exit.is_some()).exit, Some(WorkloadExit::Signal(9)));
}

#[test]
fn only_kept_processes_can_be_signalled() {
    let own = Selector::Pid(std::process::id());
    assert_eq!(Guest::new().ask(&Request::Signal(own, 18)), Err(FailureKind::NotFound));
}

#[test]
fn a_terminal_takes_input_and_a_new_size() {
    let guest = Guest::new();
    let mut client = guest.start(Start { terminal: Some((100, 31)), ..sh("stty size; cat; stty size") });
    client.wait_for("31 100");
    assert_eq!(guest.ask(&Request::Resize(client.process(), (77, 22))), Ok(Reply::Done));
    assert_eq!(guest.input(&client.process(), b""), Ok(Reply::Done));
    assert_eq!(client.text(), "31 100\r\n22 77\r\n");
}

#[test]
fn a_tag_names_one_running_process_and_what_it_lacks_is_refused() {
    let guest = Guest::new();
    let tagged = |script| Start { tag: Some("web".into()), ..sh(script) };
    let (client, web) = (guest.start(tagged("sleep 60")), Selector::Tag("web".into()));
    assert_eq!(guest.refusal(tagged("true")), FailureKind::Conflict);
    assert_eq!(guest.input(&web, b"x"), Err(FailureKind::Conflict));
    assert_eq!(guest.ask(&Request::Resize(web.clone(), (1, 1))), Err(FailureKind::Conflict));
    assert_eq!(guest.ask(&Request::Signal(web.clone(), 9)), Ok(Reply::Done));
    assert_eq!(client.finish().1, WorkloadExit::Signal(9));
    guest.detach(tagged("echo second"));
    assert_eq!(guest.attach(&web, Position::Offset(0)).text(), "second\n");
}

#[test]
fn short_commands_do_not_displace_an_unread_result() {
    let guest = Guest::new();
    let background = guest.detach(sh("exit 7"));
    guest.wait_until(|view| view.exit.is_some());
    for _ in 0..ENDED_MAX + 5 {
        guest.start(sh("true")).finish();
    }
    assert_eq!(guest.list().len(), ENDED_MAX + 1);
    assert_eq!(guest.attach(&background, Position::Unread).finish().1, WorkloadExit::Code(7));
}

#[test]
fn a_child_in_the_background_neither_delays_the_exit_nor_dies_of_its_output() {
    let folder = tempfile::tempdir().unwrap();
    let (go, done) = (folder.path().join("go"), folder.path().join("done"));
    let (go_name, done_name) = (go.display(), done.display());
    let script = format!("(until test -e {go_name}; do sleep 0.1; done; seq 99999 && touch {done_name}) &");
    assert_eq!(Guest::new().start(sh(&script)).finish(), (vec![], WorkloadExit::Code(0)));
    std::fs::write(&go, "").unwrap();
    let begin = Instant::now();
    while !done.exists() {
        assert!(begin.elapsed() < LIMIT);
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_login_begins_at_home_and_a_missing_program_has_a_fallback() {
    let guest = Guest::new();
    let login = |user: &str, cwd: &str| {
        let mut start = Start { login: true, fallback: Some("sh".into()), ..sh("echo $USER $PWD") };
        start.command.args[0] = "/no/bash".into();
        (start.command.user, start.command.cwd) = (user.into(), cwd.into());
        start
    };
    assert_eq!(guest.start(login("", "/etc")).text(), "root /etc\n");
    if nix::unistd::geteuid().is_root() {
        assert_eq!(guest.start(login("", "")).text(), "root /root\n");
        assert_eq!(guest.start(login("", "~/..")).text(), "root /\n");
    }
    assert_eq!(guest.refusal(login("no-such-user", "")), FailureKind::NoUser);
    assert_eq!(guest.refusal(login("", "no-such-folder")), FailureKind::Invalid);
    assert_eq!(guest.refusal(Start { fallback: None, ..login("", "/") }), FailureKind::NotStarted(127));
}

#[test]
fn a_list_hides_the_variables_of_the_workload_and_shortens_ended_commands() {
    let env = [("KEY".to_owned(), "value".to_owned())].into();
    let guest = Guest(Executor::new(children(), Command { env, ..Command::default() }));
    let start = Start { stdin: true, ..sh(&format!("echo $KEY; cat # {}", "x".repeat(9999))) };
    let client = guest.start(start.clone());
    assert_eq!(guest.list()[0].command, start.command);
    assert_eq!(guest.input(&client.process(), b""), Ok(Reply::Done));
    assert_eq!(client.text(), "value\n");
    assert_eq!(guest.list()[0].command.args[2], start.command.args[2].get(..256).unwrap());
}

#[test]
fn an_unknown_option_is_refused() {
    let mut host = Host::of(&Guest::new().0);
    host.send(&Frame::Process(br#"{"start":{"command":{"args":["true"]},"later":true}}"#.to_vec()));
    assert!(hear(&mut host).unwrap_err().message.contains("needs a restart"));
}

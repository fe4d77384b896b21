//! A workload of the machine that runs the tests, with clients over socket pairs.

use std::io::{ErrorKind, Read};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::mpsc;
use std::thread::JoinHandle;

use blixard_vmm_api::guest::frame::{FROM_NOW, HEADER, decode_header};
use blixard_vmm_api::mask::Pieces;
use blixard_vmm_api::process::{ProcessSettings, Terminal};

use super::*;
use crate::children::tests::children;
use crate::exec::Executor;
use crate::exec::tests::Host;

/// Much longer than a test takes.
const LONG: Duration = Duration::from_secs(60);

struct Running {
    executor: Arc<Executor>,
    /// Ends when the readers have everything.
    finished: JoinHandle<()>,
}

fn start(
    mode: StreamMode,
    patience: Duration,
    script: &str,
    connect: impl Fn() -> io::Result<OwnedFd> + Send + 'static,
) -> Running {
    let (ours, theirs) = ends::open(&ProcessSettings::default(), mode, None).unwrap();
    run((Streams::open(mode, patience, None, ours, connect).unwrap(), theirs), script)
}

fn run((streams, theirs): (Arc<Streams>, Theirs), script: &str) -> Running {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]).stdin(theirs.stdin).stdout(theirs.stdout).stderr(theirs.stderr);
    let (tell, ended) = mpsc::channel();
    children().spawn(&mut command, Box::new(move |exit| tell.send(exit).unwrap())).unwrap();
    let executor = Executor::new(children(), blixard_vmm_api::guest::Command::default());
    executor.connect(Arc::clone(&streams));
    let finished = std::thread::spawn(move || streams.finish(ended.recv().unwrap(), || false));
    Running { executor, finished }
}

fn no_host() -> io::Result<OwnedFd> {
    Err(ErrorKind::ConnectionRefused.into())
}

fn attach(executor: &Arc<Executor>, from: usize, stdin: bool) -> Host {
    let mut host = Host::of(executor);
    host.send(&Frame::Attach { from: from as u64, stdin });
    host
}

/// The host's record: the bytes of all frames until the end of the stream.
fn recorded(mut stream: UnixStream) -> Vec<u8> {
    let (mut all, mut header) = (vec![], [0; HEADER]);
    while stream.read_exact(&mut header).is_ok() {
        let mut payload = vec![0; decode_header(header).unwrap().1];
        stream.read_exact(&mut payload).unwrap();
        all.extend(payload);
    }
    all
}

/// More than is kept.
const LINES: &str = "seq 250000";

fn lines() -> Vec<u8> {
    (1..=250_000).flat_map(|n| format!("{n}\n").into_bytes()).collect()
}

#[test]
fn all_output_is_recorded_and_sent_to_the_client_before_the_exit_code() {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let theirs = Mutex::new(Some(theirs));
    let connect = move || theirs.lock().unwrap().take().map(Into::into).ok_or(ErrorKind::NotFound.into());
    let script = format!("{LINES}; printf 'wrong\\0\\r\\n' >&2; exit 3");
    let running = start(StreamMode::Followed, LONG, &script, connect);
    let record = std::thread::spawn(move || recorded(ours));
    let outcome = attach(&running.executor, 0, false).finish();
    assert!(outcome.stdout == lines(), "{} bytes", outcome.stdout.len());
    assert_eq!(
        (outcome.stderr.as_slice(), outcome.last),
        (b"wrong\0\r\n".as_slice(), Frame::Exit(WorkloadExit::Code(3)))
    );
    assert!(record.join().unwrap() == [lines(), outcome.stderr].concat());
    running.finished.join().unwrap();
}

/// Opens streams with the secret `hunter2`. Each connection to the host is the next one that the test sends.
fn open_with_secret(mode: StreamMode) -> ((Arc<Streams>, Theirs), mpsc::Sender<UnixStream>) {
    let pieces = Arc::new(Pieces::of([b"hunter2".as_slice()]));
    let index: SecretIndex = Arc::new(move || Arc::clone(&pieces));
    let (offer, connections) = mpsc::channel::<UnixStream>();
    let connect = move || connections.recv().map(OwnedFd::from).map_err(io::Error::other);
    let (ours, theirs) = ends::open(&ProcessSettings::default(), mode, None).unwrap();
    ((Streams::open(mode, LONG, Some(index), ours, connect).unwrap(), theirs), offer)
}

fn accept(offer: &mpsc::Sender<UnixStream>) -> UnixStream {
    let (ours, theirs) = UnixStream::pair().unwrap();
    offer.send(theirs).unwrap();
    ours
}

/// The bytes of the next frame that the host records.
fn next_recorded(stream: &mut UnixStream) -> Vec<u8> {
    let mut header = [0; HEADER];
    stream.read_exact(&mut header).unwrap();
    let mut payload = vec![0; decode_header(header).unwrap().1];
    stream.read_exact(&mut payload).unwrap();
    payload
}

#[test]
fn the_host_records_masked_output_and_the_client_gets_the_value() {
    let (opened, offer) = open_with_secret(StreamMode::Followed);
    let host = accept(&offer);
    let running = run(opened, &format!("echo hunter2; {LINES}; printf 'hunter2 hunt'"));
    let record = std::thread::spawn(move || recorded(host));
    let outcome = attach(&running.executor, 0, false).finish();
    assert!(outcome.stdout == [b"hunter2\n".to_vec(), lines(), b"hunter2 hunt".to_vec()].concat());
    assert!(record.join().unwrap() == [b"***\n".to_vec(), lines(), b"*** hunt".to_vec()].concat());
    running.finished.join().unwrap();
}

#[test]
fn a_value_is_masked_across_other_output_and_a_broken_connection() {
    let ((streams, mut theirs), offer) = open_with_secret(StreamMode::Recorded);
    let mut first = accept(&offer);
    theirs.stdout.write_all(b"<hun").unwrap();
    assert_eq!(next_recorded(&mut first), b"<");
    theirs.stderr.write_all(b"warning\n").unwrap();
    assert_eq!(next_recorded(&mut first), b"warning\n");
    // A process that another test starts may have a copy of the descriptor, so closing it is not enough.
    first.shutdown(std::net::Shutdown::Both).unwrap();
    theirs.stdout.write_all(b"ter2>").unwrap();
    let second = accept(&offer);
    let record = std::thread::spawn(move || recorded(second));
    streams.finish(WorkloadExit::Code(0), || false);
    assert_eq!(record.join().unwrap(), b"***>");
}

#[test]
fn a_disconnected_client_continues_where_it_was() {
    let running = start(StreamMode::Followed, LONG, LINES, no_host);
    let (mut seen, mut first) = (vec![], attach(&running.executor, 0, false));
    while seen.len() < 300_000 {
        let Frame::Stdout(bytes) = first.next() else { panic!("the output ends early") };
        seen.extend(bytes);
    }
    drop(first);
    let rest = attach(&running.executor, seen.len(), false).finish();
    assert!([seen, rest.stdout].concat() == lines());
}

#[test]
fn input_and_its_end_reach_the_workload() {
    let running = start(StreamMode::Connected, LONG, "cat; echo end >&2", no_host);
    let mut host = attach(&running.executor, 0, true);
    host.send(&Frame::Stdin(b"typed\0".to_vec()));
    host.send(&Frame::Stdin(vec![]));
    let outcome = host.finish();
    assert_eq!((outcome.stdout, outcome.stderr), (b"typed\0".to_vec(), b"end\n".to_vec()));
}

#[test]
fn a_workload_without_input_and_readers_does_not_hang() {
    let running = start(StreamMode::Followed, Duration::from_millis(10), &format!("cat; {LINES}"), no_host);
    running.finished.join().unwrap();
    let refused = attach(&running.executor, 0, false).finish().last;
    assert!(matches!(refused, Frame::Refused(_)), "its beginning is gone: {refused:?}");
}

fn start_with(settings: &ProcessSettings, mode: StreamMode, script: &str) -> Running {
    let (ours, theirs) = ends::open(settings, mode, None).unwrap();
    run((Streams::open(mode, LONG, None, ours, no_host).unwrap(), theirs), script)
}

/// Returns when the client has joined.
fn join(running: &Running, stdin: bool) -> Host {
    let mut host = Host::of(&running.executor);
    host.send(&Frame::Attach { from: FROM_NOW, stdin });
    assert_eq!(host.next(), Frame::Stdout(vec![]));
    host
}

#[test]
fn clients_join_for_new_output_and_share_an_open_input_until_one_ends_it() {
    let settings = ProcessSettings { stdin_open: true, ..ProcessSettings::default() };
    let running = start_with(&settings, StreamMode::Recorded, "cat");
    let (mut reader, mut first) = (join(&running, false), join(&running, true));
    first.send(&Frame::Stdin(b"one ".to_vec()));
    first.wait_for("one ");
    drop(first);
    let mut second = join(&running, true);
    second.send(&Frame::Stdin(b"two".to_vec()));
    second.send(&Frame::Stdin(vec![]));
    assert_eq!(second.finish().stdout, b"two");
    assert_eq!(reader.finish().stdout, b"one two");
    running.finished.join().unwrap();
}

#[test]
fn a_terminal_has_its_size_takes_a_new_one_and_loses_no_output_at_the_end() {
    let terminal = Some(Terminal { columns: 100, rows: 31 });
    let settings = ProcessSettings { terminal, ..ProcessSettings::default() };
    let running = start_with(&settings, StreamMode::Connected, "stty size; read x; stty size >&2; seq 9999");
    let mut host = attach(&running.executor, 0, true);
    host.wait_for("31 100\r\n");
    let mut resize = Host::of(&running.executor);
    resize.send(&Frame::Resize(77, 22));
    assert_eq!(resize.finish().last, Frame::Exit(WorkloadExit::Code(0)));
    host.send(&Frame::Stdin(b"go\r".to_vec()));
    let numbers: String = (1..=9999).map(|number| number.to_string() + "\r\n").collect();
    assert!(host.finish().stdout == format!("go\r\n22 77\r\n{numbers}").as_bytes());
}

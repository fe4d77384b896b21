//! Signals for `exec`.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{code_out_err, read_request};

/// Whether the process has a handler for this signal.
fn handles(pid: u32, signal: Signal) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    u64::from_str_radix(mask.trim(), 16).unwrap() & (1_u64 << (signal as i32 - 1)) != 0
}

#[test]
fn a_second_signal_ends_exec_when_the_command_ignores_the_first() {
    use blixard_vmm_api::guest::frame::Frame;
    let folder = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(folder.path().join("node.sock")).unwrap();
    let guest = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        read_request(&mut stream);
        let switch =
            "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: blixard-stream\r\n\r\n";
        stream.write_all(switch.as_bytes()).unwrap();
        stream.write_all(&Frame::Stdout(b"begun\n".to_vec()).encode(|_| None).unwrap()).unwrap();
        let mut received = vec![];
        stream.read_to_end(&mut received).unwrap();
        received
    });
    let mut child = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .env("BLIXARD_HOST", folder.path().join("node.sock"))
        .args(["exec", "web", "sleep", "1000"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap());
    out.read_line(&mut String::new()).unwrap();
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
    // `timeout` sends two signals at once, which count as one.
    kill(pid, Signal::SIGTERM).unwrap();
    kill(pid, Signal::SIGTERM).unwrap();
    // The client counts from the moment at which it handles a signal, which is late on a busy machine.
    std::thread::sleep(Duration::from_secs(2));
    assert!(child.try_wait().unwrap().is_none(), "the command has time to end");
    kill(pid, Signal::SIGTERM).unwrap();
    let (code, _, err) = code_out_err(&child.wait_with_output().unwrap());
    assert_eq!(code, 143, "{err}");
    assert!(err.contains("SIGTERM") && err.contains("still runs in the VM"), "{err}");
    let passed_on = Frame::Signal(15).encode(|_| None).unwrap();
    assert!(guest.join().unwrap().ends_with(&passed_on), "the command gets the signal");
}

#[test]
fn a_signal_that_ends_exec_leaves_a_usable_terminal() {
    use nix::sys::termios::{LocalFlags, tcgetattr};
    for kind in [Signal::SIGTERM, Signal::SIGHUP] {
        let folder = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(folder.path().join("node.sock")).unwrap();
        let guest = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            read_request(&mut stream);
            let switch =
                "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: blixard-stream\r\n\r\n";
            stream.write_all(switch.as_bytes()).unwrap();
            // The connection ends with the client.
            let _ = stream.read_to_end(&mut vec![]);
        });
        let pty = nix::pty::openpty(None, None).unwrap();
        let terminal = || Stdio::from(pty.slave.try_clone().unwrap());
        let mut child = Command::new(env!("CARGO_BIN_EXE_blixard"))
            .env("BLIXARD_HOST", folder.path().join("node.sock"))
            .args(["exec", "-it", "web", "sh"])
            .stdin(terminal())
            .stdout(terminal())
            .spawn()
            .unwrap();
        let echoes = || tcgetattr(&pty.slave).unwrap().local_flags.contains(LocalFlags::ECHO);
        // The client installs its handlers after it has entered raw mode, and that of SIGQUIT last.
        while echoes() || !handles(child.id(), Signal::SIGQUIT) {
            assert!(child.try_wait().unwrap().is_none(), "it waits for the guest");
            std::thread::sleep(Duration::from_millis(5));
        }
        kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), kind).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(128 + kind as i32));
        assert!(echoes(), "{kind}");
        guest.join().unwrap();
    }
}

//! Holds the requests of a command, so that a scenario can act between two of its steps.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Stdio;
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::Duration;

use blixard_lab::{Answer, Host};

use crate::emulator::has_hung_a_guest;

/// After this time without a verb, a guest may hang.
const SILENCE: Duration = Duration::from_secs(120);

/// A request such as `POST /v1/projects/default/vms/web:resume`, which the node has not seen yet.
pub struct Held {
    pub vm: String,
    pub verb: String,
    /// The process that has sent it.
    pub pid: u32,
}

enum Event {
    /// The request goes on when its sender is dropped.
    Request(String, String, Sender<()>),
    End(Answer),
}

/// Runs `blixard ARGS`, and calls `before` for each of its verbs on a VM. It keeps our standard error.
pub fn run(host: Host, args: &[&str], mut before: impl FnMut(Held)) -> Answer {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("node.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let mut command = host.command(args);
    command.env("BLIXARD_HOST", format!("unix://{}", socket.display()));
    let child = command.stdout(Stdio::piped()).spawn().unwrap();

    let (pid, (events, received)) = (child.id(), mpsc::channel());
    let end = events.clone();
    thread::spawn(move || end.send(Event::End(child.wait_with_output().unwrap().into())).is_ok());
    thread::spawn(move || listener.incoming().flatten().for_each(|client| relay(client, host, &events)));
    loop {
        match received.recv_timeout(SILENCE) {
            Ok(Event::Request(vm, verb, _hold)) => before(Held { vm, verb, pid }),
            Ok(Event::End(answer)) => return answer,
            // The command would remove such a guest, and the scenario would not be repeated.
            Err(_) => assert!(!has_hung_a_guest(), "the emulator has hung a guest"),
        }
    }
}

fn relay(client: UnixStream, host: Host, events: &Sender<Event>) {
    let (node, events) = (UnixStream::connect(host.socket()).unwrap(), events.clone());
    let (from, to) = (node.try_clone().unwrap(), client.try_clone().unwrap());
    thread::spawn(move || {
        _ = io::copy(&mut &from, &mut &to);
        _ = to.shutdown(Shutdown::Write);
    });
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        // The client writes the head of a request at once, after the response to the request before.
        while let Ok(count @ 1..) = (&client).read(&mut buffer) {
            if let Some((vm, verb)) = verb_on_vm(&buffer[..count]) {
                let (hold, released) = mpsc::channel();
                _ = events.send(Event::Request(vm, verb, hold));
                _ = released.recv();
            }
            if (&node).write_all(&buffer[..count]).is_err() {
                break;
            }
        }
        _ = node.shutdown(Shutdown::Write);
    });
}

fn verb_on_vm(request: &[u8]) -> Option<(String, String)> {
    let target = request.strip_prefix(b"POST ")?.split(|byte| b" ?".contains(byte)).next()?;
    let (vm, verb) = str::from_utf8(target).ok()?.split_once("/vms/")?.1.split_once(':')?;
    Some((vm.into(), verb.into()))
}

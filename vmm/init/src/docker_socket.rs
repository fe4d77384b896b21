//! Docker's socket in the guest. The node always has one exec stream waiting, and the next client gets it.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::frame::Frame;
use libc::{POLLHUP, POLLIN, POLLOUT, POLLRDHUP};

use crate::exec::wire::{CHUNK, Wire, WireError};
use crate::link::is_transient;
use crate::sys;

/// How long a client waits for the node, which may be restarting. In a fork none ever comes.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long the node may take to close a stream, and the pause after a client could not be accepted.
const PAUSE: Duration = Duration::from_secs(1);
/// Stack of a client's thread, which keeps its buffers on the heap.
const STACK_BYTES: usize = 128 << 10;

/// The stream that waits for a client.
static WAITING: Mutex<Option<Wire>> = Mutex::new(None);
static OFFERED: Condvar = Condvar::new();

/// Keeps a stream for the next client, in place of one that a former node has left.
pub fn offer(wire: Wire) {
    *ignore_poison(WAITING.lock()) = Some(wire);
    OFFERED.notify_one();
}

/// Serves the clients of a socket from now on.
///
/// # Errors
/// No thread can be started.
pub fn serve(listener: UnixListener) -> io::Result<()> {
    spawn(move || {
        for client in listener.incoming() {
            if client.and_then(|client| spawn(move || connect(&client))).is_err() {
                std::thread::sleep(PAUSE);
            }
        }
    })
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().name("docker".into()).stack_size(STACK_BYTES).spawn(work).map(drop)
}

fn connect(client: &UnixStream) {
    // A move, a suspension or the end of the node closes the stream that waited.
    let is_closed = |wire: &Wire| {
        sys::poll(&[(wire.descriptor(), POLLRDHUP)], Some(Duration::ZERO)).iter().any(|events| *events != 0)
    };
    let waiting = ignore_poison(WAITING.lock());
    let waited = OFFERED.wait_timeout_while(waiting, PATIENCE, |wire| wire.as_ref().is_none_or(is_closed));
    let Some(mut wire) = ignore_poison(waited).0.take() else { return };
    wire.send(&Frame::Accept);
    if relay(client, &mut wire).is_ok() {
        wire.finish(PAUSE);
    }
}

/// Passes bytes until one side is gone. Each direction can end before that.
fn relay(mut client: &UnixStream, wire: &mut Wire) -> Result<(), WireError> {
    client.set_nonblocking(true)?;
    let (mut buffer, mut response, mut is_sending) = (vec![0; CHUNK], Vec::new(), true);
    loop {
        while response.is_empty() {
            match wire.next()? {
                Some(Frame::Stdin(bytes)) if bytes.is_empty() => client.shutdown(Shutdown::Write)?,
                Some(Frame::Stdin(bytes)) => response = bytes,
                _ => break,
            }
        }
        let when = |condition: bool, events: i16| if condition { events } else { 0 };
        let reads = is_sending && wire.wants_output();
        let of_client =
            when(reads, POLLIN) | when(!response.is_empty(), POLLOUT) | when(!is_sending, POLLHUP);
        let of_wire = when(response.is_empty(), POLLIN) | when(wire.has_output(), POLLOUT);
        // poll reports a closed descriptor even if nothing is asked about it.
        let both = [(client.as_fd(), of_client), (wire.descriptor(), of_wire)];
        let events = sys::poll(&Vec::from_iter(both.into_iter().filter(|(_, events)| *events != 0)), None);
        if !is_sending && events.first().is_some_and(|of_client| of_client & POLLHUP != 0) {
            return wire.drain();
        }
        if reads && let Some(length) = at_once(client.read(&mut buffer))? {
            is_sending = length > 0;
            wire.send(&Frame::Stdout(buffer.get(..length).unwrap_or_default().to_vec()));
        }
        wire.flush()?;
        if response.is_empty() {
            wire.fill()?;
        } else if let Some(length) = at_once(client.write(&response))? {
            response.drain(..length);
        }
    }
}

fn at_once(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if is_transient(&error) => Ok(None),
        result => result.map(Some),
    }
}

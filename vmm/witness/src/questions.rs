//! Carries a question from the command `ask` to the process that runs, over an abstract Unix socket.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::Instant;

use serde::Serialize;

use crate::tally::{PATIENCE, PAUSE, spawn};

/// Most bytes of a question.
const QUESTION_MAX: u64 = 16;

fn address(name: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("blixard-witness {name}"))
}

pub fn listen(name: &str) -> io::Result<UnixListener> {
    UnixListener::bind_addr(&address(name)?)
}

/// Starts a thread that answers one question at a time, in JSON.
pub fn answer<T: Serialize>(
    listener: UnixListener,
    mut reply: impl FnMut(&str) -> io::Result<T> + Send + 'static,
) -> io::Result<()> {
    let mut serve = move |mut client: &UnixStream| {
        let question = io::read_to_string(client.take(QUESTION_MAX))?;
        client.write_all(&serde_json::to_vec(&reply(&question)?)?)
    };
    // The client notices that it has got no answer.
    spawn("answers", move || listener.incoming().flatten().for_each(|client| drop(serve(&client))))
}

/// The process may not listen yet, because init reports the guest as ready when it has started it.
pub fn ask(name: &str, question: &str) -> io::Result<String> {
    let (address, begin) = (address(name)?, Instant::now());
    let mut stream = loop {
        match UnixStream::connect_addr(&address) {
            Err(_) if begin.elapsed() < PATIENCE => std::thread::sleep(PAUSE.1),
            result => break result?,
        }
    };
    stream.write_all(question.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    let answer = io::read_to_string(stream)?;
    if answer.is_empty() { Err(io::Error::other("the witness gives no answer")) } else { Ok(answer) }
}

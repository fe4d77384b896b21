//! The clients of the workload, each on an exec stream: they get output and then the exit, and may provide
//! standard input. One client follows all output, and can continue where it was cut off. Any number can join
//! for the output from then on.

use std::fs::File;
use std::io::{self, ErrorKind, PipeReader, Read};
use std::os::fd::AsFd;

use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::{FROM_NOW, Frame};
use libc::{POLLERR, POLLHUP, POLLIN, POLLOUT, POLLRDHUP};

use super::{CHUNK, Presence, Reader, Seat, State, Streams, frame};
use crate::exec::input::Input;
use crate::exec::wire::{Wire, WireError};
use crate::link::set_nonblocking;
use crate::sys;

/// A client that is cut off may lack this many of the bytes that were sent to it.
const IN_TRANSIT: u64 = 512 << 10;

/// A client that was accepted.
struct Client {
    number: u64,
    /// Readable when there is something new. Closed when another client has replaced this one.
    woken: PipeReader,
    stdin: Option<File>,
}

/// What a client gets next.
enum Next {
    Output(Frame),
    Ended(WorkloadExit),
    Nothing,
}

impl Streams {
    /// Serves a client that already has `from` bytes of output, until the workload has ended or the
    /// connection breaks. `stdin`: it provides standard input.
    ///
    /// # Errors
    /// The connection broke.
    pub fn follow(&self, wire: &mut Wire, from: u64, stdin: bool) -> Result<(), WireError> {
        let client = match self.accept(from, stdin)? {
            Ok(client) => client,
            Err(reason) => {
                wire.send(&Frame::Refused(reason.into()));
                return wire.drain();
            }
        };
        let number = client.number;
        if from == FROM_NOW {
            // The client learns that it misses nothing from here on.
            wire.send(&Frame::Stdout(vec![]));
        }
        let result = self.serve(client, wire).and_then(|exit| {
            wire.send(&Frame::Exit(exit));
            wire.drain()
        });
        let mut state = self.lock();
        if let Some(Seat { reader, .. }) = state.clients.remove(&number)
            && result.is_err()
            && state.follower == number
        {
            let at = reader.at.saturating_sub(IN_TRANSIT).max(state.history.begin());
            state.clients.insert(number, Seat::expected(at, self.patience));
        }
        drop(state);
        self.changed.notify_all();
        result
    }

    /// The inner error is the reason why the client is refused.
    fn accept(&self, from: u64, stdin: bool) -> io::Result<Result<Client, &'static str>> {
        let (woken, wake) = io::pipe()?;
        set_nonblocking(&woken)?;
        set_nonblocking(&wake)?;
        let mut state = self.lock();
        let at = if from == FROM_NOW { state.history.end() } else { from };
        if at < state.history.begin() {
            return Ok(Err("the VM no longer has the beginning of this output"));
        }
        if at > state.history.end() {
            return Ok(Err("the workload has not written that much output"));
        }
        let stdin = match stdin {
            true if self.has_one_writer => state.stdin.take(),
            true => state.stdin.as_ref().map(File::try_clone).transpose()?,
            false => None,
        };
        state.newest += 1;
        let number = state.newest;
        if from != FROM_NOW {
            let replaced = std::mem::replace(&mut state.follower, number);
            state.clients.remove(&replaced);
        }
        let reader = Reader { at, presence: Presence::Here };
        state.clients.insert(number, Seat { reader, wake: Some(wake), waits: false });
        Ok(Ok(Client { number, woken, stdin }))
    }

    fn serve(&self, client: Client, wire: &mut Wire) -> Result<WorkloadExit, WireError> {
        let Client { number, mut woken, stdin } = client;
        let mut input = Input::new(stdin, self.terminal.is_some());
        loop {
            input.pass_on(|input| self.take_frame(wire, input))?;
            let mut has_all = false;
            while wire.wants_output() && !has_all {
                match self.next(number)? {
                    Next::Output(frame) => wire.send(&frame),
                    Next::Ended(exit) => return Ok(exit),
                    Next::Nothing => has_all = true,
                }
            }
            wire.flush()?;
            let more_in = if wire.wants_input() && !input.is_full() { POLLIN } else { 0 };
            let more_out = if wire.has_output() || !has_all { POLLOUT } else { 0 };
            let mut watched =
                vec![(wire.descriptor(), POLLRDHUP | more_in | more_out), (woken.as_fd(), POLLIN)];
            watched.extend(input.watched());
            let found = sys::poll(&watched, None);
            let events = |index: usize| found.get(index).copied().unwrap_or(0);
            let gone = events(0) & (POLLHUP | POLLERR | POLLRDHUP) != 0;
            let is_closed = events(2) & (POLLERR | POLLHUP) != 0;
            if (gone || events(0) & POLLIN != 0) && wire.wants_input() {
                wire.fill()?;
            } else if gone {
                return Err(io::Error::from(ErrorKind::BrokenPipe).into());
            }
            if events(1) & POLLHUP != 0 {
                return Err(io::Error::from(ErrorKind::ConnectionAborted).into());
            }
            if events(1) != 0 {
                let _empty = woken.read(&mut [0; 64]);
            }
            if is_closed {
                input.close();
            }
        }
    }

    fn next(&self, number: u64) -> io::Result<Next> {
        let mut state = self.lock();
        let exit = state.exit.filter(|_| state.complete);
        let State { clients, history, .. } = &mut *state;
        let seat = clients.get_mut(&number).ok_or(ErrorKind::ConnectionAborted)?;
        if let Some((stream, bytes)) = history.read(seat.reader.at, CHUNK) {
            seat.reader.at += u64::try_from(bytes.len()).unwrap_or(0);
            drop(state);
            self.changed.notify_all();
            return Ok(Next::Output(frame(stream, bytes)));
        }
        seat.waits = true;
        Ok(exit.map_or(Next::Nothing, Next::Ended))
    }

    /// Takes one frame, if there is one.
    fn take_frame(&self, wire: &mut Wire, input: &mut Input) -> Result<bool, WireError> {
        match wire.next()? {
            None => return Ok(false),
            // As on a console, the end of a client's input is not typed.
            Some(Frame::Stdin(bytes)) if bytes.is_empty() && self.terminal.is_some() => {}
            Some(Frame::Stdin(bytes)) => {
                input.add(bytes);
                if input.ends() {
                    self.lock().stdin = None;
                }
            }
            Some(Frame::Resize(columns, rows)) => self.resize(columns, rows),
            // The host signals the workload over a stream of its own.
            Some(Frame::Signal(_)) => {}
            Some(_) => return Err(io::Error::from(ErrorKind::InvalidData).into()),
        }
        Ok(true)
    }
}

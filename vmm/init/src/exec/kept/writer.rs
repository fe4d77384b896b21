//! Writes the input of one client to a kept process.

use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::guest::processes::{FailureKind, Reply, Request};
use libc::{POLLIN, POLLOUT, POLLRDHUP};

use super::process::Process;
use super::{Stop, parse, reply};
use crate::exec::input::TYPED_END;
use crate::exec::wire::{Wire, WireError};
use crate::link::is_transient;
use crate::sys;

/// How often a write that waits checks whether the process has ended, or another client has closed the input.
const TICK: Duration = Duration::from_millis(200);

/// Serves a client until it closes the connection. The input of the process stays open then.
pub(super) fn serve(process: &Process, wire: &mut Wire) -> Result<(), Stop> {
    loop {
        match wire.next().map_err(WireError::from)? {
            Some(Frame::Stdin(bytes)) if !bytes.is_empty() => write(process, &bytes, wire)?,
            Some(Frame::Stdin(_)) if process.request.terminal.is_some() => {
                write(process, &[TYPED_END], wire)?
            }
            Some(Frame::Stdin(_)) => process.close_input(),
            Some(Frame::Process(json)) if parse(&json)? == Request::Confirm => {
                reply(wire, &Reply::Done);
                wire.drain()?;
            }
            Some(_) => return Err(WireError::from(io::Error::from(ErrorKind::InvalidData)).into()),
            None => {
                sys::poll(&[(wire.descriptor(), POLLIN)], None);
                wire.fill().map_err(WireError::from)?;
            }
        }
    }
}

fn write(process: &Process, mut bytes: &[u8], wire: &Wire) -> Result<(), Stop> {
    let closed = || process.failure(FailureKind::Conflict, "takes no input: it has none, or it was closed");
    while !bytes.is_empty() {
        process.check_running()?;
        let input = process.input().ok_or_else(closed)?;
        match (&*input).write(bytes) {
            Ok(length) => bytes = bytes.get(length..).unwrap_or_default(),
            Err(error) if is_transient(&error) => {
                let found =
                    sys::poll(&[(wire.descriptor(), POLLRDHUP), (input.as_fd(), POLLOUT)], Some(TICK));
                match found.as_slice() {
                    [0, 0 | POLLOUT] => {}
                    [0, _] => return Err(closed().into()),
                    _ => return Err(WireError::from(io::Error::from(ErrorKind::BrokenPipe)).into()),
                }
            }
            Err(_) => return Err(closed().into()),
        }
    }
    Ok(())
}

//! Sends the output and the exit of a kept process to one client.

use std::io::{self, ErrorKind, Read};
use std::os::fd::AsFd;

use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::guest::processes::{Reply, Request};
use libc::{POLLHUP, POLLIN, POLLOUT};

use super::process::Subscription;
use super::reply;
use crate::exec::wire::{Wire, WireError};
use crate::sys;

/// Serves a client until it leaves.
///
/// # Errors
/// The connection broke, or the client has come back over another one.
pub fn serve(mut subscription: Subscription, wire: &mut Wire) -> Result<(), WireError> {
    reply(wire, &Reply::Attached(subscription.attached));
    let (mut has_exit, mut is_writable) = (false, true);
    loop {
        while let Some(frame) = wire.next()? {
            let Frame::Process(json) = frame else { return Err(broken(ErrorKind::InvalidData)) };
            match serde_json::from_slice(&json) {
                Ok(Request::Received(offset)) => subscription.confirm(offset),
                Ok(Request::Leave(offset)) => {
                    subscription.confirm(offset);
                    subscription.leave(has_exit);
                    return Ok(());
                }
                _ => return Err(broken(ErrorKind::InvalidData)),
            }
        }
        let mut has_all = has_exit;
        while wire.wants_output() && !has_all {
            let frame = subscription.next_frame();
            has_exit = matches!(frame, Some(Frame::Exit(_)));
            has_all = has_exit || frame.is_none();
            if let Some(frame) = frame {
                wire.send(&frame);
            }
        }
        // After a failed write, the last message of the client may still be there to read.
        is_writable = is_writable && wire.flush().is_ok();
        let output = if is_writable && (wire.has_output() || !has_all) { POLLOUT } else { 0 };
        let watched = [(wire.descriptor(), POLLIN | output), (subscription.woken.as_fd(), POLLIN)];
        let found = sys::poll(&watched, None);
        let events = |index: usize| found.get(index).copied().unwrap_or(0);
        if events(1) & POLLHUP != 0 {
            return Err(broken(ErrorKind::ConnectionAborted));
        }
        if events(1) != 0 {
            let _empty = subscription.woken.read(&mut [0; 1024]);
        }
        if events(0) & !POLLOUT != 0 {
            wire.fill()?;
        }
    }
}

fn broken(kind: ErrorKind) -> WireError {
    io::Error::from(kind).into()
}

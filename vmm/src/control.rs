//! The control socket: handles requests of the agent and sends events to subscribers.
//!
//! Sockets never block. A client that does not read its replies is disconnected, and the VM does not notice.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use blixard_vmm_api::control::{Event, FromVmm, MESSAGE_BYTES_MAX, Reply, Request, Status};
use blixard_vmm_api::snapshot::DESCRIPTORS_MAX;

use crate::devices::console::{accept, set_nonblocking};
use crate::fd_passing;
use crate::poll::{Owner, Poll};

/// Maximum number of clients; further connections are closed.
pub const CLIENTS_MAX: usize = 16;
/// Maximum number of requests from one client before others get their turn.
const REQUESTS_PER_TURN: usize = 8;
const LISTENER: u64 = 0;
const IN: u32 = libc::EPOLLIN.cast_unsigned();

struct Client {
    token: u64,
    socket: OwnedFd,
    subscribed: bool,
}

/// The control socket and its clients.
pub struct Control {
    listener: OwnedFd,
    clients: Vec<Client>,
    next: u64,
    buffer: Vec<u8>,
}

/// Carries out requests.
pub trait RequestHandler {
    /// Carries out `request` with the descriptors that came with it, and returns the reply.
    fn handle(&mut self, request: &Request, given: Vec<OwnedFd>, poll: &mut Poll) -> Reply;
}

fn refused(reason: String) -> Reply {
    Reply::Refused { reason }
}

impl Control {
    /// Accepts clients on `listener`, a listening SEQPACKET socket.
    ///
    /// # Errors
    /// The listener cannot be watched.
    pub fn new(listener: OwnedFd, poll: &mut Poll) -> io::Result<Self> {
        set_nonblocking(&listener)?;
        poll.add(Owner::Control, listener.as_raw_fd(), IN, LISTENER)?;
        Ok(Self { listener, clients: vec![], next: LISTENER + 1, buffer: vec![] })
    }

    /// Handles a ready descriptor: the listener or the client that `token` names.
    pub fn on_event(&mut self, token: u64, poll: &mut Poll, vm: &mut dyn RequestHandler) {
        if token == LISTENER {
            return self.accept(poll);
        }
        for _ in 0..REQUESTS_PER_TURN {
            let Some(client) = self.clients.iter().find(|it| it.token == token) else { return };
            self.buffer.resize(MESSAGE_BYTES_MAX, 0);
            let received = match fd_passing::receive(&client.socket, &mut self.buffer) {
                Ok(Some(received)) if received.length > 0 => received,
                Ok(None) => return,
                _ => return self.drop_client(token, poll),
            };
            let message = self.buffer.get(..received.length);
            let request = message.map(serde_json::from_slice::<Request>);
            let reply = match &request {
                _ if received.too_many => refused(format!("more than {DESCRIPTORS_MAX} descriptors")),
                Some(Ok(request)) => vm.handle(request, received.descriptors, poll),
                Some(Err(error)) => refused(format!("not a valid request: {error}")),
                None => refused(format!("longer than {MESSAGE_BYTES_MAX} bytes")),
            };
            if let (Some(Ok(Request::Subscribe)), Some(client)) =
                (&request, self.clients.iter_mut().find(|it| it.token == token))
            {
                client.subscribed = true;
            }
            self.send(token, &FromVmm::Reply(reply), poll);
        }
    }

    /// Sends the VM's new status to all subscribers.
    pub fn send_status(&mut self, status: &Status, poll: &mut Poll) {
        self.broadcast(&FromVmm::Event(Event::Changed(status.clone())), poll);
    }

    /// Sends a message to all subscribers.
    pub fn broadcast(&mut self, message: &FromVmm, poll: &mut Poll) {
        let subscribers: Vec<u64> =
            self.clients.iter().filter(|it| it.subscribed).map(|it| it.token).collect();
        for token in subscribers {
            self.send(token, message, poll);
        }
    }

    fn accept(&mut self, poll: &mut Poll) {
        let Some(socket) = accept::<OwnedFd>(&self.listener) else { return };
        if self.clients.len() >= CLIENTS_MAX {
            return;
        }
        let token = self.next;
        if poll.add(Owner::Control, socket.as_raw_fd(), IN, token).is_ok() {
            self.next += 1;
            self.clients.push(Client { token, socket, subscribed: false });
        }
    }

    fn drop_client(&mut self, token: u64, poll: &mut Poll) {
        for client in self.clients.extract_if(.., |it| it.token == token) {
            poll.remove(client.socket.as_raw_fd());
        }
    }

    fn send(&mut self, token: u64, message: &FromVmm, poll: &mut Poll) {
        let Some(client) = self.clients.iter().find(|it| it.token == token) else { return };
        let sent = serde_json::to_vec(message)
            .is_ok_and(|bytes| fd_passing::send(&client.socket, &bytes, &[]).is_ok());
        if !sent {
            self.drop_client(token, poll);
        }
    }
}

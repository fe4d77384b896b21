//! Serves the users of this host, who offer their folders at a socket of its own.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use blixard_agent_api::offer::{Offer, OfferReply, Offered};
use blixard_ipc::{Connection, IpcError, Listener, Message, Threads, peer};
use nix::sys::stat::fstat;

use super::Counted;
use crate::error::sentence;
use crate::host::Host;
use crate::share::account::Account;
use crate::share::daemon::{self, Owners, Served};
use crate::share::offers::Recorded;
use crate::share::tree;

/// Maximum number of connections at a time.
const CONNECTIONS_MAX: usize = 256;
/// Largest request in bytes. A path has at most 4,096, and JSON may need six for each.
const REQUEST_BYTES_MAX: usize = 32 << 10;
/// How long a caller may take to send its request, and to read the reply.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Accepts connections until the agent ends.
///
/// # Errors
/// Connections cannot be accepted any more.
pub fn serve(host: &Arc<Host>, listener: &Listener) -> Result<!, IpcError> {
    static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);
    let threads = Threads::new("offer");
    loop {
        let (connection, host) = (listener.accept()?, Arc::clone(host));
        let Some(counted) = Counted::take(&CONNECTIONS, CONNECTIONS_MAX) else { continue };
        let spawned = threads.run(move || {
            if let Err(error) = answer(&host, &connection) {
                tracing::debug!(error = sentence(&error), "the connection of a user ended");
            }
            drop(counted);
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start a thread for a connection");
        }
    }
}

fn answer(host: &Host, connection: &Connection) -> Result<(), IpcError> {
    let Some(message) = connection.receive(REQUEST_BYTES_MAX, Some(Instant::now() + WAIT_MAX))? else {
        return Ok(());
    };
    let reply: OfferReply = record(host, connection, &message).map_err(|error| sentence(&error));
    connection.send(&reply, &[], Instant::now() + WAIT_MAX)
}

fn caller(host: &Host, connection: &Connection) -> io::Result<Account> {
    let peer::Peer { uid, gid, .. } = connection.peer().map_err(io::Error::other)?;
    // The node is in the group of the socket, and acts for anybody who reaches the API.
    if uid != 0 && uid == host.config.node_uid {
        return Err(io::Error::other("the user of the node cannot offer folders"));
    }
    let groups = peer::groups(connection)?;
    Ok(Account::listed(uid)?.unwrap_or(Account { uid, gid, groups, name: None }))
}

fn record(host: &Host, connection: &Connection, message: &Message) -> io::Result<Offered> {
    let account = caller(host, connection)?;
    let offer: Offer = message.decode().map_err(io::Error::other)?;
    let ([theirs], true) = (message.descriptors.as_slice(), offer.path.starts_with('/')) else {
        return Err(io::Error::other("an offer needs an absolute path, and a descriptor of it"));
    };
    let recorded = Recorded { offer, account };
    let place =
        recorded.open().map_err(|error| io::Error::other(format!("the host cannot open it: {error}")))?;
    let (ours, theirs) = recorded.account.act(|| Ok((fstat(&place)?, fstat(theirs)?)))?;
    if (ours.st_dev, ours.st_ino) != (theirs.st_dev, theirs.st_ino) {
        return Err(io::Error::other(
            "the host has another file at this path; is the command in a container?",
        ));
    }
    let (Offer { project, path, read_only }, user) = (&recorded.offer, recorded.account.uid);
    let served = Served {
        tree: tree::of(place.as_fd())?,
        read_only: *read_only,
        owners: Owners::Of(recorded.account.clone()),
        parts: vec![(String::new(), *read_only)],
    };
    daemon::try_out(&host.config.fs, &served, &host.config.run.join("vm"))?;
    let id = recorded.store(&host.config.state)?;
    tracing::info!(user, ?project, ?path, read_only, id, "a user offers a path");
    host.clean_offers();
    Ok(Offered { id, user })
}

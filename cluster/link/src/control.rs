//! The socket of the node.

use std::time::{Duration, Instant};

use blixard_ipc::{Connection, IpcError, Listener, MESSAGE_BYTES_MAX};
use blixard_link_api::{Report, Request};
use blixard_util::errors::chain;
use tokio::sync::{mpsc, oneshot};

/// How long the node may take to read a report.
const SEND_MAX: Duration = Duration::from_secs(5);

/// A request, and where its reply goes.
pub type Asked = (Request, oneshot::Sender<Report>);

/// Serves one node after the other. Returns only if the socket fails.
pub fn serve(listener: &Listener, requests: &mpsc::Sender<Asked>) {
    loop {
        match listener.accept().map(|connection| answer(&connection, requests)) {
            Ok(Ok(()) | Err(IpcError::Closed)) => {}
            Ok(Err(error)) => tracing::warn!("cannot answer the node: {}", chain(&error)),
            Err(error) => return tracing::error!("cannot accept the node's connection: {}", chain(&error)),
        }
    }
}

fn answer(connection: &Connection, requests: &mpsc::Sender<Asked>) -> Result<(), IpcError> {
    while let Some(message) = connection.receive(MESSAGE_BYTES_MAX, None)? {
        let (reply, report) = oneshot::channel();
        requests.blocking_send((message.decode()?, reply)).map_err(|_| IpcError::Closed)?;
        let report = report.blocking_recv().map_err(|_| IpcError::Closed)?;
        connection.send(&report, &[], Instant::now() + SEND_MAX)?;
    }
    Ok(())
}

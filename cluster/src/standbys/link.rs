//! The connection of a group from its source to its standby. It is closed while the guest writes nothing.

use std::io;
use std::time::Duration;

use blixard_api::{StandbyId, VmId};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::raft::peer::Stream;
use crate::raft::peer::frame::{self, Kind};
use crate::state::standby::StandbyRecord;

/// How long the source keeps a connection without a cut.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(30);
/// Longest wait for a frame.
const SILENCE_MAX: Duration = Duration::from_secs(90);

/// The first frame.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Opening {
    pub id: StandbyId,
    /// The source's revision of the state. The standby may be behind.
    pub revision: u64,
    /// The copies, in the order that gives disks their numbers.
    pub copies: Vec<VmId>,
}

pub(super) fn copies_of(record: &StandbyRecord) -> Vec<VmId> {
    record.disks.iter().map(|disk| disk.copy).collect()
}

/// A connection for a thread outside the runtime. So that thread also does the work of TLS.
pub(super) struct Link {
    stream: Box<dyn Stream>,
    runtime: Handle,
    stop: CancellationToken,
}

impl Link {
    /// Call this within the runtime. After `stop`, all calls fail.
    pub fn new(stream: Box<dyn Stream>, stop: CancellationToken) -> Self {
        Self { stream, runtime: Handle::current(), stop }
    }
}

fn wait<T>(
    runtime: &Handle,
    stop: &CancellationToken,
    io: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let done =
        runtime.block_on(stop.run_until_cancelled(async { tokio::time::timeout(SILENCE_MAX, io).await }));
    done.ok_or(io::ErrorKind::ConnectionAborted)??
}

impl blixard_standby::Link for Link {
    fn send(&mut self, content: &[u8]) -> io::Result<()> {
        wait(&self.runtime, &self.stop, frame::write(&mut self.stream, Kind::Standby, 0, content))
    }

    fn receive(&mut self) -> io::Result<Vec<u8>> {
        let frame = wait(&self.runtime, &self.stop, frame::read(&mut self.stream))?;
        frame.map(|frame| frame.content).ok_or_else(|| io::Error::other("the connection was closed"))
    }
}

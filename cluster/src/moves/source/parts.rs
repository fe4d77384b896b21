//! Copies the disks and files of a move. Each has a connection, which stays open if the part still changes.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use blixard_agent_api::moves::{Changes, MoveReply, MoveRequest, Part, PartName};
use blixard_api::moves::MoveFailure;

use super::Source;
use super::log::LogCopy;
use crate::disk::{Disk, Range, digest};
use crate::errors::chain;
use crate::moves::Failure;
use crate::moves::link::Purpose;
use crate::moves::nbd::{Client, CopyError, Zeros};

/// Maximum number of requests for written ranges in one round. Without a limit, a guest that keeps writing
/// would never let the round end.
const TAKES_MAX: usize = 64;
/// A reply with fewer ranges than this had all that were written.
const FEW_RANGES: usize = 512;

/// A part with its connection.
pub(super) struct PartCopy<'a> {
    source: &'a Source,
    index: u32,
    part: Part,
    disk: Arc<Disk>,
    client: Client,
    log: LogCopy,
}

impl<'a> PartCopy<'a> {
    /// Copies all of a part, or only `remainder` if the target has the rest. Returns it if it still changes.
    pub async fn first(
        source: &'a Source,
        index: u32,
        part: Part,
        remainder: Option<Vec<Range>>,
    ) -> Result<Option<Self>, Failure> {
        let disk = open(source, index).await?;
        let is_log = part.changes == Changes::Log;
        let link = source.target.open(Purpose::Part { part: index, is_log }).await?;
        let client = Client::connect(link, Arc::clone(&source.meter.disk)).await;
        let client = client.map_err(|error| failure(source, part, error))?;
        let mut copy = Self { source, index, part, disk, client, log: LogCopy::default() };
        if is_log {
            copy.update_log().await?;
        } else if let Some(ranges) = remainder {
            source.meter.disk_total.fetch_sub(part.used_bytes, Ordering::Relaxed);
            copy.send(ranges, Zeros::Punch).await?;
        } else {
            copy.used().await?;
        }
        if part.changes == Changes::Never {
            return copy.client.finish().await.map(|()| None).map_err(|error| failure(source, part, error));
        }
        copy.flush().await?;
        Ok(Some(copy))
    }

    async fn used(&mut self) -> Result<(), Failure> {
        if self.client.size() < self.part.size_bytes {
            return Err(failure(self.source, self.part, CopyError::NoRoom));
        }
        let (mut next, mut expected) = (Some(0), self.part.used_bytes);
        while let Some(from) = next {
            let ranges;
            (ranges, next) = self.ranges(MoveRequest::Used { part: self.index, from }).await?;
            self.source.meter.disk_total.fetch_sub(std::mem::take(&mut expected), Ordering::Relaxed);
            self.send(ranges, Zeros::Skip).await?;
        }
        Ok(())
    }

    /// Copies what the guest has written to a disk.
    pub async fn round(&mut self) -> Result<(), Failure> {
        if self.part.changes != Changes::Tracked {
            return Ok(());
        }
        // Later replies can repeat a range, which must be sent only once before the flush.
        let mut all = Vec::new();
        for _ in 0..TAKES_MAX {
            let ranges = self.written().await?;
            let is_last = ranges.len() < FEW_RANGES;
            all.extend(ranges);
            if is_last {
                break;
            }
        }
        self.send(all, Zeros::Punch).await?;
        self.flush().await
    }

    /// Copies the new lines of a log, so that few are left for the pause.
    pub async fn before_pause(&mut self) -> Result<(), Failure> {
        if self.part.changes == Changes::Log {
            self.update_log().await?;
        }
        self.flush().await
    }

    /// Copies the rest while the guest is paused. `has_sent_all_writes` says that no disk has unsent writes.
    pub async fn last(&mut self, has_sent_all_writes: bool) -> Result<(), Failure> {
        if self.part.changes == Changes::Log {
            self.update_log().await?;
            // The VMM does not flush its logs either.
            return self.client.until_written().await.map_err(|error| failure(self.source, self.part, error));
        }
        loop {
            let ranges = if has_sent_all_writes { Vec::new() } else { self.written().await? };
            if ranges.is_empty() {
                return self.flush().await;
            }
            self.send(ranges, Zeros::Punch).await?;
        }
    }

    async fn written(&mut self) -> Result<Vec<Range>, Failure> {
        Ok(self.ranges(MoveRequest::Written { part: self.index }).await?.0)
    }

    async fn ranges(&mut self, request: MoveRequest) -> Result<(Vec<Range>, Option<u64>), Failure> {
        let what = "find the data of a disk";
        match self.source.agent.ask(what, request).await? {
            MoveReply::Ranges { ranges, next } => Ok((ranges, next)),
            _ => Err(self.source.agent.confused(what)),
        }
    }

    async fn send(&mut self, ranges: Vec<Range>, zeros: Zeros) -> Result<(), Failure> {
        let bytes = ranges.iter().fold(0_u64, |sum, (_, length)| sum.saturating_add(*length));
        self.source.meter.disk_total.fetch_add(bytes, Ordering::Relaxed);
        let copied = self.client.copy(&self.disk, self.part.size_bytes, ranges, zeros).await;
        copied.map_err(|error| failure(self.source, self.part, error))
    }

    async fn update_log(&mut self) -> Result<(), Failure> {
        let updated = self.log.update(&self.disk, &mut self.client).await;
        updated.map_err(|error| failure(self.source, self.part, error))
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        self.client.flush().await.map_err(|error| failure(self.source, self.part, error))
    }
}

/// Compares all of a part with its copy. Each host reads its own disk.
pub(super) async fn compare(source: &Source, index: u32, part: Part) -> Result<(), Failure> {
    let ours = async {
        let disk = open(source, index).await?;
        digest(&disk, part.size_bytes).await.map_err(|error| failure(source, part, CopyError::Read(error)))
    };
    let theirs = async {
        let mut link = source.target.open(Purpose::Digest { part: index, size: part.size_bytes }).await?;
        source.target.answer::<String>(&mut link).await
    };
    let (ours, theirs) = tokio::try_join!(ours, theirs)?;
    if ours == theirs { Ok(()) } else { Err(differs(source, part)) }
}

pub(super) fn differs(source: &Source, part: Part) -> Failure {
    Failure::other(format!(
        "the copy of {} on node {} differs; see the logs of that host",
        name(source, part),
        source.target.name
    ))
}

async fn open(source: &Source, index: u32) -> Result<Arc<Disk>, Failure> {
    let what = "open a disk";
    let open = async || source.agent.open(what, MoveRequest::Read { part: index }).await.map(File::from);
    let disk = Disk::with_direct_reads(open().await?, open().await?);
    disk.map(Arc::new).map_err(|error| source.agent.cannot(what, error))
}

fn failure(source: &Source, part: Part, error: CopyError) -> Failure {
    let (name, target) = (name(source, part), &source.target.name);
    match error {
        CopyError::Read(error) => source.agent.cannot(&format!("read {name}"), error),
        CopyError::Link(error) => source.target.broken(&error),
        CopyError::NoRoom => Failure::new(
            MoveFailure::NoRoom,
            format!("node {target} has no room for {name}; free space there, or choose another node"),
        ),
        CopyError::Refused(_) => {
            Failure::other(format!("cannot copy {name}: {}; see the log of node {target}", chain(&error)))
        }
    }
}

/// What users call a part.
pub(super) fn name(source: &Source, part: Part) -> String {
    let state = source.target.consensus.replica().state();
    let (what, id) = match part.name {
        PartName::Disk(id) => ("the disk", id),
        PartName::Shared(id) => ("the disk", id.untyped()),
        PartName::File { of, .. } => ("a file", of),
        PartName::Saved { .. } => return "a snapshot".into(),
    };
    let volume = state.volumes_on(source.target.consensus.node()).find(|volume| volume.id.untyped() == id);
    match (state.vm(id), volume) {
        (Some(vm), _) => format!("{what} of the VM {:?}", vm.name),
        (None, Some(volume)) => format!("the volume {:?}", volume.name),
        (None, None) => "a snapshot".into(),
    }
}

//! Tracks which segments of a volume change, from its first capture on.
//!
//! ```text
//! STATE/changes/ID            the history of a volume, and who knows its later changes
//! STATE/vm/VMID/run           identifies the newest VMM of a VM, if that writes to a tracked volume
//! STATE/volumes/tracking.new  the witness: histories are valid only with this very file
//! ```
//!
//! A history continues only if each link to the present can be checked. Otherwise a new period begins, and
//! the next capture is whole.
//!
//! * A volume without a writer must have the same stamp.
//! * A VMM must be the recorded one, from this boot of the host. Its reply or its exit record must repeat the
//!   token of the last reply that is in the history.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::time::{Duration, Instant};

use blixard_agent_api::{Mark, VmPlan};
use blixard_vmm_api::VmId;
use blixard_vmm_api::changes::{Changes, RUNS_MAX};
use blixard_vmm_api::control::{Reply, Request};

use crate::error::sentence;
use crate::histories::{Held, History, Stamp, Writer};
use crate::host::Host;
use crate::launch::{EXIT_RECORD, read_exit_record};
use crate::vm_disks::{self, Disk};
use crate::vmm_call::{CallError, VmmCall};
use crate::{durable, system};

/// Name of the file in a VM's folder that identifies its VMM.
const RUN: &str = "run";
/// Largest size of that file in bytes.
const RUN_BYTES_MAX: usize = 128;
/// How long to wait for a thread that stores the last changes of a VM.
const HOLD_TIME_MAX: Duration = Duration::from_secs(30);
/// How long a VMM may take to report changes.
const REPLY_TIME_MAX: Duration = Duration::from_secs(30);

fn random() -> io::Result<u64> {
    system::random().map_err(io::Error::other)
}

/// The identity of a VM's newest VMM, if it has one and was launched in this boot of the host. After a power
/// failure a volume may lack data that an earlier capture has read from the page cache.
fn run_of(host: &Host, vm: VmId) -> Option<String> {
    let bytes = durable::read_bounded(&host.config.files_of(vm).join(RUN), RUN_BYTES_MAX).ok()??;
    String::from_utf8(bytes).ok().filter(|run| run.starts_with(&host.boot_id))
}

/// Like [`run_of`], but gives the VMM an identity if it has none.
fn name_run(host: &Host, vm: VmId) -> io::Result<String> {
    if let Some(run) = run_of(host, vm) {
        return Ok(run);
    }
    let run = format!("{} {}", host.boot_id, random()?);
    durable::put(&host.config.files_of(vm).join(RUN), run.as_bytes()).map(|()| run)
}

/// A volume that is open for reading, as it was at one moment.
struct Opened {
    file: File,
    size_bytes: u64,
    stamp: Option<Stamp>,
}

impl Opened {
    fn new(host: &Host, volume: VmId) -> io::Result<Self> {
        let opened = host.disks.open_to_read(volume).map_err(|error| io::Error::other(sentence(&error)));
        let mut file = File::from(opened?);
        Ok(Self { size_bytes: file.seek(SeekFrom::End(0))?, stamp: Stamp::of(&file.metadata()?), file })
    }

    /// Completes the stored history of this volume, to which no VMM writes any more. `None` if changes may be
    /// missing.
    fn complete(&self, host: &Host, (writer, history): (Writer, History)) -> Option<History> {
        let mut history = history.resized(self.size_bytes)?;
        let Writer::Vmm { vm, run, disk, token } = writer else {
            return (writer == Writer::Nobody(self.stamp)).then_some(history);
        };
        let files = host.config.files_of(vm);
        let record = read_exit_record(&files).filter(|_| run_of(host, vm) == Some(run))?;
        let ended = Stamp::of(&fs::metadata(files.join(EXIT_RECORD)).ok()?)?;
        // Another program may have written to the volume since the VMM ended.
        if self.stamp.is_some_and(|stamp| stamp.changed_at > ended.changed_at) {
            return None;
        }
        history.add(&record.changes.get(&disk).filter(|changes| changes.after == token)?.runs)?;
        Some(history)
    }
}

/// Passes the histories of the disks of a VM on to the VMM that is about to be launched. The disks must be
/// open, and the exit record of the previous VMM must still exist.
///
/// # Errors
/// A history can be neither stored nor removed. The VMM must not be launched.
pub fn before_launch(host: &Host, plan: &VmPlan) -> io::Result<()> {
    let resume = |disk: Disk| {
        let resumed = host.histories.hold(disk.volume, HOLD_TIME_MAX).and_then(|held| {
            let history = Opened::new(host, disk.volume).ok()?.complete(host, held.load()?)?;
            Some((held, history))
        });
        (disk, resumed)
    };
    let is_tracked = |disk: &Disk| !disk.read_only && host.histories.has(disk.volume);
    let tracked: Vec<_> = vm_disks::planned(plan).into_iter().filter(is_tracked).map(resume).collect();
    durable::remove_file(&host.config.files_of(plan.vm).join(RUN))?;
    for (Disk { id: disk, volume, .. }, resumed) in tracked {
        let stored = resumed.is_some_and(|(held, history)| {
            let writer = name_run(host, plan.vm).map(|run| Writer::Vmm { vm: plan.vm, run, disk, token: 0 });
            writer.and_then(|writer| held.store(&writer, &history)).is_ok()
        });
        if !stored {
            end_period(host, volume)?;
        }
    }
    Ok(())
}

/// Stores the last changes of a VMM that has ended, so that they outlive its VM and this boot of the host.
pub fn after_exit(host: &Host, vm: VmId) {
    let writes = host.core().recorded(vm).and_then(|recorded| Some(recorded.launch.as_ref()?.writes.clone()));
    for Disk { volume, .. } in vm_disks::written(vm, &writes.unwrap_or_default()) {
        // A capture or a launch that holds the history reads the exit record itself.
        let Some(held) = host.histories.hold(volume, Duration::ZERO) else { continue };
        // Another VM may write to the volume by now.
        let is_own = |writer: &Writer| matches!(writer, Writer::Vmm { vm: of, .. } if *of == vm);
        let Some(stored) = held.load().filter(|(writer, _)| is_own(writer)) else { continue };
        let done = Opened::new(host, volume).and_then(|opened| match opened.complete(host, stored) {
            Some(history) => {
                opened.file.sync_all().inspect_err(|_| drop(end_period(host, volume)))?;
                held.store(&Writer::Nobody(opened.stamp), &history)
            }
            None => end_period(host, volume),
        });
        if let Err(error) = done {
            tracing::warn!(%vm, %volume, %error, "cannot store the last changes of a volume");
        }
    }
}

fn end_period(host: &Host, volume: VmId) -> io::Result<()> {
    tracing::info!(%volume, "changes of a volume may be missing, so its next backup reads all of it");
    host.histories.forget(volume)
}

/// The history of a volume during a capture.
#[derive(Debug)]
pub struct Tracked<'a> {
    held: Held<'a>,
    writer: Writer,
    history: History,
}

impl<'a> Tracked<'a> {
    fn hold(host: &'a Host, volume: VmId) -> io::Result<(Held<'a>, Opened)> {
        let held = host.histories.hold(volume, HOLD_TIME_MAX).ok_or(io::ErrorKind::ResourceBusy)?;
        Ok((held, Opened::new(host, volume)?))
    }

    /// The history of a volume to which nothing can write.
    ///
    /// # Errors
    /// The volume cannot be opened or flushed.
    pub fn at_rest(host: &'a Host, volume: VmId) -> io::Result<Self> {
        let (held, opened) = Self::hold(host, volume)?;
        // The history outlives a power failure, so the data must too.
        opened.file.sync_all().inspect_err(|_| drop(end_period(host, volume)))?;
        let history = match held.load().and_then(|stored| opened.complete(host, stored)) {
            Some(history) => history,
            None => History::new(random()?, opened.size_bytes),
        };
        Ok(Self { held, writer: Writer::Nobody(opened.stamp), history })
    }

    /// The history of a disk of a running VM. `None` if its VMM does not report changes.
    ///
    /// # Errors
    /// The volume cannot be opened, or the VMM does not reply.
    pub fn running(host: &'a Host, vm: VmId, vmm: &VmmCall, disk: &Disk) -> io::Result<Option<Self>> {
        let (held, Opened { size_bytes, .. }) = Self::hold(host, disk.volume)?;
        let (run, token) = (name_run(host, vm)?, random()?);
        let Some(Changes { after, runs }) = take(vmm, &disk.id, token)? else { return Ok(None) };
        let writer = |token| Writer::Vmm { vm, run: run.clone(), disk: disk.id.clone(), token };
        let stored = held.load().filter(|(stored, _)| *stored == writer(after));
        let continued = stored.and_then(|(_, history)| {
            let mut history = history.resized(size_bytes)?;
            history.add(&runs).map(|()| history)
        });
        let history = match continued {
            Some(history) => history,
            None => History::new(random()?, size_bytes),
        };
        Ok(Some(Self { held, writer: writer(token), history }))
    }

    /// The changes so far.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Adds the newest changes of a running VM with a disk of this many segments, and passes their runs to
    /// `changed`. Returns false if changes may be missing from now on.
    ///
    /// # Errors
    /// The VMM does not reply.
    pub fn update(
        &mut self,
        vmm: &VmmCall,
        segments: usize,
        is_paused: bool,
        mut changed: impl FnMut(&(u32, u32)),
    ) -> io::Result<bool> {
        let Writer::Vmm { disk, token, .. } = &mut self.writer else { return Ok(true) };
        for _ in 0..=segments / RUNS_MAX {
            let next = random()?;
            let changes = take(vmm, disk, next)?.filter(|changes| changes.after == *token);
            let Some(Changes { runs, .. }) = changes.filter(|it| self.history.add(&it.runs).is_some()) else {
                return Ok(false);
            };
            *token = next;
            runs.iter().for_each(&mut changed);
            if runs.len() < RUNS_MAX {
                return Ok(true);
            }
        }
        // A guest that runs can write as fast as its changes are taken.
        Ok(!is_paused)
    }

    /// Stores the history, so that the changes that were taken from the VMM are not lost.
    ///
    /// # Errors
    /// An I/O error.
    pub fn store(&self) -> io::Result<()> {
        self.held.store(&self.writer, &self.history)
    }

    /// Marks the present position, and stores the history.
    ///
    /// # Errors
    /// An I/O error.
    pub fn mark(mut self) -> io::Result<Mark> {
        let mark = self.history.mark(random()?);
        self.store().map(|()| mark)
    }
}

/// Takes changes from a VMM. `None` if it does not know them or the request.
fn take(vmm: &VmmCall, disk: &str, token: u64) -> io::Result<Option<Changes>> {
    let request = Request::TakeChanges { id: disk.into(), token };
    match vmm.ask(&request, &[], Instant::now() + REPLY_TIME_MAX) {
        Ok(Reply::Changes(changes)) => Ok(Some(changes)),
        Ok(_) | Err(CallError::Refused(_) | CallError::Confused) => Ok(None),
        Err(error) => Err(io::Error::other(sentence(&error))),
    }
}

//! Tells the host when a file system or the memory is getting full, and when the kernel has killed a process
//! for lack of memory. It also limits the memory that the host needs for shared files.

mod disk;
mod inodes;
mod memory;
mod writes;

use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex, OnceLock};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::{GuestConfig, LinkRecord, WorkloadExit};
use blixard_vmm_api::shortage::{Killed, Shortage};

use crate::console;
use crate::grow::Growing;
use crate::link::Link;

pub use inodes::allow as allow_shared_inodes;

/// Set if the host takes reports.
static REPORTER: OnceLock<Reporter> = OnceLock::new();

struct Reporter {
    link: Arc<Link>,
    /// Serial numbers and tags of the file systems that the host enlarges.
    growing: Vec<String>,
    /// Serial number of the disk below the overlay.
    root_disk: Option<String>,
    reported: Mutex<Shortage>,
    kills: memory::Kills,
}

impl Reporter {
    fn update(&self, change: impl FnOnce(&mut Shortage)) {
        let mut reported = ignore_poison(self.reported.lock());
        let before = reported.clone();
        change(&mut reported);
        if *reported != before {
            self.link.report(LinkRecord::Shortage(reported.clone()));
        }
    }

    fn report_recent_kill(&self, killed: Killed) {
        if self.kills.is_recent() {
            self.update(|shortage| shortage.killed = shortage.killed.max(killed));
        }
    }
}

/// Begins to report, if the host wants that. Must be called before disks are mounted.
pub fn begin(config: &GuestConfig, link: Option<&Arc<Link>>) {
    let (Some(growing), Some(link)) = (config.growing.clone(), link.cloned()) else { return };
    let root_disk = config.root.as_ref().and_then(|root| root.volume_disk.clone());
    let (reported, kills) = Default::default();
    let reporter = REPORTER.get_or_init(|| Reporter { link, growing, root_disk, reported, kills });
    spawn("memory", move || {
        loop {
            std::thread::sleep(memory::PAUSE);
            reporter.report_recent_kill(Killed::Process);
            let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
            reporter.update(|it| it.memory_permille = memory::fullness(&meminfo, it.memory_permille));
        }
    });
}

/// Watches the file system with this serial number or tag, if the host enlarges it. `disk` is absent for a
/// shared volume, whose file system the host resizes.
pub fn watch(name: &str, top: &File, disk: Option<Growing>) {
    let Some(reporter) = REPORTER.get() else { return };
    let Some(name) = reporter.growing.iter().find(|known| *known == name) else { return };
    let (top, is_root) = (top.try_clone(), reporter.root_disk.as_ref() == Some(name));
    let report = move |capacity_mib: Option<u32>| {
        reporter.update(|shortage| {
            shortage.disks.remove(name);
            shortage.disks.extend(capacity_mib.map(|mib| (name.clone(), mib)));
        });
    };
    spawn("free space", move || disk::watch(&top?, disk.as_ref(), is_root, report));
}

/// Limits the cached inodes of shared files, if the guest has any. Must be called after the switch to the
/// root, during which `/proc` moves.
pub fn limit_shared_inodes(config: &GuestConfig) {
    if !config.stack.shares.is_empty() || config.mounts.iter().any(|mount| mount.shared) {
        spawn("shared inodes", inodes::limit);
    }
}

/// Reports a workload that has failed soon after a kill as out of memory. A shell that has lost its child
/// ends with an exit code, not by the signal.
pub fn explain(exit: WorkloadExit) {
    if let Some(reporter) = REPORTER.get().filter(|_| exit != WorkloadExit::Code(0)) {
        reporter.report_recent_kill(Killed::Workload);
    }
}

/// The guest also runs without these threads.
fn spawn(what: &'static str, work: impl FnOnce() -> io::Result<()> + Send + 'static) {
    let failed = move |error: io::Error| console::line(&format!("cannot watch the {what}: {error}"));
    let thread = std::thread::Builder::new().name(what.into()).spawn(move || work().unwrap_or_else(failed));
    thread.map_or_else(failed, drop);
}

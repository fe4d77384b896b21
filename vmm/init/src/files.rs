//! Waits for the files of the user's computer (`run -v ./folder:/path`). Later starts find them on the disks.
//!
//! The configuration names the copies. Clients of version 0.1.0 only put a word on the kernel's command line,
//! and name the paths when they send the files.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use blixard_vmm_api::guest::FILES_WORD;

use crate::copied::RECORD;
use crate::exec::Executor;
use crate::root::MountedDisk;
use crate::stack::Stack;
use crate::workload::Event;
use crate::{cmdline, console};

/// How long to wait for a client that has not come yet, or was cut off.
const PATIENCE: Duration = Duration::from_secs(60);

/// Why the workload does not start.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    /// No client came, or it was cut off.
    #[error("the files for the workload were not copied into the VM; remove it, and run it again")]
    Missing,
    /// The same for a copy that the configuration names.
    #[error("the files for {0} were not copied into the VM; repeat the command that created it")]
    MissingAt(PathBuf),
    /// The disk is full or broken.
    #[error("cannot record that the files for the workload are there")]
    Record(#[from] io::Error),
}

/// Whether the workload has to wait, which the kernel's command line says.
pub fn are_awaited(disk: Option<&MountedDisk>) -> bool {
    cmdline::has(FILES_WORD) && !disk.is_some_and(|disk| were_copied(&disk.path()))
}

/// Whether a client of version 0.1.0 has copied files onto this disk.
pub fn were_copied(disk: &Path) -> bool {
    disk.join(RECORD).exists()
}

/// Waits for the files, as long as a client works on them. Returns false if the guest has to stop.
///
/// # Errors
/// See [`FilesError`].
pub fn wait(
    executor: &Executor,
    disk: Option<&MountedDisk>,
    stack: &mut Stack,
    events: &Receiver<Event>,
) -> Result<bool, FilesError> {
    let mut stops = false;
    let files = executor.wait_for_files(PATIENCE, || {
        stops |= matches!(events.try_recv(), Ok(Event::Stop | Event::Down { .. }));
        stops
    });
    if stops {
        return Ok(false);
    }
    if let Some(path) = stack.accept_files(files.is_some()) {
        return Err(FilesError::MissingAt(path));
    }
    if are_awaited(disk) {
        let read_only = files.ok_or(FilesError::Missing)?;
        disk.map_or(Ok(()), |disk| record(&disk.path(), &read_only))?;
        stack.add_stored_copies();
    } else if files.is_none() {
        console::line("no client has sent the changed files, so the workload starts with the earlier ones");
    }
    Ok(true)
}

/// Records that the files are there. Returns when they and the record are on disk. After an earlier crash
/// there is no record.
fn record(disk: &Path, read_only: &[String]) -> io::Result<()> {
    let folder = File::open(disk)?;
    nix::unistd::syncfs(&folder)?;
    let unfinished = disk.join(format!("{RECORD}.new"));
    let mut file = File::create(&unfinished)?;
    file.write_all(read_only.join("\0").as_bytes())?;
    file.sync_all()?;
    std::fs::rename(unfinished, disk.join(RECORD))?;
    folder.sync_all()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use blixard_vmm_api::guest::frame::{ExecRequest, Frame};
    use blixard_vmm_api::guest::{Command, WorkloadExit};

    use super::*;
    use crate::children::tests::children;
    use crate::exec::tests::Host;

    const SOON: Duration = Duration::from_millis(300);

    fn run(executor: &Arc<Executor>, args: &[&str]) -> Host {
        let args = args.iter().map(|word| (*word).to_owned()).collect();
        let command = Command { args, ..Command::default() };
        let mut host = Host::of(executor);
        host.send(&Frame::Start(ExecRequest { command, terminal: None, stdin: false }));
        host
    }

    #[test]
    fn the_workload_waits_until_a_client_has_copied_its_files_however_long_that_takes() {
        let executor = Executor::new(children(), Command::default());
        let waiting = std::thread::spawn({
            let executor = Arc::clone(&executor);
            move || executor.wait_for_files(Duration::from_secs(2), || false)
        });
        let copied = run(&executor, &["sleep", "3"]).finish();
        assert_eq!(copied.last, Frame::Exit(WorkloadExit::Code(0)));
        assert!(!waiting.is_finished());
        let mut host = Host::of(&executor);
        host.send(&Frame::Begin(vec!["/srv".into()]));
        assert_eq!(host.finish().last, Frame::Exit(WorkloadExit::Code(0)));
        assert_eq!(waiting.join().unwrap(), Some(vec!["/srv".to_owned()]));
    }

    #[test]
    fn a_guest_without_a_client_does_not_wait_forever() {
        let executor = Executor::new(children(), Command::default());
        assert_eq!(executor.wait_for_files(SOON, || false), None);
        assert_eq!(executor.wait_for_files(Duration::MAX, || true), None, "it is told to stop");
    }

    #[test]
    fn files_are_copied_by_init_without_a_program_in_the_image() {
        // Here it is the test program, which takes the arguments for the name of a test.
        let executor = Executor::new(children(), Command::default());
        let text =
            String::from_utf8(run(&executor, &["blixard-copy", "no such test"]).finish().stdout).unwrap();
        assert!(text.contains("running 0 tests"), "{text}");
    }
}

//! What a program in the jail of a VMM cannot do with its descriptors. This file is also that program. The
//! jail needs root.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "a failed test is what they are for")]

use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, FromRawFd};
use std::time::{Duration, Instant};

use blixard_agent::jail::{FIRST_DESCRIPTOR, JailCommand, Program, start};
use blixard_agent::process;
use libtest_mimic::{Arguments, Trial};

const LIMIT: u64 = 3 << 20;

fn main() {
    if std::env::args().nth(1).as_deref() == Some("fill") {
        return fill();
    }
    let trial = Trial::test("a_program_that_writes_without_end_cannot_fill_the_disk", || {
        if blixard_needs::root() {
            a_program_that_writes_without_end_cannot_fill_the_disk();
        }
        Ok(())
    });
    libtest_mimic::run(&Arguments::from_args(), vec![trial]).exit();
}

fn fill() {
    // SAFETY: this is the first passed descriptor, and nothing else in this process uses it.
    let mut log = unsafe { File::from_raw_fd(FIRST_DESCRIPTOR) };
    for _ in 0..64 {
        if log.write_all(&[b'x'; 1 << 20]).is_err() {
            std::process::exit(9);
        }
    }
}

fn a_program_that_writes_without_end_cannot_fill_the_disk() {
    let folder = tempfile::tempdir().unwrap();
    let (root, log) = (folder.path().join("root"), folder.path().join("console.log"));
    std::fs::create_dir(&root).unwrap();
    let file = File::create(&log).unwrap();
    let program = Program::load(&std::env::current_exe().unwrap()).unwrap();
    let command = JailCommand {
        program: &program,
        arguments: vec![c"blixard-vmm".into(), c"fill".into()],
        cgroup: None,
        root: &root,
        identity: 700_000,
        file_bytes_max: LIMIT,
        pinned_bytes: 0,
        ends_with_caller: false,
        descriptors: vec![file.as_fd()],
    };
    let jailed = start(&command).unwrap();
    assert!(process::wait_until(&jailed.pidfd, Instant::now() + Duration::from_secs(20)));
    assert_eq!(process::outcome(&jailed.pidfd).as_deref(), Some("exit code 9"));
    assert_eq!(log.metadata().unwrap().len(), LIMIT);
}

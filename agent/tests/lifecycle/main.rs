//! Runs a real agent process with real jails and a stand-in for the VMM: apply, run, stop, kill the agent,
//! remove.
//!
//! This program is the test runner and also the VMM, when the agent under test executes it (`--config-fd N`).
//! This VMM boots no guest. It speaks the control protocol and reports what its jail looks like. Real guests
//! are tested in the lab and in the rig. The jails need root.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a failed test is what they are for"
)]

mod agent;
mod backed_up;
mod captures;
mod cases;
mod changes;
mod copy_faults;
mod devices;
mod doubts;
mod forks;
mod fragmented;
mod guest;
mod kept;
mod lost;
mod migrating;
mod moved_disks;
mod moved_files;
mod moved_live_disks;
mod moving_pair;
mod network;
mod obstacles;
mod offers;
mod orphans;
mod projects;
mod release;
mod removals;
mod replies;
mod reports;
mod resting;
mod sharing;
mod shutdown;
mod sleeping;
mod spares;
mod standbys;
mod start_queue;
mod templates;
mod vmm;
mod volumes;
mod writer;

use std::path::Path;
use std::process::ExitCode;

use blixard_agent::disk::file::MKFS;
use libtest_mimic::{Arguments, Failed, Trial};

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["--config-fd", number] => vmm::run(number.parse().unwrap()),
        ["probe", "--json"] => {
            println!(r#"{{"guests":"no_kvm","reason":"a stand-in"}}"#);
            return ExitCode::SUCCESS;
        }
        ["cpu"] => {
            println!(r#"{{"vendor":"StandIn","features":[]}}"#);
            return ExitCode::SUCCESS;
        }
        ["release", folder] => {
            release::write(folder.as_ref());
            return ExitCode::SUCCESS;
        }
        _ => {}
    }
    let trials = cases::ALL.iter().map(|&(name, case)| Trial::test(name, move || run(name, case)));
    libtest_mimic::run(&Arguments::from_args(), trials.collect()).exit_code()
}

/// Runs a case in a new thread, so that its mounts end with it.
fn run(name: &str, case: fn()) -> Result<(), Failed> {
    let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
        let has_mkfs = MKFS.iter().any(|path| Path::new(path).exists());
        if devices::with_null_kvm() && blixard_needs::check(has_mkfs, "the program mkfs.ext4") {
            case();
        }
    })?;
    // The thread has printed its panic.
    thread.join().map_err(|_| Failed::without_message())
}

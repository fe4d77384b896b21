//! `blixard-vmm-run`: the front end for developers. It opens paths, runs a VM on this terminal, and sends
//! requests to running ones. `blixard-vmm` executes it for each command that is not its own.
#![no_main]

mod client;
mod connection;
mod migrate;
#[cfg(panic = "abort")]
#[path = "../no_unwinder.rs"]
mod no_unwinder;
mod open;
mod options;
mod terminal;

use std::ffi::{c_char, c_int};
use std::io;
use std::sync::Arc;

use blixard_vmm::process::{self, End, say};
use blixard_vmm::{StartError, Times, extras, sandbox};

use options::Options;

/// What the command line asks for.
enum Command {
    /// Run the VM that these options describe.
    Run(Box<Options>),
    /// Print the usage text.
    Help,
}

const USAGE: &str = "\
blixard-vmm --config-fd N        run the VM that the JSON configuration in descriptor N describes
blixard-vmm run --kernel PATH    run a VM on this terminal; paths are opened before the sandbox is entered
    [--initramfs PATH] [--init PATH] [--cmdline TEXT] [--vcpus N] [--memory MIB]
    [--disk PATH[,ro]]... [--pmem PATH[,ro]]... [--tap NAME[,QUEUES][,vhost]]... [--vsock PATH,CID] [--rng]
    [--balloon MIB[,oom][,reporting][,hinting][,statistics=SECONDS]] [--fs TAG,SOCKET]...
    [--guest CONFIG] [--control PATH] [--boot-timer] [--no-stdin] [--log-syscalls]
    [--cpu BASELINE] [--track-writes] [--write-rings] [--huge-pages] [--thp] [--merge] [--fork-ready]
blixard-vmm run --restore STATE,MEMORY [--working-set PATH] [--clock-went-on] [--paused]
    restore a VM from a snapshot, with devices as above; any number of VMs can share one snapshot
blixard-vmm run --incoming SOCKET --control PATH [--paused]
    receive a VM on the Unix socket SOCKET and run it; vCPUs, memory and devices are given as for its source
blixard-vmm migrate CONTROL SOCKET [--verify]
    move the VM to the VMM at SOCKET, without its disks, and end it here; --verify compares all memory
blixard-vmm snapshot CONTROL STATE MEMORY [--pre-copy]
    write a snapshot of the VM with the control socket CONTROL; --pre-copy shortens its pause to milliseconds
blixard-vmm working-set CONTROL FILE
    write the list of pages that the guest has written since it was restored with --track-writes
blixard-vmm cpu-baseline [--name NAME] [FILE]...
    print the processor features that this host offers to guests, or those that the baselines in the files share
blixard-vmm pause|resume|status|stats|kill CONTROL
blixard-vmm cpu                  like cpu-baseline without arguments
blixard-vmm probe [--json]       report which guests this machine's /dev/kvm can run
";

/// The entry point. See that of `blixard-vmm`.
#[unsafe(no_mangle)]
extern "C" fn main(argc: c_int, argv: *const *const c_char) -> c_int {
    // SAFETY: the arguments are those of `main`.
    let (times, arguments) = unsafe { process::begin(argc, argv) };
    let words = arguments.get(1..).unwrap_or_default();
    if !arguments.first().is_some_and(|called| called.ends_with("blixard-vmm-run")) {
        // Started through `blixard-vmm`, the process keeps that name, by which scripts find it.
        process::set_name();
    }
    if let Some(done) = client::run(words, &mut io::stdout()) {
        if let Err(problem) = &done {
            say(&mut io::stderr(), &format!("blixard-vmm: {problem}\n"));
        }
        return done.is_err().into();
    }
    let own = || match parse(words) {
        Ok(Command::Run(options)) => run(&options, times.clone()),
        Ok(Command::Help) => {
            say(&mut io::stdout(), USAGE);
            0
        }
        Err(problem) => {
            say(&mut io::stderr(), &format!("blixard-vmm: {problem}\n{USAGE}"));
            2
        }
    };
    process::exit(process::command(words, &times, Some(&extras::ALL)).unwrap_or_else(own))
}

// Out of line, so that a VM does not keep its stack.
#[inline(never)]
fn parse(words: &[&str]) -> Result<Command, String> {
    match words {
        ["run", rest @ ..] => Ok(Command::Run(Box::new(Options::parse(rest)?))),
        ["--help" | "-h" | "help"] | [] => Ok(Command::Help),
        ["--config-fd", number] => {
            Err(format!("--config-fd: {number} is not the number of an inherited descriptor"))
        }
        [first, ..] => Err(format!("{first}: no such command or option")),
    }
}

fn run(options: &Options, times: Arc<Times>) -> u8 {
    let log_only = options.log_syscalls();
    let (config, given) = match options.open() {
        Ok(opened) => opened,
        Err(reason) => return process::finish(End::refused(reason)),
    };
    if let Err(error) = sandbox::enter(log_only) {
        return process::finish(End::refused(StartError::from(error).exit_reason()));
    }
    let terminal = terminal::Raw::enter(options.reads_stdin());
    let end = process::run(config, given, times, Some(&extras::ALL), log_only);
    drop(terminal);
    process::finish(end)
}

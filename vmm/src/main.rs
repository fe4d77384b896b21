//! `blixard-vmm`: one process runs one VM. It enters the sandbox, builds the VM from inherited descriptors,
//! boots it and reports why it ended. Agents start it with `--config-fd`. The commands for developers are in
//! `blixard-vmm-run`, which it executes for them.
#![no_main]

#[cfg(panic = "abort")]
mod no_unwinder;

use std::ffi::{CString, c_char, c_int};
use std::io;
use std::os::unix::ffi::OsStrExt;

use blixard_vmm::process::{self, End};
use blixard_vmm_api::ExitReason;

/// The program with all other commands, in the same folder as this one.
const FRONT_END: &str = "blixard-vmm-run";

/// The entry point. It replaces the start-up code of `std`, which makes nine system calls that this program
/// does not need (a signal stack per thread, stack guards, checks of the standard streams).
#[unsafe(no_mangle)]
extern "C" fn main(argc: c_int, argv: *const *const c_char) -> c_int {
    // SAFETY: the arguments are those of `main`.
    let (times, arguments) = unsafe { process::begin(argc, argv) };
    let words = arguments.get(1..).unwrap_or_default();
    let code = process::command(words, &times, None).unwrap_or_else(|| {
        let detail = execute_front_end(argv);
        process::finish(End::refused(ExitReason::HostProblem { detail }))
    });
    process::exit(code)
}

/// Replaces this process by the front end, with the same arguments. Returns the problem if that fails.
fn execute_front_end(argv: *const *const c_char) -> String {
    let path = match std::env::current_exe() {
        Ok(own) => own.with_file_name(FRONT_END),
        Err(error) => return format!("cannot find {FRONT_END}: {error}"),
    };
    // A path has no NUL inside.
    let program = CString::new(path.as_os_str().as_bytes()).unwrap_or_default();
    // SAFETY: the path ends with NUL, and `argv`, which `main` got, ends with a null pointer.
    unsafe { libc::execv(program.as_ptr(), argv) };
    format!("this command is in {}, which cannot be executed: {}", path.display(), io::Error::last_os_error())
}

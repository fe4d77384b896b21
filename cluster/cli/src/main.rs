//! `blixard`: the command line.
#![forbid(unsafe_code)]

use mimalloc::MiMalloc;

/// The allocator of musl maps and unmaps memory more than a hundred times while the options are parsed.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> std::process::ExitCode {
    blixard_cli::main()
}

//! Node and name server in one binary, so that they share their libraries. `argv[0]` selects the program.
#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;

use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    let path = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    // Match by prefix, because operators keep copies such as `blixard-names.old`.
    if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("blixard-names")) {
        // Some hosts give huge pages to all processes. They would multiply the memory of this service.
        nix::sys::prctl::set_thp_disable(true).ok();
        blixard_names::program::main()
    } else {
        blixard_node::program::main()
    }
}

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
        blixard_names::program::main()
    } else {
        blixard_node::program::main()
    }
}

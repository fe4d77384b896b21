//! `blixard-node`: the node as a standalone binary.
#![forbid(unsafe_code)]

use blixard_memory::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> std::process::ExitCode {
    blixard_node::program::main()
}

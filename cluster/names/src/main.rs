//! `blixard-names`: the name server as a standalone binary.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    blixard_names::program::main()
}

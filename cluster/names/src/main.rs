//! `blixard-names`: the name server as a file of its own.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    blixard_names::program::main()
}

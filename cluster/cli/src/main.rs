//! `blixard`: the command line as a file of its own.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    blixard_cli::main()
}

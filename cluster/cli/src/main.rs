//! `blixard`: the command line as a standalone binary.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    blixard_cli::main()
}

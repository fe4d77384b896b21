//! `blixard-witness`: notices if a guest loses anything while it is saved, forked or moved. `README.md` has
//! the commands.
//!
//! * [`watch`]: the witness, with its checks [`clock`], [`registers`], [`memory`] and [`disk`]
//! * [`peer`]: the other end of its stream; [`echo`]: its own end
//! * [`questions`]: how a command reaches either of them
//! * [`tally`]: work and faults of a check; [`pattern`]: the content of pages, blocks and records

mod clock;
mod disk;
mod echo;
mod memory;
mod pattern;
mod peer;
mod questions;
mod registers;
mod tally;
mod watch;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args_os().skip(1).map(|w| w.to_string_lossy().into_owned()).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match run(&words).and_then(|text| io::stdout().write_all(text.as_bytes())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // If this cannot be written, the client still gets the exit code.
            let _unread = writeln!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(words: &[&str]) -> io::Result<String> {
    match *words {
        ["watch", folder, address, seconds] => {
            let (address, seconds) = (parse(address)?, parse(seconds)?);
            watch::start(folder, address).map(|()| last_for(seconds))
        }
        ["follow", name, address, seconds] => {
            let (address, seconds) = (parse(address)?, parse(seconds)?);
            peer::start(name, address).map(|()| last_for(seconds))
        }
        ["ask", name, question] => questions::ask(name, question),
        ["read", folder, life, flushed] => {
            Ok(serde_json::to_string(&disk::read_back(Path::new(folder), parse(life)?, parse(flushed)?))?)
        }
        _ => Err(io::Error::other("unknown command; `blixard doctor --try --long` runs this program")),
    }
}

fn parse<T: FromStr>(text: &str) -> io::Result<T> {
    text.parse().map_err(|_| io::Error::other(format!("{text:?} is not a valid number or address")))
}

/// The VMs of a trial that was killed must not run forever.
fn last_for(seconds: u64) -> String {
    std::thread::sleep(Duration::from_secs(seconds));
    String::new()
}

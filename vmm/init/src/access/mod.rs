//! Carries out one [`Operation`] on files or ports for a client. This runs in a process of its own, as the
//! user of the exec stream, so the kernel checks the permissions.
//!
//! * [`paths`], [`entries`]: absolute paths; descriptions and listings
//! * [`content`], [`changes`]: reads and writes; moves and removals
//! * [`watch`], [`watcher`]: changes as they happen; a process that keeps them
//! * [`port`]: connections; [`answers`]: the output

mod answers;
mod changes;
mod content;
mod entries;
mod paths;
mod port;
mod staged;
mod watch;
mod watcher;

use std::process::ExitCode;

use blixard_copy::operation::{Answer, Failure, Operation};

use answers::Answers;
use entries::Describer;
use paths::resolve;

/// Carries it out, and writes the answers to standard output.
pub fn main(operation: Operation) -> ExitCode {
    let Ok(mut answers) = Answers::open() else { return ExitCode::FAILURE };
    // Each new file gets an explicit mode.
    nix::sys::stat::umask(nix::sys::stat::Mode::empty());
    let (last, code) = match run(operation, &mut answers) {
        Ok(()) => (Answer::Done, ExitCode::SUCCESS),
        Err(failure) => (Answer::Failed(failure), ExitCode::FAILURE),
    };
    answers.send(&last).map_or(ExitCode::FAILURE, |()| code)
}

fn run(operation: Operation, answers: &mut Answers) -> Result<(), Failure> {
    let changed = match operation {
        Operation::Stat(path) => resolve(&path)?,
        Operation::Write { path, attributes } => content::write(&path, attributes.as_ref(), answers)?,
        Operation::MakeFolder(path) => changes::make_folder(resolve(&path)?)?,
        Operation::Move { from, to } => changes::rename(&resolve(&from)?, resolve(&to)?)?,
        Operation::List { path, depth } => return entries::list(&resolve(&path)?, depth, answers),
        Operation::Read(path) => return content::read(&resolve(&path)?, answers),
        Operation::Remove { path, recursive } => return changes::remove(&resolve(&path)?, recursive),
        Operation::Watch(wanted) => return watch::follow(&wanted, answers),
        Operation::StartWatcher { id, watch } => return watcher::start(&id, &watch, answers),
        Operation::FetchChanges(id) => return watcher::ask(&id, watcher::FETCH, answers),
        Operation::StopWatcher(id) => return watcher::ask(&id, watcher::STOP, answers),
        Operation::Connect(port) => return port::relay(port, answers),
        Operation::LoggedIn(operation) => {
            paths::go_home();
            return run(*operation, answers);
        }
    };
    let entry = Describer::new().entry(&changed).map_err(answers::at("find", &changed))?;
    answers.add(&Answer::Entry(entry))
}

//! What node, agent, netd and the name server share: reading settings, logging, start and exit.
//!
//! A program has one struct with its settings, which derives `Deserialize` and `clap::Args`.
//!
//! 1. [`Program::read`] fills it from the file and from variables. An invalid value is recorded and skipped.
//! 2. The program adds its options, and records further problems with [`Reading::wrong`].
//! 3. [`Reading::finish`] returns all problems at once, or the [`Loaded`] settings.
//! 4. [`Program::main`] reports the problems, or runs the program.
//!
//! [`Program::options`] parses the command line. It also lists options whose values have the wrong type.
//!
//! A new table is a field of that struct. Its variables and its rows in [`mod@reference`] follow from its
//! type. [`table!`] defines a table of numbers with their defaults and ranges.
#![forbid(unsafe_code)]

mod file;
mod layers;
mod loaded;
pub mod log;
mod options;
mod problem;
mod process;
mod read;
pub mod reference;
pub mod runs;
mod shape;
mod table;

pub use loaded::{Changes, Loaded, NEEDS_RESTART};
pub use problem::{Problem, Problems};
pub use process::{notify_ready, worker_threads};
pub use read::Reading;
pub use table::Number;

/// Describes one program to the code for settings and logging.
#[derive(Debug)]
pub struct Program {
    /// Its name.
    pub name: &'static str,
    /// The prefix of its environment variables, such as `BLIXARD_NODE_`.
    pub prefix: &'static str,
    /// A further variable for `log.level`, which other programs read too.
    pub log_variable: &'static str,
    /// Levels for a library that logs too much. They apply unless `log.level` names that library.
    pub quiet: &'static str,
    /// Settings and tables that change without a restart, besides those of the log. `LIST.KEY` names a key of
    /// all tables in a list. It changes only while the rest of that list is as it was at the start.
    pub live: &'static [&'static str],
    /// Its tables that [`table!`] defines, by their keys.
    pub tables: &'static [(&'static str, &'static [Number])],
}

impl Program {
    /// The variable for a setting.
    fn variable(&self, key: &str) -> String {
        format!("{}{}", self.prefix, key.replace(['.', '-'], "_").to_ascii_uppercase())
    }

    fn is_live(&self, key: &str) -> bool {
        let covers =
            |live: &&str| key.strip_prefix(live).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
        log::LIVE.contains(&key) || self.live.iter().any(covers)
    }

    /// The numbers in its tables, by their whole keys.
    fn numbers(&self) -> impl Iterator<Item = (String, &'static Number)> {
        self.tables.iter().flat_map(|&(table, numbers)| {
            numbers.iter().map(move |number| (format!("{table}.{}", number.name.replace('_', "-")), number))
        })
    }
}

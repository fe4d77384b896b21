//! The options of `blixard run` that the fields of a request stand for. Their parsers are the only checks
//! and the only translation of these values.

use std::error::Error as _;
use std::fmt::Display;

use blixard_cli_base::options::run::RunOptions;
use clap::{Args, Command, FromArgMatches};

use crate::error::{Error, Result};
use crate::fields::Fields;

/// Most options of a request, and most entries of its other lists.
const ENTRIES_MAX: usize = 4096;

/// Refuses a list whose checks would keep the gateway from its other clients.
pub fn check_length(what: &str, length: usize) -> Result<()> {
    if length > ENTRIES_MAX {
        return Err(Error::invalid(format!("{what}: more than {ENTRIES_MAX} entries")));
    }
    Ok(())
}

/// Options, each with the path of its field.
#[derive(Default)]
pub struct Line(Vec<(String, String)>);

impl Line {
    pub fn add(&mut self, field: &str, option: &str, value: impl Display) {
        self.0.push((field.to_owned(), format!("--{option}={value}")));
    }

    /// Takes fields that have the texts of options, alone or in a list. `table` has a field and its option in
    /// each pair of words.
    pub fn texts(&mut self, fields: &mut Fields, table: &str) -> Result<()> {
        let words = Vec::from_iter(table.split_whitespace());
        for [name, option] in words.as_chunks().0 {
            for value in fields.words(name)?.into_iter().flatten().filter(|value| !value.is_empty()) {
                self.add(&fields.path(name), option, value);
            }
        }
        Ok(())
    }

    /// Takes a number, unless it is zero.
    pub fn number<T: Display>(
        &mut self,
        fields: &mut Fields,
        name: &str,
        option: &str,
        show: impl Fn(i64) -> T,
    ) -> Result<()> {
        if let Some(number) = fields.number(name)? {
            self.add(&fields.path(name), option, show(number));
        }
        Ok(())
    }

    /// Takes a boolean, unless it is false.
    pub fn flag(&mut self, fields: &mut Fields, name: &str, option: &str) -> Result<()> {
        if fields.take(name)? {
            self.0.push((fields.path(name), format!("--{option}")));
        }
        Ok(())
    }

    /// The error names all fields whose values are refused.
    pub fn parse(&self) -> Result<RunOptions> {
        check_length("the settings of the container", self.0.len())?;
        let mut command = RunOptions::augment_args(Command::new("run").no_binary_name(true));
        parse(&mut command, &self.0).map_err(|whole| {
            let alone = |one: &(String, String)| {
                Some(format!("{}: {}", one.0, reason(&parse(&mut command, std::slice::from_ref(one)).err()?)))
            };
            let all = Vec::from_iter(self.0.iter().filter_map(alone).take(16));
            Error::invalid(if all.is_empty() { reason(&whole) } else { all.join("; ") })
        })
    }
}

fn parse(command: &mut Command, options: &[(String, String)]) -> Result<RunOptions, clap::Error> {
    let words = options.iter().map(|(_, word)| word.as_str()).chain(["image"]);
    RunOptions::from_arg_matches_mut(&mut command.try_get_matches_from_mut(words)?)
}

fn reason(error: &clap::Error) -> String {
    let first_line =
        || error.render().to_string().lines().next().unwrap_or_default().trim_prefix("error: ").to_owned();
    error.source().map_or_else(first_line, ToString::to_string)
}

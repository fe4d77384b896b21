//! Parses the command line so that a wrong option does not hide other problems.

use std::error::Error as _;
use std::ffi::{OsStr, OsString};

use clap::Parser;
use clap::error::{ContextKind, ErrorKind};
use serde::de::DeserializeOwned;

use crate::read::allowed;
use crate::shape::{self, Kind};
use crate::{Problem, Problems, Program};

impl Program {
    /// Like [`Parser::parse`], for options `O` that contain the settings `S`. If options are wrong, it
    /// lists them with the problems that `check` finds in the rest, and ends the process as clap does.
    pub fn options<O: Parser, S: DeserializeOwned>(&self, check: impl FnOnce(O) -> Option<Problems>) -> O {
        let mut words: Vec<OsString> = std::env::args_os().collect();
        let first = match O::try_parse_from(&words) {
            Ok(options) => return options,
            Err(error) => error,
        };
        let (command, settings) = (O::command(), shape::settings::<S>());
        let mut problems = Vec::new();
        // clap stops at the first wrong option, so each one is removed and the rest is parsed again.
        let rest = loop {
            match O::try_parse_from(&words) {
                Ok(options) => break options,
                Err(error) => match take_out(&mut words, &error, &command, &settings) {
                    Some(problem) => problems.push(problem),
                    None if problems.is_empty() || !error.use_stderr() => first.exit(),
                    None => {
                        Problems(problems).print(self);
                        error.exit()
                    }
                },
            }
        };
        problems.extend(check(rest).into_iter().flat_map(|found| found.0));
        Problems(problems).print(self);
        std::process::exit(first.exit_code())
    }
}

/// Removes the option that `error` refuses, and describes it. Returns `None` unless the error is about a
/// long option that is unknown or lacks its value, or about the value of a setting.
fn take_out(
    words: &mut Vec<OsString>,
    error: &clap::Error,
    command: &clap::Command,
    settings: &[(String, Kind)],
) -> Option<Problem> {
    if error.kind() == ErrorKind::UnknownArgument {
        return take_out_unknown(words, error, command);
    }
    if !matches!(error.kind(), ErrorKind::InvalidValue | ErrorKind::ValueValidation) {
        return None;
    }
    // For example `--lease <MS>`.
    let usage = error.get(ContextKind::InvalidArg)?.to_string();
    let option = usage.split(' ').next()?;
    let value = error.get(ContextKind::InvalidValue)?.to_string();
    let long = option.strip_prefix("--")?;
    let lacks_value =
        |(at, word): (usize, &OsString)| word == option && !words.get(at + 1).is_some_and(is_value);
    if let Some(at) = words.iter().enumerate().position(lacks_value) {
        words.remove(at);
        return Some(Problem::new(option, None, "has no value", &usage));
    }
    let id = command.get_arguments().find(|argument| argument.get_long() == Some(long))?.get_id().as_str();
    let (key, kind) = settings.iter().find(|(key, _)| key.replace('-', "_") == id)?;

    let place = |wanted: &[&str]| {
        let is_wanted =
            |found: &[OsString]| found.iter().zip(wanted).all(|(word, text)| word.to_str() == Some(*text));
        words.windows(wanted.len()).position(is_wanted).map(|at| at..at + wanted.len())
    };
    let joined = format!("{option}={value}");
    let found = place(&[option, value.as_str()]).or_else(|| place(&[joined.as_str()]))?;
    words.drain(found);

    let cause = error.source().map_or_else(|| "is not valid".to_owned(), |source| source.to_string());
    let (reason, expected) = match kind {
        Kind::Choice(_) => ("is not known", ""),
        Kind::Number if value.parse::<u128>().is_err() => ("has the wrong type", "u64"),
        Kind::Number => (cause.as_str(), "u64"),
        _ => (cause.as_str(), ""),
    };
    let problem = Problem::new(key, Some(&value), reason, &allowed(&cause, expected, Some(*kind)));
    Some(Problem { origin: Some(option.to_owned()), ..problem })
}

/// Removes an unknown option and its value. The value is not shown, because it may be a secret.
fn take_out_unknown(
    words: &mut Vec<OsString>,
    error: &clap::Error,
    command: &clap::Command,
) -> Option<Problem> {
    let option = error.get(ContextKind::InvalidArg)?.to_string();
    let long = option.strip_prefix("--")?;
    // For an option on the wrong side of a subcommand, clap's message shows the right usage.
    let mut known = command.get_subcommands().chain([command]).flat_map(clap::Command::get_arguments);
    if known.any(|argument| argument.get_long() == Some(long)) {
        return None;
    }
    let at =
        words.iter().position(|word| word.to_string_lossy().split('=').next() == Some(option.as_str()))?;
    if words.remove(at) == option.as_str()
        && words.get(at).is_some_and(|next| is_value(next) && command.find_subcommand(next).is_none())
    {
        words.remove(at);
    }
    let similar = error.get(ContextKind::SuggestedArg).map(|similar| format!(", such as {similar}"));
    let allowed = format!("the options that --help lists{}", similar.unwrap_or_default());
    Some(Problem::new(option.split_whitespace().next()?, None, "there is no such option", &allowed))
}

fn is_value(word: impl AsRef<OsStr>) -> bool {
    !word.as_ref().as_encoded_bytes().starts_with(b"--")
}

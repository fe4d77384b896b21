//! Parses the command line so that a wrong option does not hide other problems.

use std::error::Error as _;
use std::ffi::{OsStr, OsString};

use clap::Parser;
use clap::error::{ContextKind, ErrorKind};
use serde::de::DeserializeOwned;

use crate::read::allowed;
use crate::shape::{self, Kind};
use crate::{Problem, Problems, Program};

/// Most wrong options that are listed. Each one needs another parse of the command line.
const PROBLEMS_MAX: usize = 50;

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
                Err(error) => match take_out(&mut words, &error, &command, &settings)
                    .or_else(|| take_out_misused(&mut words, &error, &command))
                    .filter(|_| problems.len() < PROBLEMS_MAX)
                {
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
    if !option.starts_with("--") || place_of(&option, command).is_some() {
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

/// Removes a repeated or misplaced option, an unknown short one, a flag with a value, or a stray word. Values
/// and stray words are not shown, because they may be secrets.
fn take_out_misused(
    words: &mut Vec<OsString>,
    error: &clap::Error,
    command: &clap::Command,
) -> Option<Problem> {
    // clap reports no position. The mistake is the last word of the shortest prefix with the same error.
    let has_error = |last: &usize| {
        let parsed = command.clone().try_get_matches_from(words.iter().take(last + 1));
        parsed.is_err_and(|found| found.kind() == error.kind())
    };
    let last = (1..words.len()).find(has_error)?;
    let word = words.get(last)?.to_string_lossy();
    let usage = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let option = usage.split([' ', '=']).next().unwrap_or_default();
    let is_option = word.starts_with('-');
    let mut taken = last..=last;
    let (field, reason, allowed) = match error.kind() {
        ErrorKind::ArgumentConflict
            if error.get(ContextKind::PriorArg) == error.get(ContextKind::InvalidArg) =>
        {
            taken = last - usize::from(!word.starts_with(option))..=last;
            (option, "is given more than once", "one value".to_owned())
        }
        ErrorKind::TooManyValues => (option, "takes no value", option.to_owned()),
        ErrorKind::UnknownArgument if is_option => {
            let next = words.get(last + 1).filter(|next| command.find_subcommand(next).is_none());
            taken = last..=last + usize::from(word == option && next.is_some_and(is_value));
            match place_of(option, command) {
                Some(place) => (option, "is in the wrong place", place),
                None => (option, "there is no such option", "the options that --help lists".to_owned()),
            }
        }
        ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand => {
            let similar = error.get(ContextKind::SuggestedSubcommand).map(|name| format!(", such as {name}"));
            let allowed = format!("what --help lists{}", similar.unwrap_or_default());
            ("command line", "has an unexpected argument", allowed)
        }
        _ => return None,
    };
    words.drain(taken);
    Some(Problem::new(field, None, reason, &allowed))
}

/// Where on the command line a long option belongs. Returns `None` if there is no such option.
fn place_of(option: &str, command: &clap::Command) -> Option<String> {
    let long = option.strip_prefix("--")?;
    let has = |one: &clap::Command| one.get_arguments().any(|argument| argument.get_long() == Some(long));
    match command.get_subcommands().find(|one| has(one)) {
        Some(one) => Some(format!("after `{}`", one.get_name())),
        None => has(command).then(|| "before the command".to_owned()),
    }
}

fn is_value(word: impl AsRef<OsStr>) -> bool {
    !word.as_ref().as_encoded_bytes().starts_with(b"--")
}

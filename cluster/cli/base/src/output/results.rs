//! Prints what commands of several nouns have in common: lists, details, and the names of what was changed.

use blixard_workflow::REQUESTS_AT_ONCE;
use futures::StreamExt;
use serde::Serialize;

use super::{Output, gathered, sorted};
use crate::error::{CliError, code};

/// Characters of a digest that a table shows.
const SHORT_DIGEST: usize = 19;

/// Prints a list in the requested format. `table` gets whether the table is wide.
pub fn list<T: Serialize>(
    output: Output,
    items: &[T],
    name: impl Fn(&T) -> String,
    table: impl FnOnce(bool) -> String,
) -> Result<(), CliError> {
    if gathered::is_on() {
        let values = items.iter().filter(|_| output.structured()).map(sorted).collect::<Result<_, _>>()?;
        let (names, table) = (items.iter().map(name).collect(), table(output.wide()));
        gathered::add(|listing| (listing.values, listing.names, listing.table) = (values, names, table));
        Ok(())
    } else if output.structured() {
        output.value(&items)
    } else if output.names_only() {
        items.iter().try_for_each(|item| output.line(&name(item)))
    } else {
        output.text(&table(output.wide()))
    }
}

/// Prints an object that was created: its name, or all details as JSON or YAML.
pub fn created(output: Output, view: &impl Serialize, name: &str) -> Result<u8, CliError> {
    if output.structured() {
        output.value(view)?;
    } else {
        output.line(name)?;
    }
    Ok(0)
}

/// Runs `change` for several names at once, and prints the names that it returns. Returns the exit code of
/// the first error.
pub async fn change_each(
    output: Output,
    names: &[String],
    change: impl AsyncFn(String) -> Result<String, CliError>,
) -> Result<u8, CliError> {
    change_some(REQUESTS_AT_ONCE, output, names, change).await
}

/// Like [`change_each`], with at most so many changes at once. With 1, each may depend on those before it.
pub async fn change_some(
    at_once: usize,
    output: Output,
    names: &[String],
    change: impl AsyncFn(String) -> Result<String, CliError>,
) -> Result<u8, CliError> {
    let results =
        futures::stream::iter(names).map(|name| change(name.clone())).buffered(at_once).collect().await;
    let (changed, code) = report_errors(output, results);
    lines(output, &changed)?;
    Ok(code)
}

/// Prints all details of each name, as an array. Returns the exit code of the first error.
pub async fn inspect_each<T: Serialize>(
    output: Output,
    names: &[String],
    get: impl AsyncFn(String) -> Result<T, CliError>,
) -> Result<u8, CliError> {
    let results =
        futures::stream::iter(names).map(|name| get(name.clone())).buffered(REQUESTS_AT_ONCE).collect().await;
    let (views, code) = report_errors(output, results);
    output.value(&views)?;
    Ok(code)
}

/// Prints lines, or an array of them as JSON or YAML.
pub fn lines(output: Output, lines: &[String]) -> Result<(), CliError> {
    if output.structured() {
        output.value(&lines)
    } else {
        lines.iter().try_for_each(|line| output.line(line))
    }
}

/// Prints the errors. Returns the other results, and the exit code of the first error or 0.
pub fn report_errors<T>(output: Output, results: Vec<Result<T, CliError>>) -> (Vec<T>, u8) {
    let mut first = 0;
    let mut rest = vec![];
    for result in results {
        match result {
            Ok(value) => rest.push(value),
            Err(error) => {
                output.error(&error);
                first = if first == 0 { error.code().max(code::ERROR) } else { first };
            }
        }
    }
    (rest, first)
}

/// The digest, shortened unless the table is wide.
pub fn short_digest(digest: &str, wide: bool) -> String {
    if wide { digest.into() } else { digest.chars().take(SHORT_DIGEST).collect() }
}

//! Reads the files with variables of a compose project: `.env`, `env_file` and `label_file`.

use std::path::Path;

use super::reading::Reading;
use super::variables::{Unusable, Variables, expand};
use crate::error::ManifestError;
use crate::local::env_file;
use crate::node::NODE_BYTES;

/// What follows the name of a variable.
enum Written {
    /// Nothing: the variable has the value from the environment.
    Inherited,
    /// A value in single quotes.
    Literal(String),
    /// A value that may refer to other variables.
    Template(String),
}

/// Adds the variables of a file to `found`. Values may refer to `outer` variables, of which the first
/// wins, and then to those in `found`.
///
/// # Errors
/// The file cannot be read, or a line is not valid.
pub fn read(
    path: &Path,
    outer: &[&Variables],
    found: &mut Variables,
    reading: &mut Reading,
) -> Result<(), ManifestError> {
    let content = env_file::content(path)?;
    let text = env_file::with_line_feeds(&content);
    let of_outer = |name: &str| outer.iter().find_map(|variables| variables.get(name));
    let mut line = reading.notes.add_file(path) + 1;
    reading.count(line, text.len())?;
    let (mut counted, mut rest): (&str, &str) = (&text, skip_comments(&text));
    while !rest.is_empty() {
        line += counted.bytes().take(counted.len() - rest.len()).filter(|byte| *byte == b'\n').count();
        let (name, written, after) = statement(rest).map_err(|why| reading.wrong(line, why))?;
        (counted, rest) = (rest, skip_comments(after));
        let value = match written {
            Written::Inherited => of_outer(name).cloned(),
            Written::Literal(value) => Some(value),
            Written::Template(template) => {
                let look_up = |name: &str| of_outer(name).or_else(|| found.get(name)).map(String::as_str);
                Some(value(template, &look_up, line, reading)?)
            }
        };
        let Some(value) = value else { continue };
        if content.is_damaged(name) || content.is_damaged(&value) {
            return Err(reading.wrong(line, "the line is not UTF-8; save the file in that encoding"));
        }
        reading.count(line, NODE_BYTES + value.len())?;
        found.insert(name.to_owned(), value);
    }
    Ok(())
}

/// Like [`read`], for a file with `format: raw`, whose values are taken as they are.
///
/// # Errors
/// The file cannot be read, or a line is not valid.
pub fn read_raw(
    path: &Path,
    outer: &[&Variables],
    found: &mut Variables,
    reading: &mut Reading,
) -> Result<(), ManifestError> {
    let (text, line) = (env_file::content(path)?, reading.notes.add_file(path) + 1);
    reading.count(line, text.lossy().len())?;
    for (name, value) in env_file::parse(&text).map_err(|why| env_file::wrong(path, &why))? {
        if let Some(value) = value.or_else(|| outer.iter().find_map(|known| known.get(&name)).cloned()) {
            reading.count(line, NODE_BYTES + value.len())?;
            found.insert(name, value);
        }
    }
    Ok(())
}

fn value<'v>(
    template: String,
    look_up: &dyn Fn(&str) -> Option<&'v str>,
    line: usize,
    reading: &mut Reading,
) -> Result<String, ManifestError> {
    let mut missing = vec![];
    match expand(&template, look_up, &mut missing) {
        Ok(value) => {
            reading.notes.unset(line, &missing);
            Ok(value)
        }
        // A password may contain `${`.
        Err(Unusable::Malformed) => {
            let what = "is taken as it is, because `${` begins no variable; put it in single quotes";
            reading.notes.add(line, "the value", what);
            Ok(template)
        }
        Err(error) => Err(reading.wrong(line, error.to_string())),
    }
}

fn skip_comments(mut text: &str) -> &str {
    while let Some(comment) = text.trim_start_matches(blixard_text::is_blank).strip_prefix('#') {
        text = split_line(comment).1;
    }
    text.trim_start_matches(blixard_text::is_blank)
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// Reads one variable. Returns its name, its value and the rest of the file.
fn statement(text: &str) -> Result<(&str, Written, &str), &'static str> {
    let is_blank = |c: char| c.is_whitespace() && c != '\n';
    let text = text.strip_prefix("export").filter(|rest| rest.starts_with(is_blank)).unwrap_or(text);
    let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
    let name = name.trim();
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err("expected NAME=VALUE, with no space in the name; a value of several lines needs quotes");
    }
    let Some(rest) = rest.strip_prefix(['=', ':']) else { return Ok((name, Written::Inherited, rest)) };
    let rest = rest.trim_start_matches(is_blank);
    if let Some(rest) = rest.strip_prefix('\'') {
        let (value, rest) = split_quoted(rest, '\'')?;
        Ok((name, Written::Literal(value.replace("\\'", "'")), rest))
    } else if let Some(rest) = rest.strip_prefix('"') {
        let (value, rest) = split_quoted(rest, '"')?;
        Ok((name, Written::Template(unescaped(value)), rest))
    } else {
        let (line, rest) = split_line(rest);
        let value = line.split_once(" #").map_or(line, |(value, _)| value);
        Ok((name, Written::Template(value.trim_end().to_owned()), rest))
    }
}

/// Splits at the closing quote.
fn split_quoted(text: &str, quote: char) -> Result<(&str, &str), &'static str> {
    let mut is_escaped = false;
    let closes = |c: char| {
        let closes = c == quote && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        closes
    };
    let (value, rest) = text.split_once(closes).ok_or("the quote has no end; close it, or remove it")?;
    // In `'it's'`, the quote in the word belongs to the value.
    let is_in_word = rest.starts_with(|c: char| !c.is_whitespace() && c != '#');
    let later = is_in_word.then(|| split_line(rest).0.rfind(quote)).flatten();
    let longer = later.and_then(|at| text.get(..=value.len() + at).zip(rest.get(at + 1..)));
    Ok(longer.unwrap_or((value, rest)))
}

/// Replaces the escape sequences of a value in double quotes. Its variables are replaced afterwards.
fn unescaped(mut text: &str) -> String {
    const ESCAPES: [(char, &str); 10] = [
        ('a', "\x07"),
        ('b', "\x08"),
        ('f', "\x0c"),
        ('n', "\n"),
        ('r', "\r"),
        ('t', "\t"),
        ('v', "\x0b"),
        ('"', "\""),
        ('\\', "\\"),
        ('$', "$$"),
    ];
    let mut result = String::new();
    while let Some((before, after)) = text.split_once('\\') {
        result.push_str(before);
        let named = ESCAPES.iter().find_map(|(letter, value)| Some((*value, after.strip_prefix(*letter)?)));
        let octal = after.split_at_checked(4).filter(|_| after.starts_with('0'));
        let octal = octal.and_then(|(digits, rest)| Some((u8::from_str_radix(digits, 8).ok()?, rest)));
        text = if let Some((code, rest)) = octal {
            result.push(code.into());
            rest
        } else {
            let (value, rest) = named.unwrap_or(("\\", after));
            result.push_str(value);
            rest
        };
    }
    result + text
}

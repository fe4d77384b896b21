//! Values of the files with variables that compose reads: `.env` and `env_file`.

use std::path::Path;

use super::variables::expanded;
use crate::error::CliError;
use crate::local::env_file;

/// Reads a file. Values may have quotes, comments and other variables, which `known` or earlier lines set.
///
/// # Errors
/// The file cannot be read, or a line is not valid.
pub fn read(path: &Path, known: &dyn Fn(&str) -> Option<String>) -> Result<Vec<(String, String)>, CliError> {
    let mut variables = vec![];
    for (name, text) in env_file::read(path)? {
        let value = value(&text, &|name| known(name).or_else(|| find(&variables, name)));
        variables.push((name, value));
    }
    Ok(variables)
}

/// The last value of a variable.
pub fn find(variables: &[(String, String)], name: &str) -> Option<String> {
    variables.iter().rev().find(|(known, _)| known == name).map(|(_, value)| value.clone())
}

fn value(text: &str, look_up: &dyn Fn(&str) -> Option<String>) -> String {
    let text = text.trim();
    let inner = |quote| {
        text.strip_prefix(quote).and_then(|rest: &str| rest.rsplit_once(quote)).map(|(inner, _)| inner)
    };
    if let Some(inner) = inner('\'') {
        return inner.to_owned();
    }
    // A password may have a dollar sign that begins no variable.
    let expanded = |text: &str| expanded(text, look_up).unwrap_or_else(|_| text.to_owned());
    match inner('"') {
        // Keys in PEM format are written in one line.
        Some(inner) => expanded(inner).replace("\\n", "\n").replace("\\\"", "\""),
        None => expanded(text.split_once(" #").map_or(text, |(value, _)| value.trim_end())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_comments_and_variables_work_as_in_compose() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(".env");
        for (text, expected) in [
            ("a", "a"),
            ("\"a b\" # c", "a b"),
            ("'a#b$USER'", "a#b$USER"),
            (r#""a\nb \"c\"""#, "a\nb \"c\""),
            ("a # b", "a"),
            ("a#b", "a#b"),
            ("\"", "\""),
            ("postgres://${USER}:$PASSWORD@db", "postgres://me:secret@db"),
            ("${NO:-usual}", "usual"),
            ("5$", "5$"),
        ] {
            std::fs::write(&path, format!("PASSWORD=secret\r\nexport X={text}\r\n")).unwrap();
            let variables = read(&path, &|name| (name == "USER").then(|| "me".to_owned())).unwrap();
            assert_eq!(find(&variables, "X").as_deref(), Some(expected), "{text}");
        }
    }
}

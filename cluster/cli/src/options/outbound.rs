//! Outbound rules as options and files have them: with the words `none` and `all`.

use blixard_api::outbound::Rule;

use crate::error::CliError;

/// Reads a list of rules. `None`: everything is allowed.
///
/// # Errors
/// Which rule is wrong, and why.
pub fn parse(words: &[String]) -> Result<Option<Vec<Rule>>, String> {
    let rule = |word: &String| match word.as_str() {
        "none" | "all" => Err(format!("`{word}` cannot be combined with other rules")),
        _ => word.parse::<Rule>().map_err(|why| format!("{word:?}: {why}")),
    };
    match words {
        [word] if word == "all" => Ok(None),
        [word] if word == "none" => Ok(Some(Vec::new())),
        _ => words.iter().map(rule).collect::<Result<_, _>>().map(Some),
    }
}

/// Like [`parse`], for a command line. There, no words mean that the option is absent.
///
/// # Errors
/// A rule is wrong.
pub fn of_arguments(words: &[String]) -> Result<Option<Vec<Rule>>, CliError> {
    let suggestion = "`blixard outbound set --help` shows the forms of rules".into();
    let rules = parse(words).map_err(|message| CliError::Usage { message, suggestion })?;
    Ok(rules.filter(|_| !words.is_empty()))
}

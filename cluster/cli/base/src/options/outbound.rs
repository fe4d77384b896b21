//! Outbound rules as options have them: with the words `none` and `all`.

use blixard_api::outbound::Rule;
use blixard_manifest::syntax::network::parse_rules;

use crate::error::CliError;

/// Reads the rules of a command line. No words mean that the option is absent.
///
/// # Errors
/// A rule is wrong.
pub fn of_arguments(words: &[String]) -> Result<Option<Vec<Rule>>, CliError> {
    let suggestion = "`blixard outbound set --help` shows the forms of rules".into();
    let rules = parse_rules(words).map_err(|message| CliError::Usage { message, suggestion })?;
    Ok(rules.filter(|_| !words.is_empty()))
}

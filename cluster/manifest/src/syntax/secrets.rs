//! The use of a secret of the project.

use blixard_api::secret::{SecretUse, check_secret_name};

/// Reads `NAME` or `NAME=VARIABLE`.
///
/// # Errors
/// The name has another form.
pub fn parse_use(text: &str) -> Result<SecretUse, String> {
    let (name, env) = text.split_once('=').map_or((text, None), |(name, env)| (name, Some(env.to_owned())));
    check_secret_name(name).map_err(|form| format!("the name of a secret {form}"))?;
    Ok(SecretUse { name: name.to_owned(), env, ..SecretUse::default() })
}

//! Options of `run` and `update` that give secrets to a VM.

use blixard_api::secret::SecretUse;
use blixard_manifest::syntax::secrets::parse_use;
use clap::Args;

use crate::error::CliError;

/// Options of `run` and `update` that give a VM secrets.
#[derive(Debug, Args)]
pub struct SecretOptions {
    /// Secret of the project, as the file /run/secrets/NAME or in the variable named VARIABLE; `none` for
    /// none
    ///
    /// In `update`, `none` removes all secrets from the VM. Can be repeated.
    #[arg(long, value_name = "NAME[=VARIABLE]", value_parser = parse_use)]
    pub secret: Vec<SecretUse>,
    /// Signal that the workload gets when one of these files has changed, for example HUP
    ///
    /// It needs a secret that is a file.
    #[arg(long, value_name = "SIGNAL", requires = "secret")]
    pub secret_signal: Option<String>,
}

impl SecretOptions {
    /// Whether the VM is to have no secrets.
    pub fn is_none(&self) -> bool {
        matches!(self.secret.as_slice(), [only] if only.name == "none" && only.env.is_none())
    }

    /// Checks that the signal has a file to which it belongs.
    ///
    /// # Errors
    /// No secret is passed as a file.
    pub fn check(&self) -> Result<(), CliError> {
        if self.secret_signal.is_none() || self.uses().iter().any(|used| used.env.is_none()) {
            return Ok(());
        }
        Err(CliError::Usage {
            message: "--secret-signal needs a secret that is a file: variables change only at a start".into(),
            suggestion: "pass the secret as --secret NAME, or leave out --secret-signal".into(),
        })
    }

    /// The secrets that are given.
    pub fn uses(&self) -> Vec<SecretUse> {
        let with_signal = |used: &SecretUse| {
            let signal = self.secret_signal.clone().filter(|_| used.env.is_none());
            SecretUse { signal, ..used.clone() }
        };
        self.secret.iter().filter(|_| !self.is_none()).map(with_signal).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_a_file_with_the_signal_or_a_variable() {
        let uses = |texts: &[&str]| {
            let secret = texts.iter().map(|text| parse_use(text).unwrap()).collect();
            serde_json::to_string(&SecretOptions { secret, secret_signal: Some("HUP".into()) }.uses())
                .unwrap()
        };
        assert_eq!(
            uses(&["tls.key", "db=PW"]),
            r#"[{"name":"tls.key","signal":"HUP"},{"name":"db","env":"PW"}]"#
        );
        assert_eq!(uses(&["none"]), "[]");
        assert!(parse_use("../db").is_err());
    }

    #[test]
    fn a_signal_without_a_file_is_refused() {
        let check = |text: &str| {
            SecretOptions { secret: vec![parse_use(text).unwrap()], secret_signal: Some("HUP".into()) }
                .check()
        };
        assert!(check("db").is_ok());
        assert!(check("db=PW").is_err() && check("none").is_err());
    }
}

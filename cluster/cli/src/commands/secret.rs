//! `secret`: values that only the workloads of VMs can read.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use blixard_api::endpoint;
use blixard_api::secret::{SecretView, VALUE_BYTES_MAX, check_secret_name};
use clap::Subcommand;

use crate::error::CliError;
use crate::output::results::{change_each, created, list};
use crate::output::{Table, printable};
use crate::remote::context::Context;
use crate::units::{now_ms, show_age};

/// `secret …`
#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Create a secret or change its value, from a file or from standard input
    Set {
        /// Name
        name: String,
        /// File with the value; - is standard input [default: -]
        file: Option<PathBuf>,
    },
    /// List the secrets of the project, and how many running VMs have their present values
    #[command(visible_alias = "list")]
    Ls,
    /// Remove secrets that no VM and no job uses
    #[command(visible_alias = "remove")]
    Rm {
        /// Names
        #[arg(required = true, value_name = "SECRET")]
        names: Vec<String>,
    },
    /// Encrypt the secrets of all projects with a new key
    RotateKey,
}

/// `secret`.
pub async fn secret(context: &Context, command: SecretCommand) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.borrowed());
    match command {
        SecretCommand::Set { name, file } => {
            check_new_name(&name)?;
            let view = client
                .call(endpoint::PutSecret.at((project, &name)).bytes(read_value(&name, file.as_deref())?))
                .await?;
            created(context.output, &view, &view.name)
        }
        SecretCommand::Ls => {
            let secrets = client.call(endpoint::ListSecrets.at([project])).await?.items;
            list(
                context.output,
                &secrets,
                |secret| secret.name.clone(),
                |wide| table(&secrets, wide, now_ms()),
            )?;
            for secret in &secrets {
                if let Some(problem) = &secret.problem {
                    context.output.note(&printable(&format!("{}: {problem}", secret.name)));
                }
            }
            Ok(0)
        }
        SecretCommand::Rm { names } => {
            let remove = async |name: String| {
                client.call(endpoint::DeleteSecret.at((project, &name))).await?;
                Ok(name)
            };
            change_each(context.output, &names, remove).await
        }
        SecretCommand::RotateKey => {
            let rotated = client.call(endpoint::RotateSecretKey.at([])).await?;
            context.output.note("Keep a copy of the new key: it is in the folder secret-keys of each node.");
            created(context.output, &rotated, &rotated.key)
        }
    }
}

/// Checks the name for `set`. A wrong one is neither repeated nor sent, because it may contain the value.
fn check_new_name(name: &str) -> Result<(), CliError> {
    let message = match check_secret_name(name) {
        Ok(()) if name == "none" => {
            "a secret cannot be named none: --secret none means no secrets".to_owned()
        }
        Ok(()) => return Ok(()),
        Err(_) if name.contains('=') => {
            "the value is read from a file or a pipe, not from NAME=VALUE".to_owned()
        }
        Err(form) => format!("the name of a secret {form}"),
    };
    let suggestion =
        "printf %s \"$VALUE\" | blixard secret set NAME, or: blixard secret set NAME FILE".into();
    Err(CliError::Usage { message, suggestion })
}

/// Reads a value. It is no argument, because other users and the shell's history would see that.
fn read_value(name: &str, file: Option<&Path>) -> Result<Vec<u8>, CliError> {
    let usage = |message: String| CliError::Usage {
        message,
        suggestion: format!(
            "printf %s \"$VALUE\" | blixard secret set {name}, or: blixard secret set {name} FILE"
        ),
    };
    let source: Box<dyn Read> = match file.filter(|file| *file != Path::new("-")) {
        // The argument is not repeated, because it may be the value.
        Some(file) => Box::new(
            File::open(file)
                .map_err(|error| usage(format!("cannot open the file with the value: {error}")))?,
        ),
        None if io::stdin().is_terminal() => {
            return Err(usage("the value is read from a file or a pipe: a terminal would show it".into()));
        }
        None => Box::new(io::stdin()),
    };
    let mut value = Vec::new();
    let most = u64::try_from(VALUE_BYTES_MAX).unwrap_or(u64::MAX);
    let read = source.take(most.saturating_add(1)).read_to_end(&mut value);
    match read.map_err(|error| CliError::local("cannot read the value", error))? {
        0 => Err(usage("the value is empty".into())),
        1..=VALUE_BYTES_MAX => Ok(value),
        _ => Err(usage(format!("the value is longer than {VALUE_BYTES_MAX} bytes"))),
    }
}

fn table(secrets: &[SecretView], wide: bool, now_ms: u64) -> String {
    let mut table = if wide {
        Table::new(&["NAME", "UPDATED", "VMS", "UP TO DATE", "GENERATION", "KEY"])
    } else {
        Table::new(&["NAME", "UPDATED", "VMS", "UP TO DATE"])
    };
    for secret in secrets {
        let current = secret.current.filter(|_| secret.running > 0);
        let mut row = vec![
            secret.name.clone(),
            show_age(now_ms.saturating_sub(secret.updated_at_ms)),
            secret.vms.to_string(),
            current.map(|current| format!("{current} of {} running", secret.running)).unwrap_or_default(),
        ];
        if wide {
            row.extend([secret.generation.to_string(), secret.key.clone()]);
        }
        table.row(row);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_a_value_is_refused_and_not_repeated() {
        let text = check_new_name("db=hunter2").unwrap_err().to_text();
        assert!(text.contains("pipe") && !text.contains("hunter2"), "{text}");
        assert!(check_new_name("db").is_ok() && check_new_name("none").is_err());
    }

    #[test]
    fn a_value_is_taken_byte_for_byte_and_one_given_as_an_argument_is_not_repeated() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(file.path(), bytes).unwrap();
            read_value("db", Some(file.path())).map_err(|error| error.to_text())
        };
        assert_eq!(read(b"\0a\n").unwrap(), b"\0a\n");
        assert!(read(b"").unwrap_err().contains("empty"));
        assert!(read(&vec![0; VALUE_BYTES_MAX + 1]).unwrap_err().contains("longer"));
        let text = read_value("db", Some(Path::new("hunter2"))).unwrap_err().to_text();
        assert!(text.contains("cannot open") && !text.contains("hunter2"), "{text}");
    }
}

//! The options that name a folder or a bucket for backups, with its credentials.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use blixard_api::backup::PutBackupTarget;
use blixard_api::backup_place::GivenPlace;
use blixard_text::Text;
use clap::Args;

use crate::error::CliError;

/// A folder or a bucket.
#[derive(Debug, Clone, Args)]
pub struct PlaceOptions {
    /// /FOLDER, s3://BUCKET/PREFIX or s3:https://HOST/BUCKET/PREFIX
    ///
    /// A folder is one of the hosts, not of this computer. It must exist, and the user `blixard` must be able
    /// to write to it. A bucket must exist too. The prefix is optional.
    pub place: String,
    /// File with the recovery key of the cluster that has used this place; - is standard input
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Server for s3://BUCKET [env: AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL] [default: Amazon S3]
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
    /// Region of the bucket [env: AWS_REGION, AWS_DEFAULT_REGION] [default: us-east-1]
    #[arg(long)]
    pub region: Option<String>,
    /// Id of the access key for the bucket [env: AWS_ACCESS_KEY_ID]
    #[arg(long, value_name = "ID")]
    pub access_key: Option<String>,
    /// File with the secret of the access key; - is standard input [env: AWS_SECRET_ACCESS_KEY]
    ///
    /// The variable has the secret itself.
    #[arg(long, value_name = "FILE")]
    pub secret_key_file: Option<PathBuf>,
    /// File with certificate authorities for the bucket's server (PEM), besides those of the hosts
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
}

impl PlaceOptions {
    /// Reads the files and the variables. The result does not ask to be the default target.
    pub fn request(&self) -> Result<PutBackupTarget, CliError> {
        let from_input = [&self.key_file, &self.secret_key_file, &self.ca_file].into_iter().flatten();
        if from_input.filter(|file| is_input(file)).count() > 1 {
            return Err(usage("only one file can be standard input", "name a file for the others"));
        }
        let given = GivenPlace {
            place: self.place.clone(),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            access_key: self.access_key.clone(),
            secret_key: read("--secret-key-file", self.secret_key_file.as_deref())?,
            ca_pem: read("--ca-file", self.ca_file.as_deref())?,
        };
        let request = given.request(|name| std::env::var(name).ok());
        let request = request.map_err(|error| usage(error.message, error.suggestion))?;
        Ok(PutBackupTarget { recovery_key: read("--key-file", self.key_file.as_deref())?, ..request })
    }
}

fn usage(message: impl Into<String>, suggestion: impl Into<String>) -> CliError {
    CliError::Usage { message: message.into(), suggestion: suggestion.into() }
}

fn is_input(file: &Path) -> bool {
    file == Path::new("-")
}

/// The text of the file that an option names. Messages do not repeat its name, because it may be the secret.
pub fn read(option: &str, file: Option<&Path>) -> Result<Option<String>, CliError> {
    let Some(file) = file else { return Ok(None) };
    let forms = format!("{option} FILE, or a pipe and {option} -");
    if is_input(file) && io::stdin().is_terminal() {
        return Err(usage(
            format!("{option} does not read from a terminal, which would show the text"),
            forms,
        ));
    }
    let text = blixard_text::read_argument(file, 1).and_then(Text::intact);
    let text = text.map_err(|error| CliError::local(format!("cannot read the file of {option}"), error))?;
    match text.trim() {
        "" => Err(usage(format!("the file of {option} is empty"), forms)),
        text => Ok(Some(text.to_owned())),
    }
}

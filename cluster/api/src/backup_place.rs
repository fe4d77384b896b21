//! Reads the place of a backup target as users write it, for the command line and the node's options. Pure.

use std::path::{Path, PathBuf};

use crate::backup::{PutBackupTarget, TargetBucket, TargetPlace};

const FORMS: &str = "/FOLDER, s3://BUCKET/PREFIX or s3:https://HOST/BUCKET/PREFIX";
const CREDENTIALS: &str = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; sudo drops them without \
    --preserve-env=AWS_ACCESS_KEY_ID,AWS_SECRET_ACCESS_KEY";
const AMAZON: &str = "https://s3.amazonaws.com";
/// Servers without regions accept this one.
const DEFAULT_REGION: &str = "us-east-1";

/// Why a place cannot be read. It does not repeat the place, which may be a URL with a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct PlaceError {
    /// What is wrong.
    pub message: &'static str,
    /// What to try.
    pub suggestion: &'static str,
}

/// A place, and the options that were given with it. They take precedence over variables.
#[derive(Clone, Default)]
pub struct GivenPlace {
    /// A folder, or a bucket as restic or the tools of AWS name it.
    pub place: String,
    /// The server for `s3://BUCKET`.
    pub endpoint: Option<String>,
    /// The region.
    pub region: Option<String>,
    /// The id of the access key.
    pub access_key: Option<String>,
    /// Its secret.
    pub secret_key: Option<String>,
    /// Certificate authorities, as PEM.
    pub ca_pem: Option<String>,
}

type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

fn refuse<T>(message: &'static str, suggestion: &'static str) -> Result<T, PlaceError> {
    Err(PlaceError { message, suggestion })
}

impl GivenPlace {
    /// Returns a request with the place and its secret key. `environment` returns the value of a variable.
    ///
    /// # Errors
    /// The text is no place, the options do not fit it, or a bucket has no credentials.
    pub fn request(
        self,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<PutBackupTarget, PlaceError> {
        let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
        let (place, secret_key) = match self.place.strip_prefix("s3:") {
            Some(address) => {
                let (bucket, secret) = self.bucket(address, &variable)?;
                (TargetPlace { folder: None, bucket: Some(bucket) }, Some(secret))
            }
            None => (TargetPlace { folder: Some(self.folder()?), bucket: None }, None),
        };
        Ok(PutBackupTarget { place, secret_key, ..PutBackupTarget::default() })
    }

    fn folder(&self) -> Result<String, PlaceError> {
        if !self.place.starts_with('/') {
            return refuse("the place is neither an absolute path nor a bucket", FORMS);
        }
        let options = [&self.endpoint, &self.region, &self.access_key, &self.secret_key, &self.ca_pem];
        if options.iter().any(|option| option.is_some()) {
            return refuse("the place is a folder, but some options are for a bucket", FORMS);
        }
        Ok(Path::new(&self.place).components().collect::<PathBuf>().display().to_string())
    }

    fn bucket(&self, address: &str, variable: Variables) -> Result<(TargetBucket, String), PlaceError> {
        let (endpoint, path) = match address.strip_prefix("//") {
            Some(path) => {
                let set = || variable("AWS_ENDPOINT_URL_S3").or_else(|| variable("AWS_ENDPOINT_URL"));
                (self.endpoint.clone().or_else(set), path)
            }
            None if self.endpoint.is_some() => {
                return refuse("the place already names a server", "leave out --endpoint");
            }
            None => {
                let (scheme, rest) = address.split_once("://").unwrap_or(("https", address));
                let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
                (Some(format!("{scheme}://{host}")), path)
            }
        };
        let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
        let endpoint = endpoint.as_deref().unwrap_or(AMAZON).trim_end_matches('/');
        if endpoint.contains('@') || name.contains('@') {
            return refuse("the address of a bucket cannot contain credentials", CREDENTIALS);
        }
        if name.is_empty() {
            return refuse("the place names no bucket", FORMS);
        }
        let endpoint = if endpoint.contains("://") { endpoint.into() } else { format!("https://{endpoint}") };
        let in_name = endpoint.strip_circumfix("https://s3.", ".amazonaws.com");
        let region = (self.region.clone())
            .or_else(|| in_name.and_then(|labels| labels.rsplit('.').next()).map(str::to_owned))
            .or_else(|| variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION")))
            .unwrap_or_else(|| DEFAULT_REGION.into());
        // Amazon's general address redirects requests for other regions, and the node follows no redirect.
        let endpoint =
            if endpoint == AMAZON { format!("https://s3.{region}.amazonaws.com") } else { endpoint };
        let (access_key, secret) = self.credentials(variable)?;
        let (name, prefix) = (name.to_owned(), prefix.trim_matches('/').to_owned());
        Ok((TargetBucket { endpoint, name, prefix, region, access_key, ca_pem: self.ca_pem.clone() }, secret))
    }

    fn credentials(&self, variable: Variables) -> Result<(String, String), PlaceError> {
        if self.secret_key.is_none() && variable("AWS_SESSION_TOKEN").is_some() {
            let message = "AWS_SESSION_TOKEN is set, but backups need an access key that does not expire";
            return refuse(message, "create an access key for the bucket, and unset that variable");
        }
        let id = self.access_key.clone().or_else(|| variable("AWS_ACCESS_KEY_ID"));
        let secret = self.secret_key.clone().or_else(|| variable("AWS_SECRET_ACCESS_KEY"));
        id.zip(secret).map_or_else(|| refuse("a bucket needs an access key and its secret", CREDENTIALS), Ok)
    }
}

//! The options of `blixard-node --restore`.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use blixard_api::backup::{PutBackupTarget, TargetBucket, TargetPlace};
use blixard_backup_api::Target;
use clap::Args;

use crate::auth::secret_keys::SecretKey;
use crate::service::backups::targets;

/// Most bytes that are read of a file with a key or with certificates.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Restores the state, or lists its backups, instead of running the node.
#[derive(Debug, Clone, Default, Args)]
#[group(skip)]
pub struct RestoreOptions {
    /// Replace the state by a backup, make this node the only voter, and exit; the node must not be running
    #[arg(long, group = "reads_backups")]
    #[arg(conflicts_with_all = ["keep_level_and_revert_vms", "discard_encrypted_values"])]
    pub restore: bool,
    /// List the times that --restore can restore, and exit
    #[arg(long, group = "reads_backups", conflicts_with = "force_new_cluster")]
    pub list_backups: bool,
    /// With --restore: the time, such as 2026-01-31T14:00:00Z [default: the newest]
    #[arg(long, value_name = "TIME", requires = "restore", value_parser = parse_time)]
    pub at: Option<u64>,
    /// Read the backups in /FOLDER or s3:https://HOST/BUCKET/PREFIX instead of this node's own; a bucket
    /// needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and may need AWS_REGION
    #[arg(long, value_name = "PLACE", requires_all = ["reads_backups", "key_file"])]
    pub from: Option<String>,
    /// With --from: file with the recovery key; - is standard input
    #[arg(long, value_name = "FILE", requires = "from")]
    pub key_file: Option<PathBuf>,
    /// With --from: file with certificate authorities for the bucket's server (PEM)
    #[arg(long, value_name = "FILE", requires = "from")]
    pub ca_file: Option<PathBuf>,
    /// With --from: id of the cluster, if the place has backups of several
    #[arg(long, value_name = "ID", requires = "from")]
    pub cluster: Option<String>,
}

fn parse_time(text: &str) -> Result<u64, String> {
    let at_ms = text.parse::<jiff::Timestamp>().ok().and_then(|it| u64::try_from(it.as_millisecond()).ok());
    at_ms.ok_or_else(|| "expected a date and time with its zone, such as 2026-01-31T14:00:00Z".into())
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The message does not repeat the name of the file, because it may be the key.
fn read(option: &str, file: &Path) -> anyhow::Result<String> {
    let text = match file.to_str() {
        Some("-") => io::read_to_string(io::stdin().take(FILE_BYTES_MAX)),
        _ => std::fs::File::open(file).and_then(|file| io::read_to_string(file.take(FILE_BYTES_MAX))),
    };
    Ok(text.with_context(|| format!("cannot read the file of {option}"))?.trim().to_owned())
}

impl RestoreOptions {
    /// The target that `--from` names.
    pub(super) fn target(&self) -> anyhow::Result<Option<Target>> {
        let Some((place, key_file)) = self.from.as_deref().zip(self.key_file.as_deref()) else {
            return Ok(None);
        };
        let key = read("--key-file", key_file)?;
        let is_key = SecretKey::permanent_from_text(&key).is_some();
        ensure!(is_key, "the file of --key-file does not have what `blixard backup key` prints");
        let place = match place.strip_prefix("s3:") {
            Some(address) => TargetPlace { folder: None, bucket: Some(self.bucket(address)?) },
            None => TargetPlace { folder: Some(place.trim_end_matches('/').to_owned()), bucket: None },
        };
        let secret_key = variable("AWS_SECRET_ACCESS_KEY");
        let target =
            targets::access(&PutBackupTarget { place, secret_key, ..PutBackupTarget::default() }, key);
        target.map(Some).map_err(|failure| anyhow!("cannot use --from: {}", failure.body.message))
    }

    fn bucket(&self, address: &str) -> anyhow::Result<TargetBucket> {
        let parts =
            address.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.split_once('/')?)));
        let (scheme, (host, path)) = parts.context("a bucket has the form s3:https://HOST/BUCKET/PREFIX")?;
        let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
        let access_key =
            variable("AWS_ACCESS_KEY_ID").filter(|_| variable("AWS_SECRET_ACCESS_KEY").is_some());
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        Ok(TargetBucket {
            endpoint: format!("{scheme}://{host}"),
            name: name.to_owned(),
            prefix: prefix.trim_matches('/').to_owned(),
            region: region.unwrap_or_else(|| "us-east-1".into()),
            access_key: access_key.context("a bucket needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")?,
            ca_pem: self.ca_file.as_deref().map(|file| read("--ca-file", file)).transpose()?,
        })
    }
}

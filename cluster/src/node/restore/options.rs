//! The options of `blixard-node --restore`.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use blixard_api::backup_place::GivenPlace;
use blixard_backup_api::Target;
use blixard_text::Text;
use clap::Args;

use crate::auth::secret_keys::SecretKey;
use crate::operations::backups::targets;

/// Restores the state, or lists its backups, instead of running the node.
#[derive(Debug, Clone, Default, Args)]
#[group(skip)]
pub struct RestoreOptions {
    /// Replace the state by a backup, make this node the only voter, and exit; the node must not be running
    #[arg(long, group = "reads_backups", conflicts_with = "discard_encrypted_values")]
    pub restore: bool,
    /// List the times that --restore can restore, and exit
    #[arg(long, group = "reads_backups", conflicts_with = "force_new_cluster")]
    pub list_backups: bool,
    /// With --restore: the time, such as 2026-01-31T14:00:00Z [default: the newest]
    #[arg(long, value_name = "TIME", requires = "restore", value_parser = parse_time)]
    pub at: Option<u64>,
    /// Read the backups in a folder or bucket, named as for `blixard backup target add`, instead of this
    /// node's own; a bucket needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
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

/// The message does not repeat the name of the file, because it may be the key.
fn read(option: &str, file: &Path) -> anyhow::Result<String> {
    let text = blixard_text::read_argument(file, 1).and_then(Text::intact);
    let text = text.with_context(|| format!("cannot read the file of {option}"))?;
    ensure!(!text.trim().is_empty(), "the file of {option} is empty");
    Ok(text.trim().to_owned())
}

impl RestoreOptions {
    /// The target that `--from` names.
    pub(super) fn target(&self) -> anyhow::Result<Option<Target>> {
        let Some((place, key_file)) = self.from.clone().zip(self.key_file.as_deref()) else {
            return Ok(None);
        };
        let key = read("--key-file", key_file)?;
        let is_key = SecretKey::permanent_from_text(&key).is_some();
        ensure!(is_key, "the file of --key-file does not have what `blixard backup key` prints");
        let ca_pem = self.ca_file.as_deref().map(|file| read("--ca-file", file)).transpose()?;
        let wanted =
            GivenPlace { place, ca_pem, ..GivenPlace::default() }.request(|name| std::env::var(name).ok());
        let wanted = wanted.map_err(|error| anyhow!("cannot use --from: {error} ({})", error.suggestion))?;
        let target = targets::access(&wanted, key);
        target.map(Some).map_err(|failure| anyhow!("cannot use --from: {}", failure.reason()))
    }
}

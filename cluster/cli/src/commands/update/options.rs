//! The options of `update`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::options::pull::PullWhen;
use crate::options::settings::Settings;
use crate::options::vm::VmArgs;
use crate::units;

/// A value to set, or a name to remove.
pub type Change = (String, Option<String>);

/// Options of `update`.
#[derive(Debug, Args)]
pub struct UpdateOptions {
    /// Restart the VMs if a change takes effect only then
    #[arg(long)]
    pub now: bool,
    /// With --now: seconds that the guests get to shut down [default: their --stop-timeout, or 10]
    #[arg(short, long, value_name = "SECONDS", value_parser = units::parse_seconds)]
    pub time: Option<u32>,
    /// Only print what would change
    ///
    /// It also prints when each change would take effect.
    #[arg(long, conflicts_with = "now")]
    pub dry_run: bool,
    /// Run another image, or a newer version of the same one; the VM keeps its disk
    #[arg(long, value_name = "IMAGE")]
    pub image: Option<String>,
    /// When to pull that image from its registry
    #[arg(long, value_enum, value_name = "WHEN", default_value = "missing")]
    pub pull: PullWhen,
    /// Platform of an image that is pulled
    ///
    /// The default is linux/amd64.
    #[arg(long)]
    pub platform: Option<String>,
    /// Environment variable to add or replace; NAME- removes it
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = parse_env_change)]
    pub env: Vec<Change>,
    /// File with environment variables to add or replace, one NAME=VALUE in each line; -e wins
    ///
    /// The file has the same form as for `blixard run --env-file`.
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Environment variable to remove
    #[arg(long, value_name = "NAME")]
    pub unset_env: Vec<String>,
    /// Label to add or replace; KEY- removes it
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label_change)]
    pub label: Vec<Change>,
    /// Remove all entries of a list before the given ones are added; can be repeated
    #[arg(long, value_enum, value_name = "WHAT")]
    pub clear: Vec<ListSetting>,
    /// Keep the VM when it ends, although it was created with --rm
    #[arg(long)]
    pub keep: bool,
    #[command(flatten)]
    pub vms: VmArgs,
    /// Command and arguments, instead of the present ones
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
    // Its headings would also apply to what follows it.
    #[command(flatten)]
    pub settings: Settings,
}

/// A setting with several values, which `--clear` removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ListSetting {
    /// Published ports
    Ports,
    /// Mounted volumes, shares and tmpfs; the data of volumes is not deleted
    Volumes,
    /// Secrets from --secret
    Secrets,
    /// Rules from --constraint, --toleration and --anti-affinity
    Placement,
    /// Names from --network-alias
    Aliases,
    /// Settings from --dns, --dns-search and --dns-option
    Dns,
    /// Names from --add-host
    Hosts,
    /// Names from --link
    Links,
    /// Limits, capabilities, groups, sysctls and the stop signal
    Process,
    /// Devices and accelerators from --gpus and --accelerator
    Devices,
}

fn parse_env_change(text: &str) -> Result<Change, String> {
    removed(text).map_or_else(|| units::parse_env(text).map(|(name, value)| (name, Some(value))), Ok)
}

fn parse_label_change(text: &str) -> Result<Change, String> {
    removed(text).map_or_else(|| units::parse_label(text).map(|(key, value)| (key, Some(value))), Ok)
}

/// Reads `NAME-` as in kubectl.
fn removed(text: &str) -> Option<Change> {
    let name = text.strip_suffix('-').filter(|name| !name.is_empty() && !name.contains('='))?;
    Some((name.to_owned(), None))
}

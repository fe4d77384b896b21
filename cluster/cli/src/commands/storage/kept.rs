//! Removes several kept disks at once.

use std::time::Duration;

use blixard_api::volume::VolumeView;
use clap::Args;

use super::volume_list::{kept_disks, table_of_kept};
use crate::error::{CliError, code};
use crate::output::results::change_each;
use crate::output::terminal::confirm;
use crate::remote::context::Context;
use crate::units::{self, now_ms};

/// The options of `volume rm --kept`.
#[derive(Debug, Args)]
pub struct RemoveKept {
    /// Delete all kept disks of the project, after showing them and asking
    #[arg(long)]
    pub kept: bool,
    /// With --kept: only those on this node
    #[arg(long, value_name = "NAME", requires = "kept")]
    node: Option<String>,
    /// With --kept: only those that have been kept for this long, for example 7d
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration, requires = "kept")]
    older_than: Option<Duration>,
    /// With --kept: those of all projects
    #[arg(short = 'A', long, requires = "kept")]
    all_projects: bool,
    /// With --kept: do not ask
    #[arg(short, long, requires = "kept")]
    force: bool,
}

/// `volume rm --kept`.
pub async fn remove(context: &Context, options: &RemoveKept) -> Result<u8, CliError> {
    let (mut disks, is_complete) = kept_disks(context, options.node.as_deref(), options.all_projects).await?;
    let age = |disk: &VolumeView| Duration::from_millis(now_ms().saturating_sub(disk.kept_at_ms));
    // A disk without a project may be from another one.
    disks.retain(|disk| options.all_projects || !disk.project.is_empty());
    disks.retain(|disk| options.older_than.is_none_or(|time| age(disk) >= time));
    if !disks.is_empty() && !options.force {
        table_of_kept(&disks, options.all_projects).lines().for_each(|line| context.output.note(line));
        let question = "Delete these disks? They may be the only copies of their data.";
        if !confirm(question, "add --force to delete them without a question")? {
            return Ok(code::ERROR);
        }
    }
    let ids: Vec<String> = disks.iter().map(|disk| disk.id.to_string()).collect();
    let delete = async |id: String| {
        context.client.delete_volume(&context.project, &id).await?;
        Ok(id)
    };
    let result = change_each(context.output, &ids, delete).await?;
    Ok(if result == 0 && !is_complete { code::ERROR } else { result })
}

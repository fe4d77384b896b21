//! `quota`: limits on what all VMs of a project may use together.

use blixard_api::endpoint;
use blixard_api::project::{Quota, QuotaView};
use clap::{Args, Subcommand};

use crate::error::CliError;
use crate::output::Table;
use crate::output::results::list;
use crate::remote::context::Context;
use crate::units;

/// `quota …`
#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// List projects with their limits and usage
    #[command(visible_alias = "list")]
    Ls,
    /// Show limits and usage of the project (--project)
    Show,
    /// Change limits of the project (--project); `none` removes one
    Set(QuotaSetOptions),
    /// Remove all limits of the project (--project)
    Rm,
}

/// A limit, or none.
#[derive(Debug, Clone, Copy)]
pub struct Limit(Option<u64>);

/// Options of `quota set`.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct QuotaSetOptions {
    /// Number of VMs
    #[arg(long, value_name = "N", value_parser = number)]
    vms: Option<Limit>,
    /// vCPUs of all VMs
    #[arg(long, visible_alias = "cpus", value_name = "N", value_parser = number)]
    vcpus: Option<Limit>,
    /// Memory of all VMs, for example 64G
    #[arg(short, long, value_name = "SIZE", value_parser = size)]
    memory: Option<Limit>,
    /// Writable disks of all VMs, volumes, snapshots and kept disks, for example 1T
    #[arg(long, value_name = "SIZE", value_parser = size)]
    disk: Option<Limit>,
    /// Images of the project, for example 20G [default: as much as --disk]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    images: Option<Limit>,
}

fn limit(text: &str, read: impl Fn(&str) -> Result<u64, String>) -> Result<Limit, String> {
    if text == "none" { Ok(Limit(None)) } else { read(text).map(|value| Limit(Some(value))) }
}

fn number(text: &str) -> Result<Limit, String> {
    limit(text, |text| text.parse().map_err(|_| "expected a number or none".to_owned()))
}

fn size(text: &str) -> Result<Limit, String> {
    limit(text, units::parse_mib)
}

impl QuotaSetOptions {
    /// The quota after this change.
    fn change(&self, quota: Quota) -> Quota {
        let or = |limit: Option<Limit>, before| limit.map_or(before, |limit| limit.0);
        Quota {
            vms: or(self.vms, quota.vms),
            vcpus: or(self.vcpus, quota.vcpus),
            memory_mib: or(self.memory, quota.memory_mib),
            disk_mib: or(self.disk, quota.disk_mib),
        }
    }
}

/// `quota`.
pub async fn quota(context: &Context, command: QuotaCommand) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.borrowed());
    let one = match command {
        QuotaCommand::Ls => {
            show(context, &client.call(endpoint::ListQuotas.at([])).await?.items)?;
            return Ok(0);
        }
        QuotaCommand::Show => client.call(endpoint::GetQuota.at([project])).await?,
        QuotaCommand::Set(set) => {
            if let Some(Limit(mib)) = set.images {
                client.set_image_quota(project, mib).await?;
            }
            client.change_quota(project, |quota| set.change(quota)).await?
        }
        QuotaCommand::Rm => {
            match client.call(endpoint::PutQuota.at([project]).json(&Quota::default())).await? {
                left if left.images_limit_mib.is_some() => client.set_image_quota(project, None).await?,
                left => left,
            }
        }
    };
    if context.output.structured() {
        context.output.value(&one)?;
    } else {
        show(context, &[one])?;
    }
    Ok(0)
}

fn show(context: &Context, views: &[QuotaView]) -> Result<(), CliError> {
    list(context.output, views, |view| view.project.to_string(), |_| table(views))
}

fn table(views: &[QuotaView]) -> String {
    let mut table = Table::new(&["PROJECT", "VMS", "VCPUS", "MEMORY", "DISK", "IMAGES"]);
    for QuotaView { project, quota, used, images_limit_mib, images_used_mib, kept_mib } in views {
        let kept = kept_mib.map(|mib| format!(" ({mib} kept)")).unwrap_or_default();
        let of = |used: u64, limit: Option<u64>, unit: &str| match limit {
            Some(limit) => format!("{used}/{limit}{unit}"),
            None => format!("{used}{unit}"),
        };
        table.row(vec![
            project.to_string(),
            of(used.vms, quota.vms, ""),
            of(used.vcpus, quota.vcpus, ""),
            of(used.memory_mib, quota.memory_mib, " MiB"),
            of(used.disk_mib, quota.disk_mib, " MiB") + &kept,
            of(images_used_mib.unwrap_or(0), images_limit_mib.or(quota.disk_mib), " MiB"),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use blixard_api::project::Usage;

    use super::*;

    #[test]
    fn a_change_keeps_other_limits_and_none_removes_one() {
        let set = QuotaSetOptions {
            vms: Some(number("none").unwrap()),
            vcpus: None,
            memory: Some(size("2G").unwrap()),
            disk: None,
            images: None,
        };
        let before = Quota { vms: Some(1), vcpus: Some(2), memory_mib: Some(3), disk_mib: None };
        let after = Quota { vms: None, vcpus: Some(2), memory_mib: Some(2048), disk_mib: None };
        assert_eq!(set.change(before), after);
        assert!(number("many").is_err() && size("5").is_err());
    }

    #[test]
    fn the_table_shows_usage_and_limits() {
        let used = Usage { vms: 2, vcpus: 3, memory_mib: 512, disk_mib: 2048 };
        let quota = Quota { vms: Some(10), ..Quota::default() };
        let text = table(&[QuotaView {
            project: "web".into(),
            quota,
            used,
            images_limit_mib: Some(9),
            images_used_mib: None,
            kept_mib: Some(64),
        }]);
        assert!(text.contains("web       2/10   3       512 MiB   2048 MiB (64 kept)   0/9 MiB"), "{text}");
    }
}

//! `storage`: Ceph pools for volumes and for the disks of VMs.

use blixard_api::endpoint;
use blixard_api::storage::{PutStorage, StorageState, StorageView};
use clap::Subcommand;

use crate::error::CliError;
use crate::output::progress::Progress;
use crate::output::results::{change_each, created, inspect_each, list};
use crate::output::{Table, printable};
use crate::remote::context::Context;
use crate::units::show_bytes;

/// `storage …`
#[derive(Debug, Subcommand)]
pub enum StorageCommand {
    /// Add a Ceph pool as a storage, and wait until the nodes have checked it
    ///
    /// Each host needs ceph-common, /etc/ceph/CLUSTER.conf and /etc/ceph/CLUSTER.client.USER.keyring. If no
    /// node can use the pool, nothing is added.
    Add {
        /// Name; `local` stands for the hosts' own disks
        name: String,
        /// Ceph pool, which must exist
        #[arg(long)]
        pool: String,
        /// Ceph user, with or without `client.` [default: blixard]
        #[arg(long, value_parser = parse_user)]
        user: Option<String>,
        /// Name of the Ceph cluster [default: ceph]
        #[arg(long, value_name = "NAME")]
        cluster: Option<String>,
        /// Put new VMs and volumes there, in all projects that have no other default
        #[arg(long)]
        default: bool,
    },
    /// List storages, and say which nodes cannot use them
    #[command(visible_alias = "list")]
    Ls,
    /// Show all details of storages as a JSON array
    Inspect {
        /// Names
        #[arg(required = true, value_name = "STORAGE")]
        names: Vec<String>,
    },
    /// Forget storages that have no volumes; the pools stay in Ceph
    #[command(visible_alias = "remove")]
    Rm {
        /// Leave the images of removed volumes in the pool if no node can delete them
        #[arg(short, long)]
        force: bool,
        /// Names
        #[arg(required = true, value_name = "STORAGE")]
        names: Vec<String>,
    },
}

/// `ceph auth` names a user with its type, and `rbd --id` without it.
fn parse_user(text: &str) -> Result<String, !> {
    Ok(text.trim_prefix("client.").to_owned())
}

/// `storage`.
pub async fn storage(context: &Context, command: StorageCommand) -> Result<u8, CliError> {
    let (client, output) = (&context.client, context.output);
    match command {
        StorageCommand::Add { name, pool, user, cluster, default } => {
            let progress = Progress::start(output, &format!("checking {name} on all nodes"));
            let mut view = client
                .call(endpoint::PutStorage.at([&name]).json(&PutStorage { pool, user, cluster }))
                .await?;
            drop(progress);
            note_problems(context, &view);
            if default {
                let retry = format!(
                    "The storage is added. Try again: blixard defaults set --cluster --storage {name}"
                );
                client.set_default_storage(None, Some(name)).await.inspect_err(|_| output.note(&retry))?;
                view.default = true;
            }
            created(output, &view, &view.name)
        }
        StorageCommand::Ls => {
            let storages = client.call(endpoint::ListStorages.at([])).await?.items;
            list(output, &storages, |storage| storage.name.clone(), |_| table(&storages))?;
            storages.iter().for_each(|storage| note_problems(context, storage));
            Ok(0)
        }
        StorageCommand::Inspect { names } => {
            inspect_each(output, &names, async |name| {
                Ok(client.call(endpoint::GetStorage.at([&name])).await?)
            })
            .await
        }
        StorageCommand::Rm { force, names } => {
            let remove = async |name: String| {
                client.call(endpoint::DeleteStorage.at([&name]).flag("force", force)).await?;
                Ok(name)
            };
            change_each(output, &names, remove).await
        }
    }
}

fn note_problems(context: &Context, storage: &StorageView) {
    for node in storage.nodes.iter().filter(|node| node.state != StorageState::Ready && !node.down) {
        let reason = node.reason.as_deref().unwrap_or("it has not reported a result yet");
        context.note(&printable(&format!("{} cannot use {}: {reason}", node.node, storage.name)));
    }
}

fn table(storages: &[StorageView]) -> String {
    let mut table =
        Table::new(&["NAME", "STATE", "DEFAULT", "POOL", "NODES", "VOLUMES", "USED", "AVAILABLE"]);
    for storage in storages {
        let nodes = &storage.nodes;
        let ready = nodes.iter().filter(|node| node.state == StorageState::Ready && !node.down).count();
        table.row(vec![
            storage.name.clone(),
            storage.state.name().to_owned(),
            if storage.default { "yes" } else { "no" }.into(),
            storage.ceph.as_ref().map(|ceph| ceph.pool.clone()).unwrap_or_default(),
            if nodes.is_empty() { String::new() } else { format!("{ready}/{}", nodes.len()) },
            storage.volumes.map(|count| count.to_string()).unwrap_or_default(),
            storage.used_bytes.map(show_bytes).unwrap_or_default(),
            storage.available_bytes.map(show_bytes).unwrap_or_default(),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_table_counts_the_nodes_that_can_use_a_storage_now() {
        let storages: Vec<StorageView> = serde_json::from_value(json!([
            {
                "name": "fast", "state": "ready", "default": true, "volumes": 2, "used_bytes": 1 << 30,
                "available_bytes": 2_u64 << 30, "ceph": { "cluster": "ceph", "user": "blixard", "pool": "vms" },
                "nodes": [
                    { "node": "a", "state": "ready" },
                    { "node": "b", "state": "ready", "down": true },
                    { "node": "c", "state": "unusable", "reason": "no key" },
                ],
            },
            { "name": "slow", "state": "away" },
        ]))
        .unwrap();
        assert_eq!(
            table(&storages),
            "NAME   STATE   DEFAULT   POOL   NODES   VOLUMES   USED    AVAILABLE\n\
             fast   ready   yes       vms    1/3     2         1 GiB   2 GiB\n\
             slow   away    no        -      -       -         -       -\n"
        );
    }

    #[test]
    fn a_ceph_user_may_have_its_type() {
        assert_eq!(["client.vms", "vms"].map(|text| parse_user(text).unwrap()), ["vms", "vms"]);
    }
}

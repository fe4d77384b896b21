//! `node`: the nodes of the cluster.

mod departures;
mod drain;
mod emptying;
mod lost;

use std::time::Duration;

use blixard_api::cluster::{NodeRole, NodeRoom, NodeState, NodeView};
use blixard_api::endpoint;
use blixard_api::placement::{NodePolicy, Taint};
use blixard_api::server::NO_MAJORITY;
use clap::{Args, Subcommand};

use crate::error::CliError;
use crate::output::Table;
use crate::output::results::list;
use crate::remote::context::Context;
use crate::remote::node_removal::remove_node;
use crate::units::{self, milliseconds};

/// `node …`
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List nodes
    Ls,
    /// Show all details of nodes as a JSON array
    Show(NodeNames),
    /// Show what each VM and volume would lose if its host died now
    ///
    /// It comes back from its standby copy, its storage or its newest backup, empty, or not at all.
    Losses {
        /// Names [default: all nodes]
        #[arg(value_name = "NODE")]
        names: Vec<String>,
    },
    /// Place no new VMs on nodes
    Cordon(NodeNames),
    /// Allow new VMs on nodes again
    Uncordon(NodeNames),
    /// Remove nodes permanently
    ///
    /// A living node is drained first, and the command waits until other nodes have its VMs, volumes, images
    /// and kernels. A node is not removed while it has a VM or a volume that cannot move with its data.
    Rm {
        /// Give up the images, kernels and kept disks that no other node has, instead of waiting for them
        ///
        /// A node that does not answer is removed only with this option, or with --lost.
        #[arg(long)]
        force: bool,
        /// The hosts are gone for good: show what their VMs and volumes come back from, ask, and do that
        ///
        /// What has no standby copy and no backup is removed, unless it is disposable or on a storage. The
        /// cluster finishes the work without this command.
        #[arg(long)]
        lost: bool,
        /// With --lost: remove what has only a backup, instead of restoring it
        #[arg(long, requires = "lost")]
        no_backups: bool,
        /// With --lost: do not ask
        #[arg(short, long, requires = "lost")]
        yes: bool,
        /// Longest time to wait for the drain, and then for the images of each node
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = units::parse_duration)]
        timeout: Duration,
        #[command(flatten)]
        nodes: NodeNames,
    },
    /// Move the VMs and volumes of nodes to other nodes, and say what happens to each
    ///
    /// Running VMs move live, two at a time. A VM that cannot is shut down, moved with its data and started.
    /// Stopped VMs and unused volumes follow. What cannot leave keeps running.
    /// `node uncordon` ends the drain.
    Drain {
        /// Only say what would happen to each VM
        #[arg(long)]
        dry_run: bool,
        /// Return when the hosts can be rebooted; fail if something cannot leave
        #[arg(long, conflicts_with = "dry_run")]
        wait: bool,
        /// Longest time to wait; the drain continues afterwards
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = units::parse_duration, requires = "wait")]
        timeout: Duration,
        /// Time that a VM gets to shut down for a restart [default: its --stop-timeout, or 30s]
        #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
        grace: Option<Duration>,
        #[command(flatten)]
        nodes: NodeNames,
    },
    /// Announce that the hosts of nodes reboot: meanwhile their VMs stay placed there and are not started
    /// elsewhere. Then reboot each host itself, for example with `systemctl reboot`
    Reboot {
        /// Longest time until a node responds again; 0s withdraws the announcement
        ///
        /// At most a day is allowed. After this time the node counts as lost.
        #[arg(long = "for", value_name = "TIME", default_value = "5m", value_parser = units::parse_duration)]
        duration: Duration,
        #[command(flatten)]
        nodes: NodeNames,
    },
    /// Declare dead nodes down, even beyond the limit for automatic detection
    Down {
        /// Required: nothing checks that the nodes are dead, and VMs of a node that still runs would run
        /// twice
        #[arg(long, required = true)]
        force: bool,
        #[command(flatten)]
        nodes: NodeNames,
    },
    /// Show or change the settings of a node, such as labels, taints and overcommit
    Set(Box<NodeSetOptions>),
}

/// Some nodes.
#[derive(Debug, Args)]
pub struct NodeNames {
    /// Names
    #[arg(required = true, value_name = "NODE")]
    pub names: Vec<String>,
}

/// Options of `node set`.
#[derive(Debug, Args)]
pub struct NodeSetOptions {
    /// Label; `key=` removes it
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = units::parse_label)]
    pub label: Vec<(String, String)>,
    /// Taint: key[=value]:no-schedule or :prefer-no-schedule
    ///
    /// It keeps away VMs that do not tolerate it.
    #[arg(long, value_name = "TAINT")]
    pub taint: Vec<Taint>,
    /// Remove the taints with this key
    #[arg(long, value_name = "KEY")]
    pub untaint: Vec<String>,
    /// vCPUs of VMs per 100 processors of the host
    ///
    /// A new node has 10000.
    #[arg(long, value_name = "PERCENT")]
    pub overcommit_cpu: Option<u32>,
    /// MiB of VM memory per 100 MiB of the host
    ///
    /// A new node has 100.
    #[arg(long, value_name = "PERCENT")]
    pub overcommit_memory: Option<u32>,
    /// MiB of VM disks per 100 MiB of the host
    ///
    /// A new node has 1000.
    #[arg(long, value_name = "PERCENT")]
    pub overcommit_disk: Option<u32>,
    /// Memory that is reserved for the host
    #[arg(long, value_name = "SIZE", value_parser = units::parse_mib)]
    pub reserve_memory: Option<u64>,
    /// Cost of the node, in any unit that all nodes share
    #[arg(long, value_name = "N")]
    pub cost: Option<u32>,
    /// Number of accelerators that `run --accelerator` only counts
    #[arg(long = "accelerator", value_name = "KIND=COUNT", value_parser = units::parse_accelerator)]
    pub accelerators: Vec<(String, u32)>,
    /// Drain the node when its disks or starts are much slower than usual
    ///
    /// The cluster does this only while all other nodes are in service.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub drain_when_slow: Option<bool>,
    /// Name
    pub node: String,
}

/// `node`.
pub async fn node(context: &Context, command: NodeCommand) -> Result<u8, CliError> {
    let (client, output) = (&context.client, context.output);
    match command {
        NodeCommand::Ls => {
            let nodes = client.call(endpoint::ListNodes.at([])).await?.items;
            list(context.output, &nodes, |node| node.name.clone(), |wide| table(&nodes, wide))?;
            if !output.structured() && !output.names_only() {
                if nodes.iter().any(|node| node.status == NodeState::OutOfSight) {
                    output.note(&format!("Warning: {NO_MAJORITY}, so it does not know the other nodes."));
                }
                for node in &nodes {
                    if node.expected_by_ms.is_some() && node.status != NodeState::Up {
                        output.note(&format!("{} reboots; its VMs wait for it", node.name));
                    }
                    if let Some(disk) = &node.full_disk {
                        output.note(disk);
                    }
                    if let Some(trouble) = &node.agent_trouble {
                        let name = &node.name;
                        output.note(&format!(
                            "{name} gets no new VMs while other nodes can take them: {trouble}"
                        ));
                    }
                }
            }
        }
        NodeCommand::Show(nodes) => {
            let mut views = Vec::new();
            for name in &nodes.names {
                views.push(client.call(endpoint::GetNode.at([name])).await?);
            }
            output.value(&views)?;
        }
        NodeCommand::Cordon(nodes) => {
            for name in &nodes.names {
                output.line(&client.cordon(name, true).await?.name)?;
            }
        }
        NodeCommand::Uncordon(nodes) => {
            for name in &nodes.names {
                output.line(&client.cordon(name, false).await?.name)?;
            }
        }
        NodeCommand::Drain { dry_run: true, nodes, .. } => drain::show(context, &nodes.names).await?,
        NodeCommand::Drain { grace, wait, timeout, nodes, .. } => {
            drain::begin(context, &nodes.names, grace, wait.then_some(timeout)).await?;
        }
        NodeCommand::Reboot { duration, nodes } => {
            for name in &nodes.names {
                output.line(&client.announce_reboot(name, milliseconds(duration)).await?.name)?;
            }
            if !duration.is_zero() && !output.quiet {
                output.note(&format!(
                    "Announced for {}. Now reboot the host itself: sudo systemctl reboot",
                    units::show_short(duration)
                ));
            }
        }
        NodeCommand::Down { nodes, .. } => {
            for name in &nodes.names {
                output.line(&client.call(endpoint::DeclareNodeDown.at([name])).await?.name)?;
            }
        }
        NodeCommand::Set(options) => return set(context, *options).await,
        NodeCommand::Losses { names } => lost::show(context, names).await?,
        NodeCommand::Rm { lost: true, no_backups, yes, timeout, nodes, .. } => {
            lost::remove(context, &nodes.names, (!no_backups, yes), timeout).await?;
        }
        NodeCommand::Rm { force, timeout, nodes, .. } => {
            emptying::empty(context, &nodes.names, timeout).await?;
            for name in &nodes.names {
                let removed = remove_node(context, name, force, timeout).await?;
                output.line(&removed.name)?;
                if !removed.lost_content.is_empty() {
                    let lost = removed.lost_content.join(", ");
                    output.note(&format!(
                        "No other node that responds has {lost}. Keep its disk until you have replaced them."
                    ));
                }
                if removed.role != NodeRole::Learner {
                    output.note(&format!(
                        "{name} still votes, because too few other nodes respond to vote in its place: keep it running until \
                         `blixard cluster status` no longer lists it as a voter"
                    ));
                }
            }
        }
    }
    Ok(0)
}

async fn set(context: &Context, options: NodeSetOptions) -> Result<u8, CliError> {
    let node = options.node.clone();
    let policy = context.client.change_node_policy(&node, |policy| change(options, policy)).await?;
    context.output.value(&policy)?;
    Ok(0)
}

fn change(options: NodeSetOptions, policy: &mut NodePolicy) {
    for (key, value) in options.label {
        if value.is_empty() {
            policy.labels.remove(&key);
        } else {
            policy.labels.insert(key, value);
        }
    }
    policy.taints.retain(|taint| !options.untaint.contains(&taint.key) && !options.taint.contains(taint));
    policy.taints.extend(options.taint);
    policy.cpu_percent = options.overcommit_cpu.unwrap_or(policy.cpu_percent);
    policy.memory_percent = options.overcommit_memory.unwrap_or(policy.memory_percent);
    policy.disk_percent = options.overcommit_disk.unwrap_or(policy.disk_percent);
    policy.reserve_memory_mib = options.reserve_memory.unwrap_or(policy.reserve_memory_mib);
    policy.cost = options.cost.unwrap_or(policy.cost);
    policy.drain_when_slow = options.drain_when_slow.unwrap_or(policy.drain_when_slow);
    policy.accelerators.extend(options.accelerators);
}

fn table(nodes: &[NodeView], wide: bool) -> String {
    let mut head = vec!["NAME", "ROLE", "ADDRESS", "STATUS", "VMS", "SCHEDULES", "VERSION"];
    if wide {
        head.extend(["ID", "LEVEL", "CPUS", "MEMORY", "DISK", "LABELS", "HEARD"]);
    }
    let has_paths = nodes.iter().any(|node| node.behind_nat);
    head.extend(has_paths.then_some("PATH"));
    let mut table = Table::new(&head);
    for node in nodes {
        let mut row = vec![
            node.name.clone(),
            node.role.to_string(),
            match node.address {
                None if node.behind_nat => "NAT".into(),
                address => address.map(|address| address.to_string()).unwrap_or_default(),
            },
            node.status.to_string(),
            node.vms.to_string(),
            if node.status == NodeState::OutOfSight {
                "?".into()
            } else if node.draining {
                "draining".into()
            } else if node.cordoned || node.agent_trouble.is_some() || node.full_disk.is_some() {
                "no".into()
            } else {
                "yes".into()
            },
            node.version.clone(),
        ];
        if wide {
            let labels: Vec<String> = node.labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
            let heard = node.heard_ms_ago.map(|ms| format!("{ms} ms ago")).unwrap_or_default();
            row.extend([node.id.to_string(), node.feature_level.to_string()]);
            row.extend(fill(&node.used, node.room.as_ref()));
            row.extend([labels.join(","), heard]);
        }
        row.extend(has_paths.then(|| node.path.map(|path| path.to_string()).unwrap_or_default()));
        table.row(row);
    }
    table.render()
}

/// Processors, memory and disk as `used/total`; the total is `?` while it is unknown.
fn fill(used: &NodeRoom, room: Option<&NodeRoom>) -> [String; 3] {
    // One decimal is enough.
    let cpus = |milli: u64| match milli % 1000 / 100 {
        0 => (milli / 1000).to_string(),
        tenths => format!("{}.{tenths}", milli / 1000),
    };
    let of = |used: String, room: Option<String>| format!("{used}/{}", room.as_deref().unwrap_or("?"));
    [
        of(cpus(used.cpu_milli), room.map(|room| cpus(room.cpu_milli))),
        of(used.memory_mib.to_string(), room.map(|room| format!("{} MiB", room.memory_mib))),
        of(used.disk_mib.to_string(), room.map(|room| format!("{} MiB", room.disk_mib))),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_the_leader_and_which_nodes_accept_vms() {
        let node = NodeView {
            behind_nat: false,
            path: None,
            name: "a".into(),
            id: 1,
            role: NodeRole::Leader,
            address: Some("192.0.2.1:7440".parse().unwrap()),
            labels: [("zone".to_owned(), "z".to_owned())].into(),
            cordoned: true,
            draining: false,
            staying: vec![],
            status: NodeState::Suspected,
            expected_by_ms: None,
            leased: true,
            agent_trouble: None,
            full_disk: None,
            version: "0.1.0".into(),
            feature_level: 2,
            lacks: 0,
            vms: 3,
            used: NodeRoom { cpu_milli: 1500, memory_mib: 384, disk_mib: 0 },
            room: Some(NodeRoom { cpu_milli: 200_000, memory_mib: 7680, disk_mib: 102_400 }),
            devices: Default::default(),
            heard_ms_ago: None,
            lost_content: vec![],
        };
        let text = table(std::slice::from_ref(&node), false);
        assert!(
            text.contains("a      leader   192.0.2.1:7440   suspected   3     no          0.1.0"),
            "{text}"
        );
        let wide = table(std::slice::from_ref(&node), true);
        assert!(wide.contains("1.5/200   384/7680 MiB   0/102400 MiB   zone=z"), "{wide}");
        let agentless = NodeView { cordoned: false, agent_trouble: Some("it hangs".into()), ..node.clone() };
        assert!(table(&[agentless], false).contains("3     no          0.1.0"));
        let untold = table(&[NodeView { room: None, ..node }], true);
        assert!(untold.contains("1.5/?   384/?    0/?"), "{untold}");
    }
}

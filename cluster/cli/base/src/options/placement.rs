//! Placement options of `run` and `update`.

use std::ffi::OsStr;
use std::time::Duration;

use blixard_api::placement::{
    AntiAffinity, Constraint, GPU, OnNodeLoss, Placement, Preemption, PreemptionPolicy, Restart, Strategy,
    Toleration,
};
use blixard_manifest::syntax::restart::parse_restart;
use clap::builder::{PossibleValue, TypedValueParser};
use clap::{Arg, Args, Command, ValueEnum};

use super::lists::{merged, replaces_constraint};
use crate::units;

/// Where a VM may run, and when it is started again.
#[derive(Debug, Args)]
#[command(next_help_heading = "Placement and restarts")]
pub struct PlacementOptions {
    /// Condition that a label of the node must meet: key=value, key!=value, "key in (a,b)" or key
    ///
    /// The label `node` is the name of the node. All conditions must be met.
    #[arg(long = "constraint", value_name = "CONDITION")]
    pub constraints: Vec<Constraint>,
    /// Taint that the VM tolerates: key or key=value
    #[arg(long = "toleration", value_name = "TAINT")]
    pub tolerations: Vec<Toleration>,
    /// Group whose VMs are kept apart: GROUP, then :node, :rack, :zone or :datacenter, then :soft if it is
    /// only a preference
    ///
    /// For example, `web:zone` keeps the VMs of the group `web` in different zones.
    #[arg(long, value_name = "GROUP")]
    pub anti_affinity: Vec<AntiAffinity>,
    /// PCI devices of the host that the VM gets, such as nvme=1; `blixard doctor` says how to offer one
    ///
    /// A kind that `blixard node set --accelerator` has set for any node is only counted: the VM is placed
    /// where enough are left, and gets no device.
    #[arg(long = "accelerator", value_name = "KIND=COUNT", value_parser = units::parse_accelerator)]
    pub accelerators: Vec<(String, u32)>,
    /// Number of the host's GPUs that the VM gets, or `all` for as many as the best equipped node has
    ///
    /// These are the devices that a host offers with the kind `gpu`.
    #[arg(long, value_name = "N", value_parser = super::gpus::parse)]
    pub gpus: Option<u32>,
    /// Priority, 0 to 1000; VMs with a higher one get room first [new VMs: 500]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=1000))]
    pub priority: Option<u16>,
    /// Which VMs of lower priority may be stopped to make room [new VMs: never]
    ///
    /// They keep their disks, and start again when their node has room. VMs that wait for a local volume or a
    /// share are spared.
    #[arg(long, value_enum, value_name = "WHICH")]
    pub preempt: Option<PreemptOption>,
    /// Time that those VMs get to shut down [new VMs: 30s]
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub preempt_grace: Option<Duration>,
    /// Which of the possible nodes is preferred [new VMs: spread]
    #[arg(long, value_enum, value_name = "WHICH")]
    pub strategy: Option<StrategyOption>,
    /// What to do when the VM's node is lost [new VMs: wait, or restart if no data can be on the node]
    ///
    /// `restart` declares a local disk disposable: the VM begins with an empty one on another node. A VM has
    /// no data on its node if its disk is on a storage, or with --read-only. A VM with a local volume or a
    /// share always waits.
    #[arg(long, value_enum, value_name = "WHAT")]
    pub on_node_loss: Option<NodeLossOption>,
    /// Keep a copy of all its disks on another host that lacks at most so much, such as 5s, or `off`
    ///
    /// If its host is lost, the VM boots from that copy. It freezes while its host has no contact with a
    /// majority of the cluster. The least is 3s, and the cluster needs three hosts.
    #[arg(long, value_name = "TIME", value_parser = units::parse_standby)]
    pub standby: Option<u64>,
    /// When to start the VM again after it has ended, besides reboots of its guest. on-failure:N gives up
    /// after N restarts in a row [new VMs: after-boot with `run --detach`, otherwise no]
    ///
    /// `never` is the same as `no`, and `unless-stopped` is the same as `always`.
    #[arg(long, value_name = "WHEN", value_parser = RestartParser)]
    pub restart: Option<Restart>,
}

/// See [`PreemptionPolicy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PreemptOption {
    /// None
    Never,
    /// Those with the lowest priority, as few as possible
    LowerPriority,
    /// Those with the least total size, weighted by priority
    CostAware,
}

/// See [`Strategy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum StrategyOption {
    /// The emptiest node
    Spread,
    /// The fullest node
    Pack,
}

/// See [`OnNodeLoss`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum NodeLossOption {
    /// Start it elsewhere, with a new disk unless that is on a storage
    Restart,
    /// Never start it elsewhere; it may still run on its node
    Wait,
}

/// The values of [`Restart`] in the help.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RestartOption {
    /// Only by `blixard start`
    #[value(alias = "never")]
    No,
    /// When its host runs again, if the VM ran until the host went down
    AfterBoot,
    /// In that case too, and after a fault or an exit code other than 0
    OnFailure,
    /// However it ended, unless a user stopped it
    #[value(alias = "unless-stopped")]
    Always,
}

impl PlacementOptions {
    /// Changes a placement in the API's format.
    pub fn change(&self, placement: &mut Placement) {
        placement.constraints = merged(&placement.constraints, &self.constraints, replaces_constraint);
        placement.tolerations = merged(&placement.tolerations, &self.tolerations, |new, old| new == old);
        placement.anti_affinity =
            merged(&placement.anti_affinity, &self.anti_affinity, |new, old| new.group == old.group);
        for (kind, count) in &self.accelerators {
            placement.devices.remove(kind);
            placement.accelerators.insert(kind.clone(), *count);
        }
        match self.gpus {
            Some(0) => drop(placement.devices.remove(GPU)),
            Some(count) => {
                // They replace the GPUs that were only counted.
                if self.accelerators.iter().all(|(kind, _)| kind != GPU) {
                    placement.accelerators.remove(GPU);
                }
                placement.devices.insert(GPU.into(), count);
            }
            None => {}
        }
        let Preemption { policy, grace_ms, within_project } = placement.preemption;
        placement.priority = self.priority.unwrap_or(placement.priority);
        placement.preemption = Preemption {
            policy: self.preempt.map_or(policy, |which| match which {
                PreemptOption::Never => PreemptionPolicy::Never,
                PreemptOption::LowerPriority => PreemptionPolicy::LowerPriority,
                PreemptOption::CostAware => PreemptionPolicy::CostAware,
            }),
            grace_ms: self.preempt_grace.map_or(grace_ms, units::milliseconds),
            // The cluster sets it again if this user may not preempt other projects.
            within_project: within_project && self.preempt.is_none(),
        };
        placement.strategy = self.strategy.map_or(placement.strategy, |which| match which {
            StrategyOption::Spread => Strategy::Spread,
            StrategyOption::Pack => Strategy::Pack,
        });
        placement.on_node_loss = self.on_node_loss.map_or(placement.on_node_loss, |what| match what {
            NodeLossOption::Restart => OnNodeLoss::Restart,
            NodeLossOption::Wait => OnNodeLoss::Wait,
        });
    }
}

/// [`parse_restart`] for clap, which shows the possible values in the help.
#[derive(Clone)]
struct RestartParser;

impl TypedValueParser for RestartParser {
    type Value = Restart;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<Restart, clap::Error> {
        parse_restart.parse_ref(command, arg, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(RestartOption::value_variants().iter().filter_map(ValueEnum::to_possible_value)))
    }
}

#[cfg(test)]
mod device_tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn an_accelerator_replaces_only_the_devices_of_its_kind() {
        for (given, left) in [("b=1", vec!["a", "gpu"]), ("gpu=1", vec!["a"])] {
            let command = PlacementOptions::augment_args(Command::new("update"));
            let matches = command.get_matches_from(["update", "--accelerator", given]);
            let devices = ["a", GPU].map(|kind| (kind.to_owned(), 2)).into();
            let mut placement = Placement { devices, ..Placement::default() };
            PlacementOptions::from_arg_matches(&matches).unwrap().change(&mut placement);
            assert_eq!(Vec::from_iter(placement.devices.keys()), left);
        }
    }

    #[test]
    fn gpus_replace_those_that_were_only_counted() {
        let command = PlacementOptions::augment_args(Command::new("update"));
        let matches = command.get_matches_from(["update", "--gpus", "1"]);
        let accelerators = ["a", GPU].map(|kind| (kind.to_owned(), 2)).into();
        let mut placement = Placement { accelerators, ..Placement::default() };
        PlacementOptions::from_arg_matches(&matches).unwrap().change(&mut placement);
        assert_eq!(Vec::from_iter(placement.accelerators.keys()), vec!["a"]);
        assert_eq!(placement.devices.get(GPU), Some(&1));
    }
}

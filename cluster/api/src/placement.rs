//! Placement: which nodes a VM may run on, and what happens when the VM or its node fails.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::tolerant::{UnknownName, open_enum};

/// Default time to shut down for a drain or a preemption, in milliseconds.
pub const EVICTION_GRACE_MS: u64 = 30_000;
/// Highest priority.
pub const PRIORITY_MAX: u16 = 1000;
/// Most entries of each list of a placement.
pub const PLACEMENT_ITEMS_MAX: usize = 32;
/// Longest key, value, group or name of an accelerator in characters.
pub const PLACEMENT_CHARS_MAX: usize = 128;

/// Which nodes a VM may run on, and what happens when its node fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Placement {
    /// Processor architecture of the node.
    pub arch: Arch,
    /// Conditions on the labels of the node, all of which must hold.
    pub constraints: Vec<Constraint>,
    /// Taints of nodes that the VM tolerates.
    pub tolerations: Vec<Toleration>,
    /// Groups of the VM, whose members are placed apart.
    pub anti_affinity: Vec<AntiAffinity>,
    /// Number of devices of each kind that the VM needs.
    pub accelerators: BTreeMap<String, u32>,
    /// 0 to [`PRIORITY_MAX`]. VMs with a higher priority are placed first.
    #[cfg_attr(feature = "openapi", schema(maximum = 1000))]
    pub priority: u16,
    /// Whether other VMs may be stopped to make room for it.
    pub preemption: Preemption,
    /// Which of the possible nodes is preferred.
    pub strategy: Strategy,
    /// What happens to the VM when its node is lost. If a request for a new VM leaves this out, it is `wait`
    /// if the image declares a volume or the VM awaits files, and otherwise `restart`.
    pub on_node_loss: OnNodeLoss,
}

impl Default for Placement {
    fn default() -> Self {
        Self {
            arch: Arch::default(),
            constraints: Vec::new(),
            tolerations: Vec::new(),
            anti_affinity: Vec::new(),
            accelerators: BTreeMap::new(),
            priority: 500,
            preemption: Preemption::default(),
            strategy: Strategy::default(),
            on_node_loss: OnNodeLoss::default(),
        }
    }
}

impl Placement {
    /// Returns true if all fields have their default values.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Processor architecture.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Arch {
    /// Intel and AMD, 64 bits.
    #[default]
    #[serde(rename = "x86_64")]
    X86_64,
    /// Arm, 64 bits.
    Aarch64,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Arch);

/// A condition on one label of a node. As text: `zone=a`, `zone!=a`, `zone in (a,b)`, `ssd`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Constraint {
    /// Key of the label. `node` is the name of the node.
    pub key: String,
    /// The condition.
    #[serde(flatten)]
    pub is: Condition,
}

/// Condition on a label.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case", tag = "op", content = "value")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Condition {
    /// The label exists with this value.
    Equal(String),
    /// The label is missing or has another value.
    NotEqual(String),
    /// The label exists with one of these values.
    In(Vec<String>),
    /// The label exists.
    Exists,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(serde_json::Value),
}
open_enum!(Condition);

impl Constraint {
    /// Returns true if the constraint holds for a node whose label has this value, or which has
    /// no such label.
    pub fn holds(&self, value: Option<&str>) -> bool {
        match &self.is {
            Condition::Equal(wanted) => value == Some(wanted),
            Condition::NotEqual(unwanted) => value != Some(unwanted),
            Condition::In(wanted) => value.is_some_and(|value| wanted.iter().any(|w| w == value)),
            Condition::Exists => value.is_some(),
            Condition::Unknown(_) => false,
        }
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.is {
            Condition::Equal(value) => write!(f, "{}={value}", self.key),
            Condition::NotEqual(value) => write!(f, "{}!={value}", self.key),
            Condition::In(values) => write!(f, "{} in ({})", self.key, values.join(",")),
            Condition::Exists => f.write_str(&self.key),
            Condition::Unknown(condition) => write!(f, "{} {condition}", self.key),
        }
    }
}

/// The text is not a valid constraint, toleration, taint or group.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected {form}")]
pub struct PlacementFormError {
    form: &'static str,
}

fn word(text: &str, form: &'static str) -> Result<String, PlacementFormError> {
    let good = !text.is_empty()
        && text.chars().count() <= PLACEMENT_CHARS_MAX
        && !text.contains(|c: char| c.is_control() || c.is_whitespace() || "=!(),:".contains(c));
    if good { Ok(text.to_owned()) } else { Err(PlacementFormError { form }) }
}

impl FromStr for Constraint {
    type Err = PlacementFormError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let form = "key=value, key!=value, key in (a,b) or key";
        let text = text.trim();
        let made = |key: &str, is| Ok(Self { key: word(key.trim(), form)?, is });
        if let Some((key, value)) = text.split_once("!=") {
            return made(key, Condition::NotEqual(word(value.trim(), form)?));
        }
        if let Some((key, value)) = text.split_once('=') {
            return made(key, Condition::Equal(word(value.trim(), form)?));
        }
        if let Some((key, rest)) = text.split_once(" in ") {
            let inner = rest.trim().strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
            let values = inner.ok_or(PlacementFormError { form })?.split(',');
            let values: Result<Vec<String>, _> = values.map(|value| word(value.trim(), form)).collect();
            return made(key, Condition::In(values?));
        }
        made(text, Condition::Exists)
    }
}

/// A mark that keeps VMs away from a node. As text: `key=value:no-schedule`, `key:prefer-no-schedule`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Taint {
    /// Key.
    pub key: String,
    /// Value; may be empty.
    #[serde(default)]
    pub value: String,
    /// How strictly it keeps VMs away.
    pub effect: TaintEffect,
}

/// How strictly a taint keeps VMs away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum TaintEffect {
    /// No VM without a toleration is placed there. VMs that are already there stay.
    NoSchedule,
    /// Other nodes are preferred.
    PreferNoSchedule,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(TaintEffect);

impl fmt::Display for Taint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.key)?;
        if !self.value.is_empty() {
            write!(f, "={}", self.value)?;
        }
        f.write_str(match self.effect {
            TaintEffect::NoSchedule => ":no-schedule",
            TaintEffect::PreferNoSchedule => ":prefer-no-schedule",
            TaintEffect::Unknown(name) => return write!(f, ":{}", name.as_str()),
        })
    }
}

impl FromStr for Taint {
    type Err = PlacementFormError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let form = "key[=value]:no-schedule or key[=value]:prefer-no-schedule";
        let (mark, effect) = text.trim().rsplit_once(':').ok_or(PlacementFormError { form })?;
        let effect = match effect {
            "no-schedule" => TaintEffect::NoSchedule,
            "prefer-no-schedule" => TaintEffect::PreferNoSchedule,
            _ => return Err(PlacementFormError { form }),
        };
        let (key, value) = match mark.split_once('=') {
            Some((key, value)) => (word(key, form)?, word(value, form)?),
            None => (word(mark, form)?, String::new()),
        };
        Ok(Self { key, value, effect })
    }
}

/// A taint that a VM tolerates. As text: `key` (any value) or `key=value`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Toleration {
    /// Key of the taint.
    pub key: String,
    /// Value of the taint. Absent: any value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

impl Toleration {
    /// Returns true if the VM tolerates this taint.
    pub fn covers(&self, taint: &Taint) -> bool {
        self.key == taint.key && self.value.as_ref().is_none_or(|value| *value == taint.value)
    }
}

impl FromStr for Toleration {
    type Err = PlacementFormError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let form = "key or key=value";
        match text.trim().split_once('=') {
            Some((key, value)) => Ok(Self { key: word(key, form)?, value: Some(word(value, form)?) }),
            None => Ok(Self { key: word(text.trim(), form)?, value: None }),
        }
    }
}

/// Membership in a group of the project, whose members are placed apart. As text: `group[:scope][:soft]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AntiAffinity {
    /// Name of the group.
    pub group: String,
    /// The kind of failure domain that members do not share.
    #[serde(default)]
    pub scope: Scope,
    /// This is only a preference. Otherwise no other member may be in the same domain, whichever
    /// was placed first.
    #[serde(default)]
    pub soft: bool,
}

impl FromStr for AntiAffinity {
    type Err = PlacementFormError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let form = "group, group:scope or group:scope:soft with node, rack, zone or datacenter as scope";
        let mut parts = text.trim().split(':');
        let group = word(parts.next().unwrap_or_default(), form)?;
        let mut parsed = Self { group, scope: Scope::Node, soft: false };
        for (at, part) in parts.enumerate() {
            match (at, part) {
                (0, "node") => parsed.scope = Scope::Node,
                (0, "rack") => parsed.scope = Scope::Rack,
                (0, "zone") => parsed.scope = Scope::Zone,
                (0, "datacenter") => parsed.scope = Scope::Datacenter,
                (0 | 1, "soft") if !parsed.soft => parsed.soft = true,
                _ => return Err(PlacementFormError { form }),
            }
        }
        Ok(parsed)
    }
}

/// A kind of failure domain. Racks, zones and datacenters are labels of nodes with these keys. Nodes without
/// such a label share one domain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Scope {
    /// One node.
    #[default]
    Node,
    /// Label `rack`.
    Rack,
    /// Label `zone`.
    Zone,
    /// Label `datacenter`.
    Datacenter,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Scope);

impl Scope {
    /// All scopes from small to large.
    pub const ALL: [Self; 4] = [Self::Node, Self::Rack, Self::Zone, Self::Datacenter];

    /// Name of the scope, which is also the key of its label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Rack => "rack",
            Self::Zone => "zone",
            Self::Datacenter => "datacenter",
            Self::Unknown(name) => name.as_str(),
        }
    }
}

/// Whether VMs of lower priority may be stopped to make room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Preemption {
    /// Which VMs may be stopped.
    pub policy: PreemptionPolicy,
    /// Time that each of them has to shut down, in milliseconds. With the default, a VM with
    /// `stop_grace_ms` has that time instead.
    pub grace_ms: u64,
    /// Only VMs of the same project may be stopped. The cluster sets this for a caller who lacks the action
    /// `vm:preempt-others`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub within_project: bool,
}

impl Preemption {
    /// Time that a preempted VM with this `stop_grace_ms` has to shut down, in milliseconds.
    pub fn grace_ms_for(&self, own_ms: Option<u64>) -> u64 {
        own_ms.filter(|_| self.grace_ms == EVICTION_GRACE_MS).unwrap_or(self.grace_ms)
    }
}

impl Default for Preemption {
    fn default() -> Self {
        Self { policy: PreemptionPolicy::Never, grace_ms: EVICTION_GRACE_MS, within_project: false }
    }
}

/// Which VMs may be stopped to make room.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum PreemptionPolicy {
    /// None.
    #[default]
    Never,
    /// VMs of lower priority: the least important first, then as few as possible.
    LowerPriority,
    /// VMs of lower priority: those with the least total size, weighted by priority.
    CostAware,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(PreemptionPolicy);

/// Which of the possible nodes is preferred.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Strategy {
    /// The emptiest node.
    #[default]
    Spread,
    /// The fullest node.
    Pack,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Strategy);

/// What happens to a VM when its node is lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum OnNodeLoss {
    /// It is started on another node with a new volume. The lost node freezes it when its lease ends.
    #[default]
    Restart,
    /// It stays on its node, even while the cluster cannot reach that node, and is never started elsewhere.
    Wait,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(OnNodeLoss);

/// What happens when a VM ends although it should run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Restart {
    /// When it is started again.
    pub when: RestartWhen,
    /// Pause before the first restart in milliseconds. It doubles with each restart.
    pub backoff_ms: u64,
    /// Longest pause in milliseconds. If a VM has run for this long or more, its next pause is the
    /// first one again.
    pub backoff_max_ms: u64,
    /// Most restarts in a row, not counting those after a boot of the host. Absent: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// Start it again after a boot of its host, if it ran until the host went down. This matters only with
    /// `never`, because the other values of `when` include it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub after_boot: bool,
}

impl Default for Restart {
    fn default() -> Self {
        Self {
            when: RestartWhen::Never,
            backoff_ms: 1_000,
            backoff_max_ms: 300_000,
            limit: None,
            after_boot: false,
        }
    }
}

impl Restart {
    /// A VM with this policy starts again when its host runs again, if it ran until the host went down.
    pub fn after_boot() -> Self {
        Self { after_boot: true, ..Self::default() }
    }

    /// Returns true if a VM with this policy starts again only after a boot of its host.
    pub fn is_only_after_boot(&self) -> bool {
        if self.when == RestartWhen::Never { self.after_boot } else { self.limit == Some(0) }
    }

    /// Returns true if all fields have their default values.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the pause in milliseconds before the next start, after `restarts` in a row.
    pub fn pause_ms(&self, restarts: u32) -> u64 {
        let doubled = 1u64.checked_shl(restarts).and_then(|factor| self.backoff_ms.checked_mul(factor));
        doubled.unwrap_or(u64::MAX).min(self.backoff_max_ms)
    }
}

/// When a VM that ended is started again. A VM whose guest has rebooted always is, from feature level 11 on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum RestartWhen {
    /// Only when a user starts it.
    #[default]
    Never,
    /// When it failed, or its workload ended with a code other than 0. Also when its host runs again, if the
    /// VM ran until the host went down, from feature level 11 on.
    OnFailure,
    /// However it ended.
    Always,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(RestartWhen);

/// Settings of a node that an operator controls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodePolicy {
    /// Labels. They take precedence over those that the node was started with.
    pub labels: BTreeMap<String, String>,
    /// Taints.
    pub taints: Vec<Taint>,
    /// vCPUs per 100 processors.
    pub cpu_percent: u32,
    /// MiB of VM memory per 100 MiB of the host's memory.
    pub memory_percent: u32,
    /// MiB of volumes per 100 MiB of disk. Volumes are sparse.
    pub disk_percent: u32,
    /// Memory in MiB that is reserved for the host.
    pub reserve_memory_mib: u64,
    /// Thousandths of processors that are reserved for the host.
    pub reserve_cpu_milli: u64,
    /// Cost of the node, in any unit that all nodes share.
    pub cost: u32,
    /// Number of devices for VMs, by kind.
    pub accelerators: BTreeMap<String, u32>,
}

impl Default for NodePolicy {
    fn default() -> Self {
        Self {
            labels: BTreeMap::new(),
            taints: Vec::new(),
            cpu_percent: 10_000,
            memory_percent: 100,
            disk_percent: 1000,
            reserve_memory_mib: 0,
            reserve_cpu_milli: 0,
            cost: 0,
            accelerators: BTreeMap::new(),
        }
    }
}

/// Body of a drain request; it may be empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainNode {
    /// Time that each VM has to shut down, in milliseconds. Absent: its `stop_grace_ms`, or else 30 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
}

/// Longest time for which a reboot can be announced, in milliseconds (a day).
pub const REBOOT_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// Body of a request that announces the reboot of a node's host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RebootNode {
    /// For how long the VMs of the node stay placed there although it does not respond, in milliseconds, at
    /// most [`REBOOT_MS_MAX`]. 0 withdraws the announcement.
    #[cfg_attr(feature = "openapi", schema(maximum = 86400000))]
    pub for_ms: u64,
}

/// Response to a create request with `?dry_run=true`: where the VM would be placed, and why not elsewhere.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlacementView {
    /// Name of the node. Absent if no node is possible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// VMs that would be stopped for it, as `PROJECT/NAME`. Those that the caller may not see have no name.
    #[serde(default)]
    pub victims: Vec<String>,
    /// Number of nodes in the cluster.
    pub nodes: usize,
    /// Number of nodes that could take the VM without stopping others.
    pub possible: usize,
    /// How many nodes each constraint excludes. Each node counts for the first constraint that excludes it,
    /// so that all these numbers and `possible` add up to `nodes`.
    pub refused: Vec<RefusedBy>,
}

/// How many nodes a constraint excludes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RefusedBy {
    /// The constraint, in words.
    pub constraint: String,
    /// Number of nodes.
    pub nodes: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_are_read_as_they_are_written() {
        for text in ["zone=a", "zone!=a", "zone in (a,b)", "ssd"] {
            assert_eq!(text.parse::<Constraint>().unwrap().to_string(), text);
        }
        assert_eq!(" zone  in  (a , b) ".parse::<Constraint>().unwrap().to_string(), "zone in (a,b)");
        for text in ["", "=a", "a=", "a=b=c", "a in b", "a in ()", "a b"] {
            assert!(text.parse::<Constraint>().is_err(), "{text}");
        }
        let json = serde_json::to_string(&"zone in (a,b)".parse::<Constraint>().unwrap()).unwrap();
        assert_eq!(json, r#"{"key":"zone","op":"in","value":["a","b"]}"#);
        assert_eq!(serde_json::from_str::<Constraint>(&json).unwrap().to_string(), "zone in (a,b)");
        assert!(serde_json::from_str::<Constraint>(r#"{"key":"ssd","op":"exists"}"#).is_ok());
    }

    #[test]
    fn a_missing_label_satisfies_only_inequality() {
        let holds = |text: &str, value| text.parse::<Constraint>().unwrap().holds(value);
        assert!(holds("zone!=a", None) && !holds("zone=a", None));
        assert!(!holds("zone", None) && !holds("zone in (a)", None));
        assert!(holds("zone in (a,b)", Some("b")) && !holds("zone!=a", Some("a")));
    }

    #[test]
    fn taints_and_groups_are_parsed_and_printed() {
        for text in ["gpu=a100:no-schedule", "old:prefer-no-schedule"] {
            assert_eq!(text.parse::<Taint>().unwrap().to_string(), text);
        }
        assert!("gpu".parse::<Taint>().is_err() && "gpu:never".parse::<Taint>().is_err());
        let taint: Taint = "gpu=a100:no-schedule".parse().unwrap();
        assert!("gpu".parse::<Toleration>().unwrap().covers(&taint));
        assert!(!"gpu=h100".parse::<Toleration>().unwrap().covers(&taint));
        let group: AntiAffinity = "web:zone:soft".parse().unwrap();
        assert_eq!((group.scope, group.soft), (Scope::Zone, true));
        assert!("web:soft".parse::<AntiAffinity>().unwrap().soft);
        assert!(
            "web:moon".parse::<AntiAffinity>().is_err() && "web:soft:soft".parse::<AntiAffinity>().is_err()
        );
    }

    #[test]
    fn pauses_double_up_to_the_limit() {
        let restart = Restart::default();
        assert_eq!(
            (restart.pause_ms(0), restart.pause_ms(3), restart.pause_ms(200)),
            (1_000, 8_000, 300_000)
        );
    }
}

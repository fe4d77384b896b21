//! Settings of a node: from the command line, then from variables, then from a file, then defaults.

mod checks;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_api::token::JoinToken;
use blixard_daemon::log::LogSettings;
use blixard_daemon::{Changes, Loaded, Problems, Program, Reading};
use blixard_netd_api::Subnet;
use blixard_registry::Settings;
use clap::Parser;
use garde::Validate;
use serde::Deserialize;

use self::checks::parses;
use super::restore::RestoreOptions;
use crate::auth::local::Entry;
use crate::hooks::settings::{self as hooks, Event, HookSettings};
use crate::raft::ELECTION_TIMEOUT_MS;
use crate::resilience::{BreakerSettings, Retry};
use crate::setting_rules::{has_own_port, is_name, within};
use crate::state::{LEASE_MS, LEASES_MS};
use crate::telemetry::settings::{MetricsSettings, TraceSettings};
use crate::tuning::{Limits, Live, RateLimits, RateSettings, Retention, Timeouts, Tuning};
use crate::watch;

/// The allowed values of the timeouts in `[registries]`.
pub(super) const REGISTRY_TIMEOUTS_MS: RangeInclusive<u32> = 100..=3_600_000;
/// The key under which a reload reports the timeouts of all hooks.
const HOOK_TIMEOUTS: &str = "hooks.timeout-ms";

/// How the node reads its settings.
pub static PROGRAM: Program = Program {
    name: "blixard-node",
    prefix: "BLIXARD_NODE_",
    log_variable: "BLIXARD_LOG",
    // openraft warns many times a second about a member that does not respond. We log such a member
    // ourselves, once when it misses an election, is suspected, is down, and is back.
    quiet: "openraft=warn,openraft::raft::responder=error,openraft::core::heartbeat=error,\
        openraft::core::raft_core=error,openraft::replication=error,\
        openraft::engine::handler::replication_handler=error",
    live: &[
        "resolvers",
        "limits",
        "timeouts",
        "rate-limits",
        "retention",
        "retry",
        "breaker",
        "registries",
        "traces",
        "metrics.interval-ms",
        "metrics.device-vms",
        "metrics.history-interval-ms",
        "metrics.endpoint",
        "metrics.headers",
        "metrics.ca-files",
        "metrics.timeout-ms",
        HOOK_TIMEOUTS,
    ],
    tables: &[
        ("limits", Limits::NUMBERS),
        ("timeouts", Timeouts::NUMBERS),
        ("rate-limits", RateLimits::NUMBERS),
        ("retention", Retention::NUMBERS),
        ("retry", Retry::NUMBERS),
        ("breaker", BreakerSettings::NUMBERS),
    ],
};

/// The cluster process of a Blixard node. It needs no privileges: the agent on the same host does
/// all privileged work.
#[derive(Debug, Clone, Default, Parser, Deserialize, Validate)]
#[command(name = "blixard-node", version)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[garde(allow_unvalidated)]
pub struct Options {
    /// Folder for the log, the state and images [default: /var/lib/blixard/node]
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Socket of the agent [default: /run/blixard/agent.sock]
    #[arg(long, value_name = "PATH")]
    pub agent: Option<PathBuf>,
    /// Socket of the API [default: /run/blixard/node.sock]
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Mode of the API's socket, octal; everyone who can connect has all rights, unless socket-access in the
    /// file limits them [default: 0660]
    #[arg(long, value_name = "MODE")]
    #[garde(inner(custom(parses(checks::mode))))]
    pub socket_mode: Option<String>,
    /// Group of the API's socket [default: that of the process]
    #[arg(long, value_name = "GROUP")]
    #[garde(inner(custom(checks::is_group)))]
    pub socket_group: Option<String>,
    /// Also serve the API at this TCP address of this host; all users of the host then have all rights
    #[arg(long, value_name = "127.0.0.1:PORT")]
    #[garde(inner(custom(checks::is_loopback), custom(has_own_port(self.ports(None)))))]
    #[garde(inner(if(cond = !self.socket_access.is_empty(), custom(checks::gives_all_rights))))]
    pub listen: Option<SocketAddr>,
    /// Address at which other nodes, and users with a token, reach this node over TLS
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub address: Option<SocketAddr>,
    /// Address to listen on for them, if it is another one
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub bind: Option<SocketAddr>,
    /// Join the cluster of this token at the first start; needs --address or --behind-nat
    #[arg(long, value_name = "TOKEN", env = "BLIXARD_JOIN", hide_env_values = true)]
    #[garde(inner(custom(parses(checks::token))))]
    #[garde(inner(if(cond = self.address.is_none() && self.behind_nat != Some(true), custom(checks::needs_address))))]
    pub join: Option<String>,
    /// Join as a host that other nodes cannot reach at an address; it listens at --bind, or else at
    /// 127.0.0.1:7440 [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub behind_nat: Option<bool>,
    /// Label for the location of this node, for example zone=a or rack=7
    #[arg(long = "label", value_name = "KEY=VALUE")]
    #[serde(default)]
    #[garde(inner(custom(parses(checks::label))))]
    pub labels: Vec<String>,
    /// After a restore, or the loss of a majority of the voters: make this node the only voter, and exit; the
    /// node must not be running
    #[arg(long)]
    #[serde(skip)]
    pub force_new_cluster: bool,
    /// With --force-new-cluster, after the loss of all copies of the folder secret-keys: give up the
    /// environment values and cloud-init data that cannot be decrypted
    #[arg(long, requires = "force_new_cluster")]
    #[serde(skip)]
    pub discard_encrypted_values: bool,
    /// The restore of the state.
    #[command(flatten)]
    #[serde(skip)]
    pub restore: RestoreOptions,
    /// Name of this node [default: the host's name]
    #[arg(long, value_name = "NAME")]
    #[garde(inner(custom(is_name)))]
    pub name: Option<String>,
    /// Init for kernels that are imported during an upgrade; guests boot with that of the agent [default:
    /// blixard-init beside this program]
    #[arg(long, value_name = "PATH")]
    pub init: Option<PathBuf>,
    /// Name server for guests, up to 3 times [default: the name servers of this host, or those that its
    /// local one forwards to]
    #[arg(long = "resolver", value_name = "ADDRESS")]
    #[serde(default)]
    #[garde(custom(checks::are_few))]
    pub resolvers: Vec<IpAddr>,
    /// Gateway and prefix of the default network, used when the cluster is created [default: 10.77.0.1/16, or
    /// another one if this host uses these addresses]
    #[arg(long, value_name = "ADDRESS/BITS")]
    #[garde(inner(custom(parses(checks::subnet_v4))))]
    pub network_v4: Option<String>,
    /// The same for IPv6 [default: a random unique local prefix]
    #[arg(long, value_name = "ADDRESS/BITS")]
    #[garde(inner(custom(parses(checks::subnet_v6))))]
    pub network_v6: Option<String>,
    /// Take a snapshot and cut the log after this many entries [default: 5000]
    #[arg(long, value_name = "ENTRIES")]
    pub snapshot_after: Option<u64>,
    /// Time in milliseconds after which a voter that has not heard from the leader starts an election; it may
    /// wait up to 40 % longer. The leader sends about twice as often. Use more where hosts or the
    /// network between them are slow, and the same on all nodes [default: 250]
    #[arg(long, value_name = "MS")]
    #[garde(inner(custom(within(ELECTION_TIMEOUTS_MS))))]
    pub election_timeout: Option<u64>,
    /// Time in milliseconds for which a host that hears from no majority of the voters continues to run VMs
    /// that may be started elsewhere; used when the cluster is created. If a node takes longer to restart,
    /// its VMs move, so use more where nodes restart slowly [default: 5000]
    #[arg(long, value_name = "MS")]
    #[garde(inner(custom(within(LEASES_MS))))]
    pub lease: Option<u64>,
    /// Give VMs without stated sizes 256 MiB of memory (512 MiB in compose files) and 1 GiB of disk, instead
    /// of sizes that suit the hosts, and reserve no memory for hosts; used when the cluster is created
    /// [default: false]
    #[arg(long, value_name = "BOOL")]
    pub small_defaults: Option<bool>,
    /// Send the packets of VMs to other hosts without WireGuard; used when the cluster is created [default:
    /// false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub trusted_network: Option<bool>,
    /// The log.
    #[command(flatten)]
    #[serde(default)]
    pub log: LogSettings,
    /// The table `[limits]`.
    #[arg(skip)]
    #[serde(default)]
    pub limits: Limits,
    /// The table `[timeouts]`.
    #[arg(skip)]
    #[serde(default)]
    pub timeouts: Timeouts,
    /// The table `[rate-limits]`.
    #[arg(skip)]
    #[serde(default)]
    pub rate_limits: RateSettings,
    /// The table `[retention]`.
    #[arg(skip)]
    #[serde(default)]
    pub retention: Retention,
    /// The table `[retry]`.
    #[arg(skip)]
    #[serde(default)]
    pub retry: Retry,
    /// The table `[breaker]`.
    #[arg(skip)]
    #[serde(default)]
    pub breaker: BreakerSettings,
    /// Rights of users and groups of this host at the API's socket. Only the file can set them.
    #[arg(skip)]
    #[serde(default)]
    pub socket_access: Vec<Entry>,
    /// The tables `[[hooks]]`.
    #[arg(skip)]
    #[serde(default)]
    #[garde(dive(self.hooks), custom(hooks::are_few), custom(hooks::end_in_time(Event::BeforeCreate)))]
    #[garde(custom(hooks::end_in_time(Event::BeforeStop)), custom(hooks::end_in_time(Event::BeforeDelete)))]
    #[garde(custom(hooks::end_in_time(Event::BeforePublish)))]
    pub hooks: Vec<HookSettings>,
    /// How images are pulled. Only the file can set it.
    #[arg(skip)]
    #[serde(default)]
    pub registries: Settings,
    /// The certificate for clients such as curl. Only the file can set it.
    #[arg(skip)]
    #[serde(default)]
    #[garde(dive)]
    pub tls: crate::tls_settings::Settings,
    /// The table `[metrics]`.
    #[arg(skip)]
    #[serde(default)]
    #[garde(dive(self.ports(self.listen)))]
    pub metrics: MetricsSettings,
    /// The table `[traces]`.
    #[arg(skip)]
    #[serde(default)]
    #[garde(dive)]
    pub traces: TraceSettings,
    /// File with the same settings and more, in TOML. Variables such as BLIXARD_NODE_LOG_LEVEL override it
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,
    /// Check the settings, list all problems, and exit
    #[arg(long)]
    #[serde(skip)]
    pub check_config: bool,
}

/// The complete settings of a node.
#[derive(Debug, Clone)]
pub struct Config {
    /// Folder for the log, the state and images.
    pub state: PathBuf,
    /// Socket of the agent.
    pub agent: PathBuf,
    /// Socket of the API.
    pub socket: PathBuf,
    /// Mode of the API's socket.
    pub socket_mode: u32,
    /// Group of the API's socket.
    pub socket_group: Option<String>,
    /// Rights of users and groups of this host. Others have all rights.
    pub socket_access: Arc<[Entry]>,
    /// TCP address, if any.
    pub listen: Option<SocketAddr>,
    /// Address for other nodes and users, and the address to listen on for them.
    pub address: Option<(SocketAddr, SocketAddr)>,
    /// Token of the cluster to join.
    pub join: Option<JoinToken>,
    /// Whether it joins as a host behind NAT.
    pub behind_nat: bool,
    /// Labels for the location of this node.
    pub labels: BTreeMap<String, String>,
    /// Make this node the only voter, and exit.
    pub force_new_cluster: bool,
    /// Give up the values that cannot be decrypted when doing that.
    pub discard_encrypted_values: bool,
    /// Restore the state or list its backups, and exit.
    pub restore: RestoreOptions,
    /// Name of this node.
    pub name: String,
    /// Program that becomes PID 1 of guests.
    pub init: PathBuf,
    /// The settings that a reload changes.
    pub tuning: Live,
    /// What was read from the file and the variables.
    pub loaded: Loaded,
    /// The command line, for a reload.
    options: Arc<Options>,
    /// IPv4 of the default network. Absent: a free one when the cluster is created.
    pub network_v4: Option<Subnet>,
    /// IPv6 of the default network. Absent: a random prefix when the cluster is created.
    pub network_v6: Option<Subnet>,
    /// Log entries between snapshots.
    pub snapshot_after: u64,
    /// Time without news from the leader after which a voter starts an election, in milliseconds.
    pub election_timeout_ms: u64,
    /// Length of leases in milliseconds, in a cluster that this node creates.
    pub lease_ms: u64,
    /// A cluster that this node creates has no automatic default sizes.
    pub small_defaults: bool,
    /// A cluster that this node creates has a mesh without encryption.
    pub trusted_network: bool,
    /// Programs and endpoints that are called when something happens to a VM.
    pub hooks: Vec<HookSettings>,
    /// The certificate for clients such as curl.
    pub tls: crate::tls_settings::Settings,
    /// Where metrics are served, and how VMs are read for them. A reload changes all but the address.
    pub metrics: watch::Sender<MetricsSettings>,
    /// Where traces are sent. A reload changes it.
    pub traces: watch::Sender<TraceSettings>,
}

/// Possible election timeouts in milliseconds. Leases (5 s) have to outlast an election.
const ELECTION_TIMEOUTS_MS: std::ops::RangeInclusive<u64> = 100..=2_000;
/// Fewest log entries between snapshots.
const SNAPSHOT_AFTER_MIN: u64 = 10;

impl Config {
    /// Whether there is a file that a reload can read.
    pub fn has_file(&self) -> bool {
        self.options.config.is_some()
    }

    /// Reads the file again, and applies what needs no restart. This blocks.
    ///
    /// # Errors
    /// The settings are wrong. Then nothing changes.
    pub fn reload(&self) -> Result<Changes, Problems> {
        let read = || Options::clone(&self.options).complete().map(|new| (new.loaded.clone(), new));
        self.loaded.reload(read, |new: Self, applied: &[String]| {
            // They are refused with any other change of the hooks, because their sums were checked for those.
            let hook_timeouts_ms = if applied.iter().any(|key| key == HOOK_TIMEOUTS) {
                new.hooks.iter().map(|hook| (hook.name.clone(), hook.timeout_ms)).collect()
            } else {
                self.tuning.get().hook_timeouts_ms.clone()
            };
            self.tuning.set(Arc::new(Tuning { hook_timeouts_ms, ..Tuning::clone(&new.tuning.get()) }));
            self.traces.send_replace(TraceSettings::clone(&new.traces.borrow()));
            self.metrics.send_if_modified(|metrics| {
                let wanted = MetricsSettings { listen: metrics.listen, ..new.metrics.borrow().clone() };
                std::mem::replace(metrics, wanted) != *metrics
            });
        })
    }
}

impl Options {
    /// Adds what the command line does not set: from variables, then from the file, then from defaults.
    ///
    /// # Errors
    /// Everything that is wrong.
    pub fn complete(mut self) -> Result<Config, Problems> {
        let options = Arc::new(self.clone());
        let (mut file, mut reading) = PROGRAM.read::<Self>(self.config.as_deref());
        self.note_overrides(&mut reading);
        let log = std::mem::take(&mut file.log);
        self = self.or(file);
        let name = self.name.get_or_insert_with(host_name).clone();
        self.check(&mut reading);
        let Self { resolvers, limits, timeouts, rate_limits, retention, retry, breaker, registries, .. } =
            self;
        let tuning = Tuning {
            resolvers,
            limits,
            timeouts,
            rate_limits: rate_limits.numbers(),
            action_rates: rate_limits.per_action,
            retention,
            retry,
            breaker,
            registries,
            hook_timeouts_ms: BTreeMap::new(),
        };
        let behind_nat = self.behind_nat == Some(true);
        let local = self.bind.unwrap_or((std::net::Ipv4Addr::LOCALHOST, 7440).into());
        let address = if behind_nat { self.join.is_some().then_some(local) } else { self.address };
        // The check has noted the texts that cannot be parsed, so `finish` fails for them.
        Ok(Config {
            state: self.state.unwrap_or_else(|| "/var/lib/blixard/node".into()),
            agent: self.agent.unwrap_or_else(|| "/run/blixard/agent.sock".into()),
            socket: self.socket.unwrap_or_else(|| "/run/blixard/node.sock".into()),
            socket_mode: self.socket_mode.and_then(|text| checks::mode(&text).ok()).unwrap_or(0o660),
            socket_group: self.socket_group,
            socket_access: self.socket_access.into(),
            listen: self.listen,
            address: address.map(|address| (address, self.bind.unwrap_or(address))),
            behind_nat,
            join: self.join.and_then(|text| checks::token(&text).ok()),
            labels: self.labels.iter().filter_map(|text| checks::label(text).ok()).collect(),
            force_new_cluster: self.force_new_cluster,
            discard_encrypted_values: self.discard_encrypted_values,
            restore: self.restore,
            name,
            init: self.init.unwrap_or_else(beside_us),
            tuning: Live::new(tuning),
            loaded: reading.finish(self.log, log)?,
            options,
            network_v4: self.network_v4.and_then(|text| checks::subnet_v4(&text).ok()),
            network_v6: self.network_v6.and_then(|text| checks::subnet_v6(&text).ok()),
            snapshot_after: self.snapshot_after.unwrap_or(5000).max(SNAPSHOT_AFTER_MIN),
            election_timeout_ms: self.election_timeout.unwrap_or(ELECTION_TIMEOUT_MS),
            lease_ms: self.lease.unwrap_or(LEASE_MS),
            small_defaults: self.small_defaults.unwrap_or(false),
            trusted_network: self.trusted_network.unwrap_or(false),
            hooks: self.hooks,
            tls: self.tls,
            metrics: watch::Sender::new(self.metrics),
            traces: watch::Sender::new(self.traces),
        })
    }

    /// Notes the options that are set. A change of their keys in the file needs no restart.
    fn note_overrides(&self, reading: &mut Reading) {
        let given = [
            ("state", self.state.is_some()),
            ("agent", self.agent.is_some()),
            ("socket", self.socket.is_some()),
            ("socket-mode", self.socket_mode.is_some()),
            ("socket-group", self.socket_group.is_some()),
            ("listen", self.listen.is_some()),
            ("address", self.address.is_some()),
            ("bind", self.bind.is_some()),
            ("join", self.join.is_some()),
            ("behind-nat", self.behind_nat.is_some()),
            ("labels", !self.labels.is_empty()),
            ("name", self.name.is_some()),
            ("init", self.init.is_some()),
            ("resolvers", !self.resolvers.is_empty()),
            ("network-v4", self.network_v4.is_some()),
            ("network-v6", self.network_v6.is_some()),
            ("snapshot-after", self.snapshot_after.is_some()),
            ("election-timeout", self.election_timeout.is_some()),
            ("lease", self.lease.is_some()),
            ("small-defaults", self.small_defaults.is_some()),
            ("trusted-network", self.trusted_network.is_some()),
        ];
        given.into_iter().filter(|(_, given)| *given).for_each(|(key, _)| reading.overridden(key));
    }

    fn or(self, file: Self) -> Self {
        Self {
            state: self.state.or(file.state),
            agent: self.agent.or(file.agent),
            socket: self.socket.or(file.socket),
            socket_mode: self.socket_mode.or(file.socket_mode),
            socket_group: self.socket_group.or(file.socket_group),
            listen: self.listen.or(file.listen),
            address: self.address.or(file.address),
            bind: self.bind.or(file.bind),
            join: self.join.or(file.join),
            behind_nat: self.behind_nat.or(file.behind_nat),
            labels: if self.labels.is_empty() { file.labels } else { self.labels },
            force_new_cluster: self.force_new_cluster,
            discard_encrypted_values: self.discard_encrypted_values,
            restore: self.restore,
            name: self.name.or(file.name),
            init: self.init.or(file.init),
            resolvers: if self.resolvers.is_empty() { file.resolvers } else { self.resolvers },
            network_v4: self.network_v4.or(file.network_v4),
            network_v6: self.network_v6.or(file.network_v6),
            snapshot_after: self.snapshot_after.or(file.snapshot_after),
            election_timeout: self.election_timeout.or(file.election_timeout),
            lease: self.lease.or(file.lease),
            small_defaults: self.small_defaults.or(file.small_defaults),
            trusted_network: self.trusted_network.or(file.trusted_network),
            log: self.log,
            limits: file.limits,
            timeouts: file.timeouts,
            rate_limits: file.rate_limits,
            retention: file.retention,
            retry: file.retry,
            breaker: file.breaker,
            check_config: self.check_config,
            socket_access: file.socket_access,
            hooks: file.hooks,
            registries: file.registries,
            tls: file.tls,
            metrics: file.metrics,
            traces: file.traces,
            config: None,
        }
    }
}

/// Returns the host's name in the form of a node's name: its first part, in lower case.
fn host_name() -> String {
    let text = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let first = text.trim().split('.').next().unwrap_or("").to_ascii_lowercase();
    let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    let name: String = first.chars().map(plain).take(63).collect();
    let name = name.trim_matches('-').to_owned();
    if name.is_empty() { "node".to_owned() } else { name }
}

fn beside_us() -> PathBuf {
    let ours = std::env::current_exe().unwrap_or_default();
    ours.parent().unwrap_or(Path::new("/usr/bin")).join("blixard-init")
}

#[cfg(test)]
mod tests;

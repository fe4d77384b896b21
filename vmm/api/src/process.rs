//! Limits, privileges and kernel settings of a workload. The API, plans and init share these types.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::check::{ConfigError, check};
use crate::signal;

/// The names of resource limits, in the order of their numbers in Linux (`RLIMIT_*`).
const ULIMITS: &str =
    "cpu fsize data stack core rss nproc nofile memlock as locks sigpending msgqueue nice rtprio rttime";
/// The names of capabilities, in the order of their numbers in Linux (`CAP_*`).
const CAPABILITIES: &str = "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP \
    LINUX_IMMUTABLE NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO \
    SYS_CHROOT SYS_PTRACE SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD \
    LEASE AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND \
    AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE";
/// Most entries of each list.
const ENTRIES_MAX: usize = 256;
/// Longest name or value in bytes.
const TEXT_MAX: usize = 256;
/// Most bytes of all names in `unset_env`.
const UNSET_BYTES_MAX: usize = 32 << 10;

/// Settings for the workload, its health check and the commands of `exec`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProcessSettings {
    /// Resource limits. If two have the same name, the later one applies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ulimits: Vec<Ulimit>,
    /// Capabilities that are removed, such as `NET_RAW`, or `ALL`. Root has all others.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cap_drop: Vec<String>,
    /// Capabilities that stay in spite of `cap_drop`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cap_add: Vec<String>,
    /// All capabilities stay in spite of `cap_drop`. This gives no rights on the host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub privileged: bool,
    /// Programs gain no privileges from setuid bits or file capabilities.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_new_privileges: bool,
    /// Further groups of the user, by name or number.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub group_add: Vec<String>,
    /// Settings of the guest's kernel, such as `net.core.somaxconn`. A wrong one fails the start.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// Name or number of the signal that asks the workload to end. Absent: that of the image, or SIGTERM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    /// Most processes and threads together, from 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pids_limit: Option<u32>,
    /// How readily the guest's kernel kills these processes when memory runs out, from -1000 to 1000.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oom_score_adj: Option<i32>,
    /// With the `stdio` modes `recorded` and `followed`, standard input stays open until a client ends it.
    /// Some servers exit at its end.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stdin_open: bool,
    /// The workload has a pseudo-terminal instead of pipes. This has no effect with the `stdio` mode
    /// `console`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terminal: Option<Terminal>,
    /// Variables of the image that are removed. Those in `env` of the VM stay.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub unset_env: BTreeSet<String>,
}

/// The size that a terminal has at first. 0 means unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Terminal {
    /// Width in characters.
    pub columns: u16,
    /// Height in lines.
    pub rows: u16,
}

/// A resource limit, in the units of setrlimit(2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Ulimit {
    /// The resource, such as `nofile` or `memlock`.
    pub name: String,
    /// The limit that applies. -1 means none.
    pub soft: i64,
    /// The highest value to which a program can raise it. -1 means any.
    pub hard: i64,
}

impl Ulimit {
    /// The number of the resource in Linux.
    pub fn resource(&self) -> Option<u8> {
        position(ULIMITS, &self.name)
    }

    /// The soft and the hard limit as Linux takes them.
    pub fn values(&self) -> [u64; 2] {
        [self.soft, self.hard].map(|value| u64::try_from(value).unwrap_or(u64::MAX))
    }

    /// Checks name and values.
    ///
    /// # Errors
    /// What is wrong.
    pub fn check(&self) -> Result<(), String> {
        let (name, [soft, hard]) = (&self.name, self.values());
        if self.resource().is_none() {
            Err(format!("there is no limit {name:?}; use one of {}", ULIMITS.replace(' ', ", ")))
        } else if self.soft < -1 || self.hard < -1 {
            Err(format!("{name} needs numbers from 0 on, or -1 for no limit"))
        } else if soft > hard {
            Err(format!("the soft limit of {name} must not be above its hard limit"))
        } else {
            Ok(())
        }
    }
}

fn position(names: &str, name: &str) -> Option<u8> {
    (0..).zip(names.split(' ')).find(|(_, known)| *known == name).map(|(number, _)| number)
}

/// The bits of a capability, in any case and with or without `CAP_`. `ALL` has all bits.
///
/// # Errors
/// There is no such capability.
pub fn capability_bits(text: &str) -> Result<u64, String> {
    let name = text.to_ascii_uppercase();
    if name == "ALL" {
        return Ok(u64::MAX);
    }
    let number = position(CAPABILITIES, name.trim_prefix("CAP_"));
    let wrong = || format!("there is no capability {text:?}; use a name such as NET_ADMIN, or ALL");
    number.map(|number| 1 << number).ok_or_else(wrong)
}

/// The file of a kernel setting below `/proc/sys`. As in sysctl(8), the first `.` or `/` is the separator.
///
/// # Errors
/// The name has another form.
pub fn sysctl_path(name: &str) -> Result<String, String> {
    let separator = name.chars().find(|c| matches!(c, '.' | '/')).unwrap_or('.');
    let parts: Vec<String> = name.split(separator).map(|part| part.replace('/', ".")).collect();
    let is_part = |part: &String| part.bytes().all(|b| b.is_ascii_graphic()) && part.contains(|c| c != '.');
    if name.len() > TEXT_MAX || parts.len() < 2 || !parts.iter().all(is_part) {
        return Err(format!("{name:?} is not a name such as net.core.somaxconn"));
    }
    Ok(parts.join("/"))
}

impl ProcessSettings {
    /// Whether nothing is set.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// One bit for each capability that is removed. `ALL` counts less than a name, as in Docker.
    pub fn dropped_capabilities(&self) -> u64 {
        let read = |names: &[String]| {
            let bits = names.iter().filter_map(|name| capability_bits(name).ok());
            let (all, named): (Vec<u64>, Vec<u64>) = bits.partition(|bits| *bits == u64::MAX);
            (!all.is_empty(), named.iter().fold(0, |sum, bit| sum | bit))
        };
        match (read(&self.cap_add), read(&self.cap_drop)) {
            _ if self.privileged => 0,
            ((true, _), (_, dropped)) => dropped,
            ((_, added), (true, _)) => !added,
            ((_, added), (_, dropped)) => dropped & !added,
        }
    }

    /// The settings for which init has to do something.
    pub fn for_init(&self) -> Vec<&'static str> {
        let all = [
            ("ulimits", !self.ulimits.is_empty()),
            ("cap_drop", self.dropped_capabilities() != 0),
            ("no_new_privileges", self.no_new_privileges),
            ("group_add", !self.group_add.is_empty()),
            ("sysctls", !self.sysctls.is_empty()),
            ("pids_limit", self.pids_limit.is_some()),
            ("oom_score_adj", self.oom_score_adj.is_some()),
            ("stdin_open", self.stdin_open),
        ];
        all.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name).collect()
    }

    /// Each wrong field with its first problem.
    pub fn problems(&self) -> Vec<(&'static str, String)> {
        let capability = |name: &String| capability_bits(name).map(drop);
        let sysctl = |(name, value): (&String, &String)| {
            sysctl_path(name)?;
            check_text(value, &format!("the value of {name}"))
        };
        let need = |is_right: bool, text: &str| if is_right { Ok(()) } else { Err(text.to_owned()) };
        let is_score = self.oom_score_adj.is_none_or(|score| (-1000..=1000).contains(&score));
        let names_fit = self.unset_env.iter().map(|name| name.len() + 1).sum::<usize>() <= UNSET_BYTES_MAX;
        let signal =
            |name: &String| check_text(name, "a signal").and_then(|()| signal::parse(name).map(drop));
        let all = [
            ("ulimits", each(self.ulimits.iter(), Ulimit::check)),
            ("cap_drop", each(self.cap_drop.iter(), capability)),
            ("cap_add", each(self.cap_add.iter(), capability)),
            ("group_add", each(self.group_add.iter(), |group| check_text(group, "a group"))),
            ("sysctls", each(self.sysctls.iter(), sysctl)),
            ("stop_signal", each(self.stop_signal.iter(), signal)),
            ("pids_limit", need(self.pids_limit != Some(0), "1 or more are allowed")),
            ("oom_score_adj", need(is_score, "-1000 to 1000 are allowed")),
            ("unset_env", need(names_fit, &format!("at most {UNSET_BYTES_MAX} bytes are allowed"))),
        ];
        all.into_iter().filter_map(|(field, result)| Some((field, result.err()?))).collect()
    }

    pub(crate) fn validate(&self, field: &str) -> Result<(), ConfigError> {
        let mut problems = self.problems().into_iter();
        problems.try_for_each(|(name, problem)| check(false, &format!("{field}.{name}"), || problem))
    }
}

fn each<T>(
    mut entries: impl ExactSizeIterator<Item = T>,
    check: impl FnMut(T) -> Result<(), String>,
) -> Result<(), String> {
    if entries.len() > ENTRIES_MAX {
        return Err(format!("at most {ENTRIES_MAX} entries are allowed"));
    }
    entries.try_for_each(check)
}

fn check_text(text: &str, what: &str) -> Result<(), String> {
    if (1..=TEXT_MAX).contains(&text.len()) && !text.contains(|c: char| c.is_control() && c != '\t') {
        return Ok(());
    }
    Err(format!("{what} needs 1 to {TEXT_MAX} bytes in one line"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(json: &str) -> ProcessSettings {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn a_named_capability_counts_more_than_all() {
        for (json, dropped) in [
            (r#"{"cap_add":["NET_ADMIN"]}"#, 0_u64),
            (r#"{"cap_drop":["cap_net_raw","CHECKPOINT_RESTORE"]}"#, (1 << 13) | (1 << 40)),
            (r#"{"cap_drop":["all"],"cap_add":["CHOWN","SYS_ADMIN"]}"#, !(1 | (1 << 21))),
            (r#"{"cap_drop":["MKNOD"],"cap_add":["ALL"]}"#, 1 << 27),
            (r#"{"cap_drop":["MKNOD"],"cap_add":["MKNOD"]}"#, 0),
            (r#"{"cap_drop":["ALL"],"privileged":true}"#, 0),
        ] {
            assert_eq!(settings(json).dropped_capabilities(), dropped, "{json}");
        }
    }

    #[test]
    fn the_name_of_a_sysctl_stays_below_its_folder() {
        for name in ["net.ipv4.conf.eth0/5.forwarding", "net/ipv4/conf/eth0.5/forwarding"] {
            assert_eq!(sysctl_path(name).unwrap(), "net/ipv4/conf/eth0.5/forwarding");
        }
        for wrong in ["", "net", "/etc/passwd", "net/../../x", "net.//.x", "net..core", "net.co re"] {
            assert!(sysctl_path(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn each_wrong_field_is_named() {
        let wrong = settings(
            r#"{"ulimits":[{"name":"nofile","soft":-1,"hard":5}],"cap_drop":["FLY"],"group_add":[""],
                "sysctls":{"a.b":"1\n2"},"stop_signal":"SOON","pids_limit":0,"oom_score_adj":1001}"#,
        );
        let fields: Vec<_> = wrong.problems().into_iter().map(|(field, _)| field).collect();
        assert_eq!(
            fields.join(" "),
            "ulimits cap_drop group_add sysctls stop_signal pids_limit oom_score_adj"
        );
    }
}

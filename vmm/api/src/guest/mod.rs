//! The configuration that the host gives a guest at boot, and the messages between both over vsock.
//!
//! * At boot: [`GuestConfig`] as JSON in `/blixard.json`, a file that the VMM adds to the initramfs.
//! * The *guest link*: one stream that the guest's init opens to port [`LINK_PORT`] of the host (CID 2)
//!   as soon as the kernel module for vsock is loaded, and opens again whenever it breaks. The VMM itself is
//!   the other end. Both sides send [`LinkRecord`]s. Init connects from a port below [`RESERVED_PORTS_END`],
//!   so that other programs of the guest cannot impersonate it.
//! * *Exec streams*: the host connects to port [`EXEC_PORT`] of the guest, one connection per command, and
//!   both sides send [`frame`]s. They run from the CLI to init; the processes between them copy the bytes
//!   without parsing them.
//! * The *output stream*: init sends the output of a workload without a terminal to port [`OUTPUT_PORT`] of
//!   the host, as [`frame::Frame::Stdout`] and [`frame::Frame::Stderr`]. The VMM records it (see
//!   [`crate::output`]).
//! * *Mask streams*: before the workload gets a secret, init sends all values to port [`MASK_PORT`] of the
//!   host, as a [`crate::mask::list`]. The VMM masks them in the log of the console, and confirms that with
//!   one byte.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use self::command::{Command, RELEASED_WORDS_MAX, VOLUMES_MAX, WORDS_BYTES_MAX, WORDS_MAX};
use crate::VmId;
use crate::check::{ConfigError, check};
use crate::health::HealthCheck;
pub use crate::identity::{Identity, NicAddresses};
use crate::names::{NameOptions, SERVERS_MAX};
use crate::streams::StreamMode;

pub(crate) mod command;
pub mod frame;
mod link;
pub mod processes;
mod refusal;
pub mod secret;
pub mod stack;
pub mod upgrade;

pub use link::{HostTime, LinkRecord, NotALinkRecord};

/// A command with which init's own program only waits, so that the image needs no program.
pub const REST: [&str; 2] = ["/proc/1/exe", "rest"];
/// Host port of the guest link.
pub const LINK_PORT: u32 = 1024;
/// Ports of the guest below this one are for processes with `CAP_NET_BIND_SERVICE` (Linux
/// `net/vmw_vsock/af_vsock.c`).
pub const RESERVED_PORTS_END: u32 = 1024;
/// Guest port on which init accepts exec streams.
pub const EXEC_PORT: u32 = 1025;
/// Host port of the output stream.
pub const OUTPUT_PORT: u32 = 1026;
/// Host port of mask streams.
pub const MASK_PORT: u32 = 1027;
/// Path of the configuration in the guest's initramfs.
pub const CONFIG_PATH: &str = "/blixard.json";
/// Word of the kernel's command line of a VM that was started without its workload to be repaired. Its guest
/// also runs if the image has no shell.
pub const RESCUE_WORD: &str = "blixard.rescue";
/// Word of the kernel's command line of a VM whose workload needs files of the user's computer. Its first
/// start waits until a client has copied them and sends [`frame::Frame::Begin`].
pub const FILES_WORD: &str = "blixard.files=awaited";
/// Most names in [`GuestConfig::hosts`].
pub const HOSTS_MAX: usize = 256;

/// Instructions for `blixard-init`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestConfig {
    /// Host name: 1 to 63 letters, digits, dots, hyphens and underscores.
    pub hostname: String,
    /// Domain of the host name, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub domainname: String,
    /// The VM. Absent in tests, and with agents of the first release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<VmId>,
    /// The root file system. Absent: stay in the initramfs (tests).
    #[serde(default)]
    pub root: Option<RootConfig>,
    /// Addresses by nic.
    #[serde(default)]
    pub nics: Vec<NicAddresses>,
    /// Name servers, at most 3 (`MAXNS` of resolv.conf).
    #[serde(default)]
    pub resolvers: Vec<IpAddr>,
    /// Search domains and options of the resolver.
    #[serde(default, skip_serializing_if = "NameOptions::is_empty")]
    pub name_options: NameOptions,
    /// The workload. Absent: a shell on the console.
    #[serde(default)]
    pub workload: Option<Command>,
    /// Health check of the workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthCheck>,
    /// How long the workload may take to end when the VM is stopped, in milliseconds. Absent: 10 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_limit_ms: Option<u64>,
    /// The streams of the workload, if it has no terminal. Absent: the serial console.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub streams: Option<StreamMode>,
    /// Names for `/etc/hosts`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<String, IpAddr>,
    /// Further addresses of the names in `hosts`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub more_hosts: BTreeMap<String, Vec<IpAddr>>,
    /// `/etc/hosts` gives the host name no IPv6 address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv4_names_only: bool,
    /// Disks to mount, besides the root file system.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<MountConfig>,
    /// All other mounts.
    #[serde(default, skip_serializing_if = "stack::Stack::is_empty")]
    pub stack: stack::Stack,
    /// Serial numbers and tags of the file systems that the host enlarges when they get full. Absent: the
    /// host takes no reports of a [shortage](crate::shortage).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growing: Option<Vec<String>>,
}

/// A volume that the guest mounts: a disk with an ext4 file system, or a virtio-fs device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountConfig {
    /// Serial number of the disk.
    pub disk: String,
    /// Absolute path.
    pub path: String,
    /// Mount it read-only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// `disk` is the tag of a virtio-fs device.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

/// The root file system: a shared read-only image with the VM's own writable layer on top.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootConfig {
    /// Serial number of the disk with the image.
    pub image_disk: String,
    /// File system of the image: `erofs`, `squashfs` or `ext4`.
    pub image_fs: String,
    /// Serial number of the disk with the writable ext4 layer. Absent: the layer is in memory.
    #[serde(default)]
    pub volume_disk: Option<String>,
    /// Serial number of the disk with all modules of the kernel, as EROFS. Absent: the guest has only those
    /// of its initramfs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub modules_disk: Option<String>,
}

/// How a workload or an exec command ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum WorkloadExit {
    /// It exited with this code.
    Code(u8),
    /// This signal ended it.
    Signal(u8),
    /// It could not be started. The code is that of a shell: 126 if it is not executable, 127 if it was not
    /// found.
    NotStarted(u8),
}

impl WorkloadExit {
    /// The exit code a shell would show: the code, or 128 + signal.
    pub fn shell_code(self) -> u8 {
        match self {
            Self::Code(code) | Self::NotStarted(code) => code,
            Self::Signal(signal) => signal.saturating_add(128),
        }
    }

    fn to_bytes(self) -> [u8; 2] {
        match self {
            Self::Code(code) => [0, code],
            Self::Signal(signal) => [1, signal],
            Self::NotStarted(code) => [2, code],
        }
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [0, code] => Some(Self::Code(*code)),
            [1, signal] => Some(Self::Signal(*signal)),
            [2, code] => Some(Self::NotStarted(*code)),
            _ => None,
        }
    }
}

impl GuestConfig {
    /// The identity that a guest with this configuration takes on after a restore from a snapshot. The sender
    /// fills in the time at the last moment.
    pub fn identity(&self, seed: [u8; 32]) -> Identity {
        Identity { unix_ns: 0, seed, hostname: self.hostname.clone(), nics: self.nics.clone() }
    }

    /// Checks ranges and lengths.
    ///
    /// # Errors
    /// The first field that is out of range.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let name = &self.hostname;
        let letters = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
        check(!name.is_empty() && name.len() <= 63 && letters, "guest.hostname", || {
            "1 to 63 letters, digits, dots, hyphens and underscores are allowed".into()
        })?;
        let is_word = self.domainname.is_empty() || NameOptions::is_word(&self.domainname);
        check(is_word, "guest.domainname", || "not the name of a domain".into())?;
        check(self.resolvers.len() <= SERVERS_MAX, "guest.resolvers", || "more than 3".into())?;
        self.name_options.validate("guest.name_options")?;
        // Each name stays on its line of /etc/hosts.
        let names = self.hosts.len() <= HOSTS_MAX && self.hosts.keys().all(|name| NameOptions::is_word(name));
        check(names, "guest.hosts", || format!("at most {HOSTS_MAX} names are allowed, without spaces"))?;
        check(self.nics.len() <= crate::limits::NICS_MAX, "guest.nics", || "too many".into())?;
        if let Some(root) = &self.root {
            let known = ["erofs", "squashfs", "ext4"].contains(&root.image_fs.as_str());
            check(known, "guest.root.image_fs", || "erofs, squashfs and ext4 are allowed".into())?;
        }
        let fits = self.mounts.len() <= crate::limits::DISKS_MAX;
        check(fits && self.mounts.iter().all(|mount| mount.path.starts_with('/')), "guest.mounts", || {
            format!("at most {} absolute paths are allowed", crate::limits::DISKS_MAX)
        })?;
        self.workload.as_ref().map_or(Ok(()), |w| w.validate("guest.workload"))?;
        self.health.as_ref().map_or(Ok(()), |check| check.validate("guest.health"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_older_program_does_not_know_is_only_sent_where_it_is_used() {
        let plain = serde_json::to_string(&Command::default()).unwrap();
        assert_eq!(plain, r#"{"args":[],"env":{},"cwd":"","user":""}"#);
    }

    #[test]
    fn a_stop_signal_that_does_not_exist_is_refused() {
        let stopped_by =
            |signal| Command { args: vec!["x".into()], stop_signal: Some(signal), ..Command::default() };
        assert_eq!(stopped_by(0).validate("c").unwrap_err().field, "c.stop_signal");
        assert_eq!(stopped_by(65).validate("c").unwrap_err().field, "c.stop_signal");
        assert_eq!(stopped_by(37).validate("c"), Ok(()));
    }

    #[test]
    fn a_command_without_a_program_or_with_a_nul_is_refused() {
        let mut command = Command::default();
        assert_eq!(command.validate("c").unwrap_err().field, "c.args");
        command.args = vec!["a\0b".into()];
        assert_eq!(command.validate("c").unwrap_err().field, "c");
    }
}

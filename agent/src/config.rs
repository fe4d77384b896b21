//! The settings: from the command line, then from variables, then from a TOML file, then the defaults.

use std::path::{Path, PathBuf};

use blixard_agent_api::held;
use blixard_daemon::log::LogSettings;
use blixard_daemon::{Loaded, Problems, Program, Reading};
use clap::Args;
use nix::unistd::{Group, User};
use serde::Deserialize;

use crate::passthrough::offer::{self, Offer};
use crate::uid_range;

/// Longest path of the run folder in bytes. The address of a unix socket has 107 bytes (`unix(7)`), of which
/// the VM's folder and the socket's name need 46.
const RUN_BYTES_MAX: usize = 60;

/// How the agent reads its settings.
pub static PROGRAM: Program = Program {
    name: "blixard-agent",
    prefix: "BLIXARD_AGENT_",
    log_variable: "RUST_LOG",
    quiet: "",
    live: &["templates", "templates_mib", "spare_vmms", "parallel_starts"],
    tables: &[],
};

/// The settings that a user can choose. Each has the same name in the configuration file.
#[derive(Debug, Clone, Default, Args, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// The log.
    #[command(flatten)]
    pub log: LogSettings,
    /// Folder for persistent state: ledger, plan, volumes, content [default: /var/lib/blixard/agent]
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Disk for volumes only, used as a thin pool: new volumes and forks are created at once and take no
    /// space at first [default: volumes are files in STATE]
    #[arg(long, value_name = "DEVICE")]
    pub pool: Option<PathBuf>,
    /// Folder for sockets [default: /run/blixard]
    #[arg(long, value_name = "DIR")]
    pub run: Option<PathBuf>,
    /// User id of the node, the only user that may send requests [default: root]
    #[arg(long, value_name = "UID")]
    pub node_uid: Option<u32>,
    /// Name of the node's user, where its id is not given
    #[arg(long, value_name = "USER")]
    pub node_user: Option<String>,
    /// Socket of netd [default: RUN/netd.sock]
    #[arg(long, value_name = "SOCKET")]
    pub netd: Option<PathBuf>,
    /// Socket of blixard-rbd, for volumes on Ceph [default: RUN/rbd.sock]
    #[arg(long, value_name = "SOCKET")]
    pub rbd: Option<PathBuf>,
    /// File in which the node records its lease [default: /run/blixard-node/lease.json]
    #[arg(long, value_name = "FILE")]
    pub node_lease: Option<PathBuf>,
    /// Program of the VMM [default: blixard-vmm beside this program]
    #[arg(long, value_name = "FILE")]
    pub vmm: Option<PathBuf>,
    /// Program that becomes PID 1 of guests [default: blixard-init beside this program]
    #[arg(long, value_name = "FILE")]
    pub init: Option<PathBuf>,
    /// Program that serves folders of the host and shared volumes [default: blixard-fs beside this program]
    #[arg(long, value_name = "FILE")]
    pub fs: Option<PathBuf>,
    /// Has no effect any more
    #[arg(long, value_name = "FILE")]
    pub virtiofsd: Option<PathBuf>,
    /// Name or number of the group whose members may offer their folders to VMs [default: that of the node's
    /// user]
    #[arg(long, value_name = "GROUP")]
    pub offer_group: Option<String>,
    /// Folder in which `blixard share add` declares shares [default: /etc/blixard/shares]
    #[arg(long, value_name = "DIR")]
    pub shares: Option<PathBuf>,
    /// PCI devices that VMs can get, each as KIND=ADDRESS, such as gpu=0000:01:00.0. The functions of one
    /// device are joined with +. `blixard doctor` lists them
    #[arg(long, value_name = "KIND=ADDRESS", value_delimiter = ',')]
    pub devices: Vec<String>,
    /// First user id for VMs [default: the range of the user `blixard-vms` in /etc/subuid, or 700000]
    #[arg(long, value_name = "UID")]
    pub uid_base: Option<u32>,
    /// Number of user ids for VMs, which limits the number of VMs [default: all of that range, or 10000]
    #[arg(long, value_name = "N")]
    pub uid_count: Option<u32>,
    /// cgroup v2 folder that only the agent uses [default: this process's own cgroup]
    #[arg(long, value_name = "DIR", conflicts_with = "no_cgroup")]
    pub cgroup: Option<PathBuf>,
    /// For development: run VMs without limits, on a host without cgroup v2
    #[arg(long)]
    pub no_cgroup: bool,
    /// For development: give each VM a cgroup but no limits, on a host whose cgroup v2 has no controllers
    #[arg(long)]
    pub no_limits: bool,
    /// Let VMMs pass the frames of VMs even where the kernel could (/dev/vhost-net): slower, but the kernel
    /// does not read a guest's network queues
    #[arg(long)]
    pub no_vhost_net: bool,
    /// Allow the memory of VMs in the host's swap space. It stays there after a VM has ended, readable unless
    /// the swap space is encrypted
    #[arg(long)]
    pub swap: bool,
    /// Most templates, from which VMs start without booting; with 0 every VM boots its own kernel
    /// [default: 32]
    #[arg(long, value_name = "N")]
    pub templates: Option<u16>,
    /// Most disk space of all templates together [default: 4096]
    #[arg(long, value_name = "MIB")]
    pub templates_mib: Option<u32>,
    /// Maximum number of spare VMMs, which speed up starts; 0 disables them [default: 64]
    #[arg(long, value_name = "N")]
    pub spare_vmms: Option<u8>,
    /// Limit on concurrent VM starts; further starts are queued. 0 means no limit [default: 2 per processor]
    #[arg(long, value_name = "N")]
    pub parallel_starts: Option<u32>,
}

/// A checked configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// What was read from the file and the variables.
    pub loaded: Loaded,
    /// Folder for persistent state.
    pub state: PathBuf,
    /// Disk for volumes; `None`: volumes are files.
    pub pool: Option<PathBuf>,
    /// Folder for sockets.
    pub run: PathBuf,
    /// User id of the node.
    pub node_uid: u32,
    /// Socket of netd.
    pub netd: PathBuf,
    /// Socket of `blixard-rbd`.
    pub rbd: PathBuf,
    /// File in which the node records its lease.
    pub node_lease: PathBuf,
    /// Program of the VMM.
    pub vmm: PathBuf,
    /// Program that becomes PID 1 of guests.
    pub init: PathBuf,
    /// Program that serves folders of the host and shared volumes.
    pub fs: PathBuf,
    /// Group of the socket for offers.
    pub offer_gid: u32,
    /// Folder with the declarations of shares.
    pub shares: PathBuf,
    /// The PCI devices that VMs can get.
    pub devices: Vec<Offer>,
    /// First user id for VMs.
    pub uid_base: u32,
    /// Number of user ids for VMs.
    pub uid_count: u32,
    /// cgroup v2 folder; `None`: this process's own.
    pub cgroup: Option<PathBuf>,
    /// VMs run without limits.
    pub no_cgroup: bool,
    /// The cgroups of VMs have no limits.
    pub no_limits: bool,
    /// VMMs pass the frames of VMs, even where the kernel could.
    pub no_vhost_net: bool,
    /// The memory of VMs may be in the host's swap space.
    pub swap: bool,
    /// Most templates.
    pub templates: u16,
    /// Most disk space of all templates together, in MiB.
    pub templates_mib: u32,
    /// Maximum number of spare VMMs.
    pub spare_vmms: u8,
    /// Number of VMs that start at once; `None`: it depends on the number of processors.
    pub parallel_starts: Option<u32>,
}

fn uid_of(name: &str, reading: &mut Reading) -> u32 {
    let reason = match User::from_name(name) {
        Ok(Some(user)) => return user.uid.as_raw(),
        Ok(None) => "there is no such user; systemd-sysusers creates it".to_owned(),
        Err(error) => format!("cannot look up this user: {error}"),
    };
    reading.wrong("node_user", name, &reason, "a user of this host");
    0
}

fn gid_of(group: &str, reading: &mut Reading) -> u32 {
    let found = group.parse().ok().or_else(|| Some(Group::from_name(group).ok()??.gid.as_raw()));
    found.unwrap_or_else(|| {
        reading.wrong("offer_group", group, "there is no such group", "a group of this host");
        0
    })
}

impl Config {
    /// Builds the configuration from `settings`, then variables, then `file`, then the defaults.
    ///
    /// # Errors
    /// Everything that is wrong.
    pub fn new(settings: Settings, file: Option<&Path>) -> Result<Self, Problems> {
        let (from_file, mut reading) = PROGRAM.read::<Settings>(file);
        // A reload must not report a change in the file as applied if an option hides it.
        if settings.templates.is_some() {
            reading.overridden("templates");
        }
        if settings.templates_mib.is_some() {
            reading.overridden("templates_mib");
        }
        if settings.spare_vmms.is_some() {
            reading.overridden("spare_vmms");
        }
        if settings.parallel_starts.is_some() {
            reading.overridden("parallel_starts");
        }
        let run = settings.run.or(from_file.run).unwrap_or_else(|| "/run/blixard".into());
        let beside = |name| std::env::current_exe().unwrap_or_default().with_file_name(name);
        let node_uid =
            match (settings.node_uid.or(from_file.node_uid), settings.node_user.or(from_file.node_user)) {
                (Some(uid), _) => uid,
                (None, Some(name)) => uid_of(&name, &mut reading),
                (None, None) => 0,
            };
        let (uid_base, uid_count) =
            (settings.uid_base.or(from_file.uid_base), settings.uid_count.or(from_file.uid_count));
        // The count in /etc/subuid belongs to the first id there. Another first id gets the default count.
        let reserved = if uid_base.is_none() { uid_range::reserved() } else { None };
        let (reserved_base, reserved_count) = reserved.unwrap_or((700_000, 10_000));
        let devices = if settings.devices.is_empty() { from_file.devices } else { settings.devices };
        let devices = offer::read_all(&devices, &mut reading);
        let config = Self {
            loaded: reading.load(settings.log, from_file.log),
            state: settings.state.or(from_file.state).unwrap_or_else(|| "/var/lib/blixard/agent".into()),
            pool: settings.pool.or(from_file.pool),
            node_uid,
            netd: settings.netd.or(from_file.netd).unwrap_or_else(|| run.join("netd.sock")),
            rbd: settings.rbd.or(from_file.rbd).unwrap_or_else(|| run.join("rbd.sock")),
            node_lease: settings
                .node_lease
                .or(from_file.node_lease)
                .unwrap_or_else(|| Path::new("/run/blixard-node").join(held::FILE)),
            vmm: settings.vmm.or(from_file.vmm).unwrap_or_else(|| beside("blixard-vmm")),
            init: settings.init.or(from_file.init).unwrap_or_else(|| beside("blixard-init")),
            fs: settings.fs.or(from_file.fs).unwrap_or_else(|| beside("blixard-fs")),
            offer_gid: match settings.offer_group.or(from_file.offer_group) {
                Some(group) => gid_of(&group, &mut reading),
                None => User::from_uid(node_uid.into()).ok().flatten().map_or(0, |user| user.gid.as_raw()),
            },
            shares: settings
                .shares
                .or(from_file.shares)
                .unwrap_or_else(|| blixard_vmm_api::share::FOLDER.into()),
            devices,
            uid_base: uid_base.unwrap_or(reserved_base),
            uid_count: uid_count.unwrap_or(reserved_count),
            cgroup: settings.cgroup.or(from_file.cgroup),
            no_cgroup: settings.no_cgroup || from_file.no_cgroup,
            no_limits: settings.no_limits || from_file.no_limits,
            no_vhost_net: settings.no_vhost_net || from_file.no_vhost_net,
            swap: settings.swap || from_file.swap,
            templates: settings.templates.or(from_file.templates).unwrap_or(32),
            templates_mib: settings.templates_mib.or(from_file.templates_mib).unwrap_or(4096),
            spare_vmms: settings.spare_vmms.or(from_file.spare_vmms).unwrap_or(64),
            parallel_starts: settings.parallel_starts.or(from_file.parallel_starts),
            run,
        };
        config.check(&mut reading);
        reading.accept()?;
        Ok(config)
    }

    fn check(&self, reading: &mut Reading) {
        let paths = [
            ("state", Some(&self.state)),
            ("pool", self.pool.as_ref()),
            ("fs", Some(&self.fs)),
            ("run", Some(&self.run)),
            ("cgroup", self.cgroup.as_ref()),
        ];
        for (field, path) in paths {
            if let Some(path) = path.filter(|path| !path.is_absolute()) {
                reading.wrong(field, path.display(), "is relative", "an absolute path");
            }
        }
        if self.run.as_os_str().len() > RUN_BYTES_MAX {
            let allowed = format!("at most {RUN_BYTES_MAX} bytes");
            reading.wrong("run", self.run.display(), "is too long for the addresses of sockets", &allowed);
        }
        // User ids below 65,536 belong to the host's own users.
        let end = u32::MAX - 16;
        reading.within("uid_base", self.uid_base, &(65_536..=end - 1));
        reading.within("uid_count", self.uid_count, &(1..=end.saturating_sub(self.uid_base).max(1)));
        if self.node_uid.checked_sub(self.uid_base).is_some_and(|offset| offset < self.uid_count) {
            let reason = "is one of the user ids for VMs";
            reading.wrong("node_uid", self.node_uid, reason, "an id outside of uid_base and uid_count");
        }
    }

    /// The folder with the sockets of one VM.
    pub fn sockets_of(&self, vm: blixard_vmm_api::VmId) -> PathBuf {
        self.run.join("vm").join(vm.to_string())
    }

    /// The folder with the files of one VM.
    pub fn files_of(&self, vm: blixard_vmm_api::VmId) -> PathBuf {
        self.state.join("vm").join(vm.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_wins_over_the_file_and_the_file_over_the_default() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("agent.toml");
        std::fs::write(&file, "state = \"/a\"\nrun = \"/b\"\n").unwrap();
        let settings = Settings { run: Some("/c".into()), ..Settings::default() };
        let config = Config::new(settings, Some(&file)).unwrap();
        assert_eq!((config.state, config.run), ("/a".into(), "/c".into()));
        assert_eq!(config.netd, PathBuf::from("/c/netd.sock"));
    }

    #[test]
    fn the_node_is_known_by_its_id_or_by_the_name_of_its_user() {
        let config = |uid, name: &str| {
            let settings = Settings { node_uid: uid, node_user: Some(name.into()), ..Settings::default() };
            Config::new(settings, None).map(|config| config.node_uid)
        };
        assert_eq!(config(None, "root").unwrap(), 0);
        assert_eq!(config(Some(7), "root").unwrap(), 7, "as files of earlier versions have it");
        assert!(config(None, "no such user").unwrap_err().to_string().starts_with("node_user"));
    }

    #[test]
    fn a_wrong_value_is_refused_with_the_name_of_its_field() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("agent.toml");
        let refused = |text: &str| {
            std::fs::write(&file, text).unwrap();
            Config::new(Settings::default(), Some(&file)).unwrap_err()
        };
        assert!(refused("uid_base = 5").to_string().starts_with("uid_base"));
        assert!(refused("run = \"x\"").to_string().starts_with("run"));
        assert!(refused(&format!("run = \"/{}\"", "x".repeat(80))).to_string().starts_with("run"));
        assert!(refused("node_uid = 700001").to_string().starts_with("node_uid"));
        let unknown = refused("uid_bas = 5");
        assert!(unknown.to_string().starts_with("uid_bas "), "{unknown}");
        assert_eq!(refused("swap = 1\nstate = \"x\"\nuid_count = 0\nlog.level = \"loud\"").0.len(), 4);
    }
}

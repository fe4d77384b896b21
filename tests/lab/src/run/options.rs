//! The command line.

use std::path::PathBuf;

use clap::{Parser, ValueEnum, value_parser};

/// Starts disposable Debian hosts with Blixard, and runs a command or a shell on the first one. Needs root.
#[derive(Parser)]
#[command(name = "blixard-lab", version)]
pub struct Options {
    /// Number of hosts: rig0.. at 10.77.0.1.., with passwordless ssh between them
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u8).range(1..=32))]
    pub hosts: u8,
    /// How far the hosts are prepared
    #[arg(long, default_value = "ready")]
    pub stage: Stage,
    /// Folder of this machine to mount in all hosts. The command starts in the first one
    #[arg(long, value_name = "DIR:/TARGET[:ro]", value_parser = parse_share)]
    pub share: Vec<Share>,
    /// Folder with the programs under test [default: the folder of this program]
    #[arg(long, value_name = "DIR", env = "BLIXARD_PROGRAMS")]
    pub programs: Option<PathBuf>,
    /// Time limit in seconds, after which everything is killed (exit code 124)
    #[arg(long, value_name = "SECONDS", value_parser = value_parser!(u32).range(1..))]
    pub timeout: Option<u32>,
    /// Print the processor time of the whole lab at its end
    #[arg(long)]
    pub time: bool,
    #[arg(long, hide = true)]
    pub role: Option<Role>,
    /// The number of the host, for [`Role::Host`].
    #[arg(long, hide = true, default_value_t = 0)]
    pub index: u8,
    /// Command: one word is a shell script, several are a program and its arguments [default: a shell]
    #[arg(trailing_var_arg = true)]
    pub command: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, ValueEnum)]
pub enum Stage {
    /// Blixard is not installed, as in the rig
    Bare,
    /// The files of Blixard are in place, but no service runs
    Unpacked,
    /// The hosts also have the data of an earlier import of a kernel and the image busybox
    Loaded,
    /// The services run, and the hosts form a cluster
    Ready,
}

/// What a further process of this program does.
#[derive(Clone, Copy, ValueEnum)]
pub enum Role {
    /// It is process 1 of the lab.
    Lab,
    /// It is process 1 of a host, and becomes systemd.
    Host,
    /// It forms the cluster, on host 0.
    Operator,
}

/// A folder that all hosts see.
#[derive(Clone)]
pub struct Share {
    pub folder: PathBuf,
    pub target: String,
    pub read_only: bool,
}

fn parse_share(text: &str) -> Result<Share, String> {
    let (text, read_only) = text.strip_suffix(":ro").map_or((text, false), |rest| (rest, true));
    let (folder, target) = text.rsplit_once(':').ok_or("expected DIR:/TARGET or DIR:/TARGET:ro")?;
    if !target.starts_with('/') || target == "/" || target.split('/').any(|part| part == "..") {
        return Err("the target must be an absolute path below the root, such as /opt/work".into());
    }
    let folder = PathBuf::from(folder).canonicalize().map_err(|error| format!("{folder}: {error}"))?;
    if !folder.is_dir() {
        return Err(format!("{} is not a folder", folder.display()));
    }
    Ok(Share { folder, target: target.into(), read_only })
}

//! blixard-rig: disposable Debian hosts with hardware-like KVM, for tests that need a real machine.
//!
//! See the `README.md` of this folder for what is emulated and what it costs.

mod accel;
mod cache;
mod guests;
mod image;
mod iommu;
mod leash;
mod power;
mod programs;
mod qcow2;
mod qemu;
mod qmp;
mod recipe;
mod run;
mod say;
mod server;
mod shell;
mod snapshot;
mod ssh;
mod switch;
mod symptoms;
mod unpack;
mod work;

use blixard_util::errors::chain;
use clap::{Args, Parser, Subcommand, ValueEnum};
use leash::Leash;
use recipe::Suite;
use std::error::Error;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// Exit code for failures of the rig itself, as in container tools.
const OWN_FAILURE: u8 = 125;
/// Exit code of `doctor` when programs are missing.
const MISSING: u8 = 3;

/// Disposable Debian hosts with hardware-like KVM, for tests that need a real machine.
#[derive(Parser)]
#[command(name = "blixard-rig", version)]
struct Cli {
    /// Debian release of the hosts
    #[arg(long, global = true, env = "BLIXARD_RIG_SUITE", default_value = "trixie")]
    suite: Suite,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Build the host image in the cache (once per recipe)
    Build,
    /// Run a command as root in host 0 of new hosts, and exit with its code
    Run(RunArgs),
    /// Write root file systems for guests (busybox.tar, debian.tar) to a folder
    GuestImages {
        /// Folder, created if missing
        dir: PathBuf,
        /// Leave out debian.tar, which takes much longer to build
        #[arg(long)]
        only_busybox: bool,
    },
    /// Unpack the host image for the lab, and print its folder (needs root)
    Unpack,
    /// Remove cached snapshots and the results of older recipes
    Clean {
        /// Remove everything, including the images
        #[arg(long)]
        all: bool,
    },
    /// Show which programs are missing here and which accelerator would be used
    Doctor,
}

#[derive(Args)]
struct RunArgs {
    /// Number of hosts: rig0.. at 10.77.0.1.., with passwordless ssh between them
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=i64::from(qemu::MAX_HOSTS)))]
    hosts: u8,
    /// Processors of each host
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=64))]
    cpus: u8,
    /// Memory of each host, with the unit M or G
    #[arg(long, default_value = "6G", value_parser = parse_memory)]
    mem: u32,
    /// Folder of this machine to mount in all hosts; up to 4 times. The command starts in the first. With
    /// `:ro` it is read-only and cached
    #[arg(long, value_name = "DIR:/TARGET[:ro]", value_parser = parse_share)]
    share: Vec<qemu::Share>,
    /// Time limit in seconds from the start of the hosts, after which everything is killed (exit code 124)
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..))]
    timeout: u32,
    /// Boot instead of restoring a snapshot
    #[arg(long)]
    boot: bool,
    /// Give the hosts an IOMMU and PCI devices for passthrough. They boot: QEMU cannot save NVMe disks
    #[arg(long)]
    iommu: bool,
    /// Give the hosts two NUMA nodes, two threads per core, and disks with 4 KiB sectors. One of these is
    /// mounted at /var/lib/blixard
    #[arg(long)]
    server: bool,
    /// Copy the console logs of the hosts to this folder
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
    /// Give the command a terminal
    #[arg(long, short)]
    tty: bool,
    /// Command: one word is a shell script, several are a program and its arguments
    #[arg(required = true, last = true)]
    command: Vec<String>,
}

fn parse_memory(text: &str) -> Result<u32, String> {
    let wrong = || format!("{text:?} is not a size such as 512M or 6G");
    let (number, unit) = text.split_at_checked(text.len().saturating_sub(1)).ok_or_else(wrong)?;
    let factor = match unit {
        "M" => 1,
        "G" => 1024,
        _ => return Err(wrong()),
    };
    let size = number.parse::<u32>().ok().and_then(|n| n.checked_mul(factor)).ok_or_else(wrong)?;
    if size < 512 { Err("a host needs at least 512M".into()) } else { Ok(size) }
}

fn parse_share(text: &str) -> Result<qemu::Share, String> {
    let (text, read_only) = text.strip_suffix(":ro").map_or((text, false), |rest| (rest, true));
    let (folder, target) = text.rsplit_once(':').ok_or("expected DIR:/TARGET or DIR:/TARGET:ro")?;
    if !target.starts_with('/') || target == "/" {
        return Err("the target has to be an absolute path, not the root".into());
    }
    let folder = PathBuf::from(folder).canonicalize().map_err(|error| format!("{folder}: {error}"))?;
    if !folder.is_dir() {
        return Err(format!("{} is not a folder", folder.display()));
    }
    Ok(qemu::Share { folder, target: target.to_owned(), read_only })
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let leash = match Leash::new() {
        Ok(leash) => leash,
        Err(error) => return fail(&error),
    };
    let result = perform(cli.verb, cli.suite, &leash);
    // A signal or the time limit explains all errors that it has caused.
    if let Some(stop) = leash.finish() {
        say::say(stop);
        if let (leash::Stop::Limit, Ok(run::HUNG)) = (stop, &result) {
            return ExitCode::from(run::HUNG);
        }
        return ExitCode::from(stop.code());
    }
    match result {
        Ok(code) => ExitCode::from(code),
        Err(error) => fail(&*error),
    }
}

fn fail(error: &dyn Error) -> ExitCode {
    say::say(chain(error));
    ExitCode::from(OWN_FAILURE)
}

fn perform(verb: Verb, suite: Suite, leash: &Leash) -> Result<u8, Box<dyn Error>> {
    match verb {
        Verb::Doctor => return Ok(doctor(leash)),
        Verb::Build => drop(image::ensure(suite, &cache::Cache::open()?, leash)?),
        Verb::GuestImages { dir, only_busybox } => {
            guests::export(suite, &dir, only_busybox, &cache::Cache::open()?, leash)?
        }
        Verb::Unpack => {
            let folder = unpack::ensure(suite, &cache::Cache::open()?, leash)?;
            writeln!(std::io::stdout(), "{}", folder.display())?;
        }
        Verb::Clean { all } => {
            let images = Suite::value_variants().iter().copied().map(recipe::image_key);
            let keep: Vec<_> = images.chain([recipe::guests_key()]).collect();
            cache::Cache::open()?.clean(all, &keep, leash)?;
        }
        Verb::Run(args) => {
            if args.share.len() > qemu::MAX_SHARES {
                return Err(format!("at most {} folders can be shared", qemu::MAX_SHARES).into());
            }
            programs::check()?;
            let options = run::Options {
                suite,
                hosts: args.hosts,
                shape: qemu::Shape { cpus: args.cpus, mem: args.mem, iommu: args.iommu, server: args.server },
                shares: args.share,
                timeout: Duration::from_secs(args.timeout.into()),
                boot: args.boot || args.iommu,
                logs: args.logs,
                tty: args.tty,
                command: args.command,
            };
            return Ok(run::run(&options, &cache::Cache::open()?, leash)?);
        }
    }
    Ok(0)
}

fn doctor(leash: &Leash) -> u8 {
    let missing = programs::check();
    match &missing {
        Ok(()) => say::say("programs: all installed"),
        Err(error) => say::say(error),
    }
    match cache::Cache::open() {
        Ok(cache) => say::say(format_args!("cache: {}", cache.root().display())),
        Err(error) => say::say(chain(&error)),
    }
    match accel::Accel::choose(leash) {
        Ok(accel) => say::say(format_args!("accelerator: {} ({})", accel.name, accel.why)),
        Err(error) => say::say(chain(&error)),
    }
    if missing.is_ok() { 0 } else { MISSING }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn options_end_where_the_command_begins() {
        let words = ["blixard-rig", "run", "--hosts", "3", "--mem", "8G", "--", "ls", "--all"];
        let Verb::Run(args) = Cli::try_parse_from(words).unwrap().verb else { panic!("not a run") };
        assert_eq!((args.hosts, args.cpus, args.mem), (3, 2, 8192));
        assert_eq!(args.command, ["ls", "--all"]);
    }

    #[test]
    fn wrong_values_are_refused() {
        for words in [
            &["run", "--hosts", "5", "--", "true"][..],
            &["run", "--mem", "6", "--", "true"],
            &["run", "--mem", "100M", "--", "true"],
            &["run", "--mem", "99999999G", "--", "true"],
            &["run", "--share", "/tmp", "--", "true"],
            &["run", "--share", "/tmp:relative", "--", "true"],
            &["run", "--share", "/no/such/folder:/x", "--", "true"],
            &["run", "--timeout", "0", "--", "true"],
            &["run", "--suite", "noble", "--", "true"],
            &["run"],
        ] {
            let words = ["blixard-rig"].iter().chain(words);
            assert!(Cli::try_parse_from(words.clone()).is_err(), "{:?}", words.collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_shared_folder_is_writable_unless_it_ends_with_ro() {
        let parts = |text| parse_share(text).map(|share| (share.target, share.read_only));
        assert_eq!(parts("/tmp:/ro"), Ok(("/ro".into(), false)));
        assert_eq!(parts("/tmp:/x:ro"), Ok(("/x".into(), true)));
        assert!(parts("/tmp:ro").is_err());
    }

    #[test]
    fn memory_has_a_unit() {
        assert_eq!(parse_memory("512M"), Ok(512));
        assert_eq!(parse_memory("6G"), Ok(6144));
        assert!(parse_memory("").is_err());
        assert!(parse_memory("6Gö").is_err());
    }
}

//! `blixard-rbd`: serves the agent, and unmaps images that are no longer open.
#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_daemon::log::LogSettings;
use blixard_daemon::{Loaded, Problems, Program, notify_ready};
use blixard_ipc::{Listener, passed_listener};
use blixard_rbd::devices::Devices;
use blixard_rbd::server::Server;
use clap::Parser;
use nix::sys::signal::{SigSet, Signal};
use serde::Deserialize;

static PROGRAM: Program = Program {
    name: "blixard-rbd",
    prefix: "BLIXARD_RBD_",
    log_variable: "RUST_LOG",
    quiet: "",
    live: &[],
    tables: &[],
};

/// Time between two searches for images that are no longer open.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);
/// How long the service waits for images to be unmapped when it is stopped.
const FINISH_TIME_MAX: Duration = Duration::from_secs(10);

/// Keeps the volumes of one Blixard node as images in Ceph pools.
///
/// Needs root, the kernel module rbd, and the programs rbd and ceph. Listens on the socket that systemd
/// passes, or on --socket.
#[derive(Debug, Clone, Default, Parser, Deserialize)]
#[command(version)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct Options {
    /// Unix socket to listen on; without it, a socket passed by systemd is expected.
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Folder for the list of mapped images, which must be emptied by a reboot [default: /run/blixard/rbd]
    #[arg(long, value_name = "DIR")]
    run: Option<PathBuf>,
    /// User that may connect: the agent's [default: 0]
    #[arg(long, value_name = "UID")]
    agent_uid: Option<u32>,
    /// How long Ceph may take to answer one request, 1 to 300 [default: 20]
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
    #[command(flatten)]
    log: LogSettings,
    /// TOML file with the same settings; variables such as BLIXARD_RBD_TIMEOUT and options override it
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    config: Option<PathBuf>,
    /// Start with a warning if that file is missing
    #[arg(long)]
    #[serde(skip)]
    config_optional: bool,
    /// Check the settings, list all problems, and exit
    #[arg(long)]
    #[serde(skip)]
    check_config: bool,
}

/// The complete settings.
struct Config {
    socket: Option<PathBuf>,
    run: PathBuf,
    agent_uid: u32,
    timeout: Duration,
    loaded: Loaded,
}

impl Options {
    fn complete(&self) -> Result<Config, Problems> {
        let path = self.config.as_deref();
        let (file, mut reading) = if self.config_optional {
            PROGRAM.read_optional::<Self>(path)
        } else {
            PROGRAM.read::<Self>(path)
        };
        let timeout = self.timeout.or(file.timeout).unwrap_or(20);
        reading.within("timeout", timeout, &(1..=300));
        Ok(Config {
            socket: self.socket.clone().or(file.socket),
            run: self.run.clone().or(file.run).unwrap_or_else(|| "/run/blixard/rbd".into()),
            agent_uid: self.agent_uid.or(file.agent_uid).unwrap_or(0),
            timeout: Duration::from_secs(timeout),
            loaded: reading.finish(self.log.clone(), file.log)?,
        })
    }
}

fn main() -> ExitCode {
    let options = PROGRAM.options::<Options, Options>(|rest| rest.complete().err());
    let (settings, only_check) = (options.complete(), options.check_config);
    PROGRAM.main(settings, only_check, |config| &config.loaded, |config| run(options, config))
}

fn run(options: Options, config: Config) -> anyhow::Result<()> {
    let listener = match &config.socket {
        Some(path) => Listener::bind(path, 0o600)?,
        None => passed_listener()?.context(
            "no socket: give --socket PATH, or start it by a systemd socket unit with ListenSequentialPacket=",
        )?,
    };
    // Before any thread starts, because threads inherit the mask.
    let stop = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    stop.thread_block().context("cannot block signals")?;
    config.loaded.follow_hangups(move || options.complete().map(|config| config.loaded));
    let devices = Devices::load(&config.run, config.timeout);
    let devices = Arc::new(devices.with_context(|| format!("cannot use {}", config.run.display()))?);
    let server = Server::new(Arc::clone(&devices), config.timeout);
    let (ended, end) = mpsc::channel::<anyhow::Result<()>>();
    let failed = ended.clone();
    let serve = move || failed.send(server.serve(&listener, config.agent_uid).map_err(Into::into));
    thread::Builder::new().name("server".into()).spawn(serve).context("cannot start a thread")?;
    let wait = move || ended.send(stop.wait().map(drop).context("cannot wait for a signal"));
    thread::Builder::new().name("signals".into()).spawn(wait).context("cannot start a thread")?;
    notify_ready();
    tracing::info!(agent_uid = config.agent_uid, "serving");
    loop {
        if let Ok(result) = end.recv_timeout(SWEEP_PAUSE) {
            devices.finish(Instant::now() + FINISH_TIME_MAX);
            return result;
        }
        devices.sweep();
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_reference_lists_the_settings() {
        assert_eq!(
            blixard_daemon::reference::compare::<Options>(&PROGRAM, &Options::command()).unwrap(),
            None
        );
    }
}

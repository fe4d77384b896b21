//! `blixard-link`: connects hosts behind NAT with the other hosts of their cluster. See `README.md`.
#![forbid(unsafe_code)]

mod control;
mod discovery;
mod endpoint;
mod follow;
mod names;
mod packets;
mod peer;
mod relay;
mod strangers;
mod trust;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use blixard_daemon::log::LogSettings;
use blixard_daemon::{Loaded, Problems, Program, notify_ready};
use blixard_ipc::{Listener, passed_listener};
use clap::Parser;
use serde::Deserialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

static PROGRAM: Program = Program {
    name: "blixard-link",
    prefix: "BLIXARD_LINK_",
    log_variable: "BLIXARD_LOG",
    // These warn about each probe and path that fails, which is usual behind NAT.
    quiet: "iroh=error,iroh_relay=off,noq=error,netwatch=error,netlink_packet_route=error",
    live: &[],
    tables: &[],
};

/// Connects hosts behind NAT with the other hosts of their cluster, directly or through a relay.
///
/// The node says which hosts there are. Needs no privileges. Listens on the socket that systemd passes, or on
/// --socket.
#[derive(Debug, Clone, Default, Parser, Deserialize)]
#[command(version)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct Options {
    /// Unix socket for the node, which must run as the same user; without it, a socket passed by systemd is
    /// expected
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    #[command(flatten)]
    log: LogSettings,
    /// TOML file with the same settings; variables such as BLIXARD_LINK_LOG_LEVEL and options override it
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    config: Option<PathBuf>,
    /// Start with a warning if that file is missing, or in a folder that is closed to this user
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
    loaded: Loaded,
}

impl Options {
    fn complete(&self) -> Result<Config, Problems> {
        let path = self.config.as_deref();
        let (file, reading) = if self.config_optional {
            PROGRAM.read_optional::<Self>(path)
        } else {
            PROGRAM.read::<Self>(path)
        };
        let loaded = reading.finish(self.log.clone(), file.log)?;
        Ok(Config { socket: self.socket.clone().or(file.socket), loaded })
    }
}

fn main() -> ExitCode {
    let options = PROGRAM.options::<Options, Options>(|rest| rest.complete().err());
    let (settings, only_check) = (options.complete(), options.check_config);
    let serve = |config: Config| {
        let listener = match &config.socket {
            Some(path) => Listener::bind(path, 0o600)?,
            None => passed_listener()?.context(
                "no socket: give --socket PATH, or start it by a systemd socket unit with \
                 ListenSequentialPacket=",
            )?,
        };
        config.loaded.follow_hangups(move || options.complete().map(|config| config.loaded));
        let threads = blixard_daemon::worker_threads();
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build();
        runtime.context("cannot start threads")?.block_on(run(listener))
    };
    PROGRAM.main(settings, only_check, |config| &config.loaded, serve)
}

async fn run(listener: Listener) -> anyhow::Result<()> {
    let (requests, asked) = mpsc::channel(1);
    let thread = std::thread::Builder::new().name("control".into());
    thread.spawn(move || control::serve(&listener, &requests)).context("cannot start a thread")?;
    let mut terminate = signal(SignalKind::terminate()).context("cannot handle SIGTERM")?;
    notify_ready();
    follow::run(asked, terminate.recv()).await
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_reference_lists_the_settings() {
        let difference = blixard_daemon::reference::compare::<Options>(&PROGRAM, &Options::command());
        assert_eq!(difference.unwrap(), None);
    }
}

//! `blixard-names`: reads its settings and answers queries until SIGTERM or SIGINT.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context;
use blixard_api::client::Host;
use blixard_api::{Client, NAMES_PORT};
use blixard_daemon::log::LogSettings;
use blixard_daemon::{Loaded, Problems, Program, notify_ready};
use clap::Parser;
use serde::Deserialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::known::Known;
use crate::serve::Server;
use crate::{follow, forward, stored};

static PROGRAM: Program = Program {
    name: "blixard-names",
    prefix: "BLIXARD_NAMES_",
    log_variable: "BLIXARD_LOG",
    quiet: "",
    live: &["resolvers"],
    tables: &[],
};

/// The name server for the VMs of this host. It knows the names of all VMs of the cluster, and asks the name
/// servers of the host about everything else. It needs no privileges.
#[derive(Debug, Clone, Default, Parser, Deserialize)]
#[command(name = "blixard-names", version)]
#[serde(default, deny_unknown_fields)]
struct Options {
    /// Folder in which the node offers names: its socket `node.sock`, and `resolv.conf`
    /// [default: /run/blixard-node/names]
    #[arg(long, value_name = "DIR")]
    node: Option<PathBuf>,
    /// File with what was known last, for a restart while the node is away
    /// [default: /var/lib/blixard/names/names.json]
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// IPv4 address and port to listen on. Only VMs get answers [default: 0.0.0.0:18053]
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<SocketAddr>,
    /// Name server to ask about other names; can be repeated [default: those that the node names]
    #[arg(long = "resolver", value_name = "ADDRESS[:PORT]")]
    resolvers: Vec<String>,
    #[command(flatten)]
    log: LogSettings,
    /// TOML file with the same settings; variables such as BLIXARD_NAMES_LOG_LEVEL and options override it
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
    node: PathBuf,
    state: PathBuf,
    listen: SocketAddr,
    resolvers: Vec<SocketAddr>,
    loaded: Loaded,
}

impl Options {
    fn complete(self) -> Result<Config, Problems> {
        let path = self.config.as_deref();
        let (file, mut reading) = if self.config_optional {
            PROGRAM.read_optional::<Self>(path)
        } else {
            PROGRAM.read::<Self>(path)
        };
        let mut resolvers = Vec::new();
        for text in if self.resolvers.is_empty() { file.resolvers } else { self.resolvers } {
            let alone = text.parse::<IpAddr>().map(|address| SocketAddr::new(address, forward::PORT));
            match alone.or_else(|_| text.parse()) {
                Ok(server) => resolvers.push(server),
                Err(_) => {
                    reading.wrong(
                        "resolvers",
                        text,
                        "is not an address",
                        "an IP address, with or without a port",
                    );
                }
            }
        }
        Ok(Config {
            node: self.node.or(file.node).unwrap_or_else(|| "/run/blixard-node/names".into()),
            state: self.state.or(file.state).unwrap_or_else(|| "/var/lib/blixard/names/names.json".into()),
            listen: self.listen.or(file.listen).unwrap_or_else(|| (Ipv4Addr::UNSPECIFIED, NAMES_PORT).into()),
            resolvers,
            loaded: reading.finish(self.log, file.log)?,
        })
    }
}

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    let options = PROGRAM.options::<Options, Options>(|rest| rest.complete().err());
    let (settings, only_check) = (options.clone().complete(), options.check_config);
    let serve = |config: Config| {
        let (reloaded, resolvers) = watch::channel(config.resolvers.clone());
        let read = move || options.clone().complete().map(|new| (new.loaded, new.resolvers));
        config.loaded.follow_hangups_with(read, move |new| drop(reloaded.send_replace(new)));
        let threads = blixard_daemon::worker_threads();
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build();
        runtime.context("cannot start threads")?.block_on(run(config, resolvers))
    };
    PROGRAM.main(settings, only_check, |config| &config.loaded, serve)
}

async fn run(config: Config, resolvers: watch::Receiver<Vec<SocketAddr>>) -> anyhow::Result<()> {
    let known = stored::load(&config.state).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(file = %config.state.display(), "cannot read the names of the last run: {error}");
        }
        Known::default()
    });
    let known = Arc::new(known);
    // The first query must not go to the servers of the last run.
    if !config.resolvers.is_empty() {
        known.set_servers(config.resolvers);
    }
    let client = Client::new(Host::Unix(config.node.join("node.sock")));
    let server = Server::listen(config.listen, Arc::clone(&known), client.clone()).await;
    let server = server.with_context(|| format!("cannot listen at {}", config.listen))?;
    tracing::info!(address = %server.address()?, "answering queries of VMs");
    notify_ready();
    let file = config.node.join("resolv.conf");
    let mut terminate = signal(SignalKind::terminate()).context("cannot handle SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot handle SIGINT")?;
    tokio::select! {
        () = server.run() => {}
        () = follow::vms(&client, &known) => {}
        () = follow::servers(resolvers, &file, &known) => {}
        () = stored::keep(&config.state, &known) => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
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

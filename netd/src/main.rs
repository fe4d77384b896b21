//! `blixard-netd`: keeps CAP_NET_ADMIN, drops the rest, serves the agent.
#![forbid(unsafe_code)]

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};

use anyhow::Context;
use blixard_daemon::log::LogSettings;
use blixard_daemon::{Loaded, Problems, Program, notify_ready};
use blixard_ipc::{Listener, passed_listener};
use blixard_netd::mesh::Marks;
use blixard_netd::routing::Router;
use blixard_netd::{Node, check, example, privileges, server};
use blixard_netd_api::Subnet;
use blixard_netd_api::routing::RoutingUpdate;
use clap::Parser;
use serde::Deserialize;

static PROGRAM: Program = Program {
    name: "blixard-netd",
    prefix: "BLIXARD_NETD_",
    log_variable: "RUST_LOG",
    quiet: "",
    live: &[],
    tables: &[],
};

/// The networks of one Blixard node: bridges, TAPs, addresses and packet filter.
///
/// Needs CAP_NET_ADMIN, /dev/net/tun and the program nft. Listens on the socket that systemd passes, or on
/// --socket.
#[derive(Debug, Clone, Default, Parser, Deserialize)]
#[command(version)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct Options {
    /// Unix socket to listen on; without it, a socket passed by systemd is expected.
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// User that may connect: the agent's [default: 0]
    #[arg(long, value_name = "UID")]
    agent_uid: Option<u32>,
    /// Address ranges that no guest may reach, for example 10.0.0.0/8,fd00::/8, in addition to those where
    /// clouds keep credentials.
    #[arg(long, value_name = "RANGE", value_delimiter = ',')]
    forbid: Vec<String>,
    /// The 14 adjacent bits that netd uses in the marks of packets and connections [default: 0x3fff]
    #[arg(long, value_name = "MASK")]
    mark_mask: Option<String>,
    #[command(flatten)]
    log: LogSettings,
    /// TOML file with the same settings; variables such as BLIXARD_NETD_FORBID and options override it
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
    /// Remove all networks, nics and tunnels with their rules, and end: for the removal of Blixard from this
    /// host. VMs and the service must have been stopped.
    #[arg(long)]
    #[serde(skip)]
    clear: bool,
    /// Print the packet filter of an example network, and end. `nft -c -f -` tries it without loading it
    #[arg(long)]
    #[serde(skip)]
    print_rules: bool,
}

/// The complete settings.
struct Config {
    socket: Option<PathBuf>,
    agent_uid: u32,
    forbidden: Vec<Subnet>,
    marks: Marks,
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
        let mut forbidden = Vec::new();
        for text in if self.forbid.is_empty() { &file.forbid } else { &self.forbid } {
            match check::ranges(std::slice::from_ref(text)) {
                Ok(ranges) => forbidden.extend(ranges),
                Err(_) => {
                    let allowed = "addresses, and ranges such as 10.0.0.0/8 or fd00::/8";
                    reading.wrong("forbid", text, "is not a range of addresses", allowed);
                }
            }
        }
        let mut marks = Marks::default();
        if let Some(text) = self.mark_mask.as_ref().or(file.mark_mask.as_ref()) {
            match text.parse() {
                Ok(parsed) => marks = parsed,
                Err(allowed) => reading.wrong("mark-mask", text, "is not a usable mask", allowed),
            }
        }
        Ok(Config {
            socket: self.socket.clone().or(file.socket),
            agent_uid: self.agent_uid.or(file.agent_uid).unwrap_or(0),
            forbidden,
            marks,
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
    if options.print_rules {
        let rules = example::example().ruleset(&[]);
        return std::io::stdout()
            .lock()
            .write_all(rules.as_bytes())
            .context("cannot print the packet filter");
    }
    if options.clear {
        privileges::reduce()?;
        return clear(Node::open()?);
    }
    // This must come first: a passed descriptor has a fixed number, and creating the socket may need more
    // than CAP_NET_ADMIN.
    let listener = match &config.socket {
        Some(path) => Listener::bind(path, 0o660)?,
        None => passed_listener()?.context(
            "no socket: give --socket PATH, or start netd by a systemd socket unit with ListenSequentialPacket=",
        )?,
    };
    privileges::reduce()?;
    config.loaded.follow_hangups(move || options.complete().map(|config| config.loaded));
    let node = Node::open()?.forbidding(config.forbidden);
    notify_ready();
    tracing::info!(agent_uid = config.agent_uid, "serving");
    server::serve(&listener, config.agent_uid, node, config.marks)?;
    Ok(())
}

fn clear(node: Node) -> anyhow::Result<()> {
    let found = node.list()?;
    for (nic, _) in &found.nics {
        node.remove_nic(nic)?;
    }
    for network in &found.networks {
        node.remove_network(network)?;
    }
    let status = Router::new(Arc::new(Mutex::new(node)), Marks::default()).route(RoutingUpdate::default())?;
    if let Some((_, problem)) = status.problems.first() {
        anyhow::bail!("cannot remove the mesh: {problem}");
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

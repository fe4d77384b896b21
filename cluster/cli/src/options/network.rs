//! Options of `run` and `update` for networks and published ports.

use std::net::IpAddr;

use blixard_api::attachments::{Attachments, Port};
use clap::Args;

/// The network of a VM, and ports of the host that lead to it.
#[derive(Debug, Args)]
#[command(next_help_heading = "Network")]
pub struct NetworkOptions {
    /// Publish a port of the VM on its host, also as -p PORT: 8080:80, 127.0.0.1:53:53/udp,
    /// 8000-8010:8000-8010, or 80 for a free port of the host. -p with any other value names the project
    ///
    /// An IPv6 address needs brackets: `[::1]:8080:80`. `8000-8010:80` takes the first of these ports that no
    /// other VM has. Free ports are from 30000 to 32767. Can be repeated.
    #[arg(long, value_name = "PORT")]
    pub publish: Vec<Port>,
    /// Publish all ports that the image exposes, on free ports of the host
    #[arg(short = 'P', long)]
    pub publish_all: bool,
    /// Network of the project, or `none` [default: default]
    #[arg(long, visible_alias = "net", value_name = "NAME")]
    pub network: Option<String>,
    /// IPv4 address in the network [default: a free one]
    #[arg(long, value_name = "ADDRESS")]
    pub ip: Option<IpAddr>,
}

impl NetworkOptions {
    /// Adds what was asked for.
    pub fn add_to(&self, attachments: &mut Attachments) {
        attachments.ports.extend(self.publish.iter().cloned());
        attachments.publish_exposed |= self.publish_all;
        if self.ip.is_some() {
            attachments.address = self.ip;
        }
    }
}

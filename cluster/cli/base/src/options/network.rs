//! Options of `run` and `update` for networks and published ports.

use std::net::IpAddr;

use blixard_api::attachments::{Attachments, Port};
use blixard_api::nic::{MacAddr, Nic};
use blixard_api::port_scope::PortScope;
use clap::Args;

/// The networks of a VM, and ports of the host that lead to it.
#[derive(Debug, Args)]
#[command(next_help_heading = "Network")]
pub struct NetworkOptions {
    /// Publish a port of the VM on every node, also as -p PORT: 8080:80, 127.0.0.1:53:53/udp,
    /// 8000-8010:8000-8010, or 80 for a free port of the host. -p with any other value names the project
    ///
    /// An IPv6 address needs brackets: `[::]:8080:80`. `8000-8010:80` takes the first of these ports that no
    /// other VM has. Free ports are from 30000 to 32767. Can be repeated.
    #[arg(long, value_name = "PORT")]
    pub publish: Vec<Port>,
    /// Publish all ports that the image exposes, on free ports of the host
    #[arg(short = 'P', long)]
    pub publish_all: bool,
    /// Where published ports answer: `cluster` for every node, `host` for that of the VM
    ///
    /// The default is `cluster`, and `host` for a port on 127.0.0.1. Without this option, `update` keeps the
    /// scope of each port that the VM has.
    #[arg(long, value_name = "SCOPE")]
    pub publish_scope: Option<PortScope>,
    /// Network of the project, or `none`; can be repeated [default: default]
    ///
    /// The long form is `name=NAME,alias=NAME,ip=ADDRESS,mac-address=ADDRESS`. Published ports lead to the
    /// first network. `bridge` stands for `default`.
    #[arg(long, visible_alias = "net", value_name = "NAME", value_parser = parse_nic)]
    pub network: Vec<Nic>,
    /// Hardware address in the first network, such as 02:42:ac:11:00:02
    #[arg(long, value_name = "ADDRESS")]
    pub mac_address: Option<MacAddr>,
    /// IPv4 address in the first network [default: a free one]
    #[arg(long, value_name = "ADDRESS")]
    pub ip: Option<IpAddr>,
    /// Connect only to other VMs and to this: `10.0.0.0/8`, `*.example.com:443`, `none` or `all`; can be
    /// repeated
    ///
    /// The rules of the project apply too. `update` replaces all rules of the VM, also while it runs.
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    pub outbound: Vec<String>,
    /// Do not let it connect to other VMs, hosts and the LAN, except at published ports
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub isolated: Option<bool>,
}

impl NetworkOptions {
    /// Adds what was asked for.
    pub fn add_to(&self, attachments: &mut Attachments) {
        attachments.ports.extend(self.publish.iter().cloned());
        attachments.publish_exposed |= self.publish_all;
        attachments.isolated |= self.isolated == Some(true);
        let mut nics = self.network.iter().cloned();
        let first = nics.next().unwrap_or_default();
        attachments.address = self.ip.or(first.address);
        attachments.mac = self.mac_address.or(first.mac);
        attachments.aliases.extend(first.aliases);
        attachments.more_nics.extend(nics);
    }
}

fn parse_nic(text: &str) -> Result<Nic, String> {
    if !text.contains('=') {
        return Ok(Nic::of(text));
    }
    let mut nic = Nic::default();
    for part in text.split(',') {
        match part.split_once('=') {
            Some(("name", name)) => nic.network = name.to_owned(),
            Some(("alias", alias)) => nic.aliases.push(alias.to_owned()),
            Some(("ip", ip)) => nic.address = Some(ip.parse().map_err(|why| format!("ip: {why}"))?),
            Some(("mac-address", mac)) => {
                nic.mac = Some(mac.parse().map_err(|why| format!("mac-address: {why}"))?)
            }
            _ => return Err(format!("{part:?}: name=, alias=, ip= and mac-address= are possible")),
        }
    }
    if nic.network.is_empty() { Err("name=NETWORK is missing".into()) } else { Ok(nic) }
}

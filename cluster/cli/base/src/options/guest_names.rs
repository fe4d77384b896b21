//! Options of `run` for names: of the guest, and those that it can resolve.

use std::net::IpAddr;

use blixard_api::attachments::{Attachments, HostAddress};
use blixard_manifest::syntax::network::{parse_host, split_link};
use clap::Args;

/// The names of a VM, and how it resolves those of others.
#[derive(Debug, Args)]
#[command(next_help_heading = "Network")]
pub struct NameOptions {
    /// Host name inside the VM; `run` and `create` also take -h NAME [default: the name of the VM]
    #[arg(long, value_name = "NAME")]
    pub hostname: Option<String>,
    /// Domain of the host name
    #[arg(long, value_name = "DOMAIN")]
    pub domainname: Option<String>,
    /// Further name by which other VMs find this one; several VMs may have the same
    #[arg(long, visible_alias = "net-alias", value_name = "NAME")]
    pub network_alias: Vec<String>,
    /// Let this VM find another one under ALIAS; can be repeated
    ///
    /// In the network `default`, `run` also sets the link variables of Docker.
    #[arg(long, value_name = "VM[:ALIAS]")]
    pub link: Vec<String>,
    /// Name server of the VM, up to 3 times, instead of the one that knows the names of VMs
    #[arg(long, value_name = "ADDRESS")]
    pub dns: Vec<IpAddr>,
    /// Search domain, instead of those of the host; `.` for none; can be repeated
    #[arg(long, value_name = "DOMAIN")]
    pub dns_search: Vec<String>,
    /// Option of the resolver, such as ndots:2; can be repeated
    #[arg(long, alias = "dns-opt", value_name = "OPTION")]
    pub dns_option: Vec<String>,
    /// Name for the VM's /etc/hosts; the address `host-gateway` is that of its host
    ///
    /// NAME=ADDRESS works too. A name can have several addresses.
    #[arg(long, value_name = "NAME:ADDRESS", value_parser = parse_host)]
    pub add_host: Vec<(String, HostAddress)>,
}

impl NameOptions {
    /// Adds what was asked for.
    pub fn add_to(&self, attachments: &mut Attachments) {
        attachments.hostname.clone_from(&self.hostname);
        attachments.domainname.clone_from(&self.domainname);
        attachments.aliases.extend(self.network_alias.iter().cloned());
        attachments
            .links
            .extend(self.link.iter().map(|link| split_link(link)).filter(|(alias, to)| alias != to));
        attachments.dns_search.clone_from(&self.dns_search);
        attachments.dns_options.clone_from(&self.dns_option);
        attachments.dns.clone_from(&self.dns);
        for (name, address) in &self.add_host {
            attachments.add_host(name.clone(), *address);
        }
    }
}

//! The VXLAN device and the WireGuard device. A device that is as it should be stays untouched.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Once;

use blixard_netd_api::routing::MeshSpec;
use rtnetlink::packet_route::link::{InfoData, InfoVxlan, LinkAttribute, LinkInfo, LinkMessage};
use rtnetlink::{LinkUnspec, LinkVxlan, LinkWireguard};

use super::items::{Devices, single};
use super::uplink::{ETHERNET, Uplink};
use super::wireguard::{Found, Wireguard};
use super::{ADMITTED, PASSED, mac, refused};
use crate::error::ChangeError;
use crate::ingress::{self, IPV4, IPV6, MARK, PACKET, PROTOCOL, Test};
use crate::interface::{Address, Link, LinkError};
use crate::link::Links;
use crate::naming::{VXLAN, WIREGUARD};
use crate::sysctl;

/// The identifier of the one VXLAN segment.
const SEGMENT: u32 = 1;
/// Bytes of the headers of WireGuard over IPv6. Each peer may use either version of IP.
const WIREGUARD_BYTES: u32 = 80;
/// Bytes of the headers of VXLAN over IPv4, with the inner Ethernet header.
const VXLAN_BYTES: u32 = 50;
/// The same over IPv6.
const VXLAN6_BYTES: u32 = 70;
/// The kernel removes IPv6 from an interface with a smaller MTU.
const IPV6_MTU_MIN: u32 = 1280;

/// The largest packet of a guest that passes the tunnels in one piece, in bytes.
pub fn inner_mtu(spec: &MeshSpec, uplink: &Uplink) -> u32 {
    uplink.mtu.saturating_sub(match spec.endpoint {
        _ if spec.encrypted => WIREGUARD_BYTES + VXLAN_BYTES,
        IpAddr::V4(_) => VXLAN_BYTES,
        IpAddr::V6(_) => VXLAN6_BYTES,
    })
}

/// Removes a device unless it has this alias. The alias lists what cannot change while the device exists.
pub fn remove_unless(links: &Links, name: &str, alias: Option<String>) -> Result<(), LinkError> {
    let Some(found) = links.message(name)? else { return Ok(()) };
    if alias.is_some_and(|alias| found.attributes.contains(&LinkAttribute::IfAlias(alias))) {
        return Ok(());
    }
    links.remove(found.header.index, name)
}

/// What the devices follow from.
pub struct Wanted<'a> {
    pub links: &'a Links,
    pub spec: &'a MeshSpec,
    pub uplink: &'a Uplink,
    /// All addresses of the host.
    pub addresses: &'a [Address],
    /// Whether some peer is reached through `blixard-link`.
    pub has_linked_peers: bool,
}

impl Wanted<'_> {
    /// Removes devices that were created for other settings. Returns whether the VXLAN device is left.
    pub fn remove_unfit(&self) -> Result<bool, LinkError> {
        // Earlier releases left the bypass on. It is not changed in place, because after any change of its
        // settings a device of Linux 6.18 drops packets with a mark.
        let misses_link =
            self.has_linked_peers && !self.spec.encrypted && self.has_local_bypass()? == Some(true);
        remove_unless(self.links, VXLAN, (!misses_link).then(|| self.vxlan_alias()))?;
        remove_unless(self.links, WIREGUARD, self.spec.encrypted.then(|| self.wireguard_alias()))?;
        Ok(self.links.find(VXLAN)?.is_some())
    }

    /// Creates or repairs the devices.
    pub fn ensure(&self) -> Result<(Devices, Found), ChangeError> {
        let (wireguard, found) = self.spec.encrypted.then(|| self.wireguard()).transpose()?.unzip();
        let vxlan = self.vxlan()?;
        let reach_link = self.spec.encrypted || self.has_local_bypass()? == Some(false);
        Ok((Devices { vxlan, wireguard, reach_link }, found.unwrap_or_default()))
    }

    /// Whether the VXLAN device hands packets for local addresses only to other VXLAN devices, and not to
    /// sockets. A kernel that cannot turn this off does not say it.
    fn has_local_bypass(&self) -> Result<Option<bool>, LinkError> {
        Ok(self.links.message(VXLAN)?.as_ref().and_then(local_bypass))
    }

    fn wireguard(&self) -> Result<(u32, Found), ChangeError> {
        let port = self.spec.wireguard_port;
        let advice = "the kernel of this host has no WireGuard; install a kernel with the module \
                      `wireguard`. If only trusted machines share the hosts' network, `blixard cluster mesh \
                      --trusted-network` switches encryption off";
        let link =
            self.create(WIREGUARD, LinkWireguard::new(WIREGUARD).build(), self.wireguard_alias(), advice)?;
        let found = Wireguard::connect().and_then(|mut wireguard| wireguard.configure(port));
        let found = found.map_err(|error| explain_port(refused("configure WireGuard")(error), port))?;
        self.start(&link, self.uplink.mtu.saturating_sub(WIREGUARD_BYTES), port)?;
        self.add_address(&link, self.source())?;
        Ok((link.index, found))
    }

    fn vxlan(&self) -> Result<u32, ChangeError> {
        let Self { links, spec, uplink, .. } = *self;
        let own = mac(spec.index);
        // With GBP, the header carries the mark by which the packet filter knows clients of published ports.
        let new = LinkVxlan::new(VXLAN, SEGMENT).port(spec.vxlan_port).learning(false).gbp().arp(false);
        // The packet filter raises this limit. Other hosts refuse what has left without being checked.
        let new = new.ttl(1).append_info_data(InfoVxlan::LocalBypass(false));
        // The kernel fragments the outer packet only with IPv4. With IPv6, guests must get an ICMP error.
        let (new, mtu) = match self.source() {
            IpAddr::V4(source) => (new.local(source), ETHERNET),
            IpAddr::V6(source) => (new.local6(source), inner_mtu(spec, uplink).max(IPV6_MTU_MIN)),
        };
        let advice = "the kernel of this host has no VXLAN; install a kernel with the module `vxlan`";
        let link = self.create(VXLAN, new.address(own.0.to_vec()).build(), self.vxlan_alias(), advice)?;
        if link.mac != Some(own) {
            links.set_mac(link.index, VXLAN, own)?;
        }
        sysctl::forward_v4()?;
        sysctl::accept_any_sender(VXLAN)?;
        // The host itself may call a published port of a remote VM from 127.0.0.1.
        sysctl::route_loopback(VXLAN)?;
        ensure_filter(link.index);
        self.start(&link, mtu, spec.vxlan_port)?;
        self.add_address(&link, spec.address(spec.index).into())?;
        if uplink.has_ipv6 {
            sysctl::forward_v6()?;
            sysctl::enable_ipv6(VXLAN)?;
            self.add_address(&link, spec.address6(spec.index).into())?;
        }
        Ok(link.index)
    }

    /// The sender of VXLAN packets. Peers accept them only from the address that they know.
    fn source(&self) -> IpAddr {
        match self.spec.endpoint {
            _ if self.spec.encrypted => self.spec.wireguard_address(self.spec.index).into(),
            endpoint if self.uplink.has_endpoint => endpoint,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    fn vxlan_alias(&self) -> String {
        let (spec, source) = (self.spec, self.source());
        let (own, own6) = (spec.address(spec.index), spec.address6(spec.index));
        format!("Blixard {own} {own6} from {source} port {}", spec.vxlan_port)
    }

    fn wireguard_alias(&self) -> String {
        format!("Blixard {}", self.source())
    }

    /// Finds or creates a device. `advice` is the error if the kernel does not know its kind.
    fn create(&self, name: &str, new: LinkMessage, alias: String, advice: &str) -> Result<Link, ChangeError> {
        let links = self.links;
        if let Some(link) = links.find(name)? {
            return Ok(link);
        }
        match links.wait(links.handle.link().add(new).execute(), || format!("create {name}")) {
            Err(LinkError::Refused { source, .. })
                if source.raw_os_error() == Some(nix::libc::EOPNOTSUPP) =>
            {
                return Err(ChangeError::Invalid(advice.into()));
            }
            result => result?,
        }
        let link = links.get(name)?;
        links.forbid_own_address(link.index, name)?;
        let named = LinkUnspec::new_with_ifindex(link.index).alias(alias).build();
        links.wait(links.handle.link().change(named).execute(), || format!("set the alias of {name}"))?;
        Ok(link)
    }

    fn start(&self, link: &Link, mtu: u32, port: u16) -> Result<(), ChangeError> {
        if link.mtu != mtu {
            self.links.set_mtu(link.index, &link.name, mtu)?;
        }
        if !link.is_up {
            self.links.up(link.index, &link.name).map_err(|error| explain_port(error, port))?;
        }
        Ok(())
    }

    fn add_address(&self, link: &Link, address: IpAddr) -> Result<(), LinkError> {
        if self.addresses.iter().any(|found| found.index == link.index && found.subnet.gateway == address) {
            return Ok(());
        }
        self.links.add_address(link.index, &link.name, single(address))
    }
}

fn local_bypass(link: &LinkMessage) -> Option<bool> {
    let infos = link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => Some(infos),
        _ => None,
    });
    let settings = infos?.iter().find_map(|info| match info {
        LinkInfo::Data(InfoData::Vxlan(settings)) => Some(settings),
        _ => None,
    });
    settings?
        .iter()
        .find_map(|setting| if let InfoVxlan::LocalBypass(it) = setting { Some(*it) } else { None })
}

/// The tunnels work without the filter, so a failure is logged once.
fn ensure_filter(vxlan: u32) {
    static WARNING: Once = Once::new();
    if !ingress::is_filtered(vxlan)
        && let Err(error) = ingress::admit_only(vxlan, &admitted_frames())
    {
        WARNING.call_once(|| {
            tracing::warn!(
                %error,
                "cannot filter {VXLAN} with tc, so a flush of nftables opens the tunnels; install the kernel \
                 modules sch_ingress and cls_bpf"
            );
        });
    }
}

/// The frames that may come out of the tunnel. Any sender can give a frame the mark [`PASSED`], so a routing
/// rule drops it unless the packet filter removes that mark. No rule applies to the loopback addresses.
fn admitted_frames() -> [Vec<Test>; 3] {
    let is_passed = Test::is(MARK, PASSED);
    [
        vec![Test::has(MARK, ADMITTED, ADMITTED)],
        vec![is_passed, Test::is(PROTOCOL, IPV4), Test::lacks(PACKET + 16, 0xff << 24, 127 << 24)],
        vec![is_passed, Test::is(PROTOCOL, IPV6)],
    ]
}

/// The message about a port that another program has.
pub fn port_taken(port: u16) -> String {
    format!(
        "the mesh needs the UDP port {port}, which is in use on this host; stop the program that `ss -ulpn` \
         shows, or choose another port with `blixard cluster mesh`"
    )
}

fn explain_port(error: LinkError, port: u16) -> ChangeError {
    match error {
        LinkError::Refused { source, .. } if source.kind() == io::ErrorKind::AddrInUse => {
            ChangeError::PortTaken(port_taken(port))
        }
        error => error.into(),
    }
}

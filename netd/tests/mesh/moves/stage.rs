//! Three hosts with a guest each, and a VM that moves between them.

use std::fs::File;
use std::io::{PipeWriter, pipe};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::thread::{self, JoinHandle};

use blixard_netd_api::routing::{
    Access, AddressLease, Entry, Key, PoolAddress, PortRange, RemotePort, RoutedNetwork, RoutingUpdate,
    ServiceSpec,
};
use blixard_netd_api::{NicId, NicSpec, PortSpec, Protocol};
use blixard_vmm_api::VmId;
use blixard_vmm_api::outbound::{Admission, Outbound};

use super::links::{Link, PORT, Server};
use crate::hosts::{Computer, Host, pass_frames, routed};
use crate::site::Site;
use crate::support::nic;

/// The VM's port on all hosts, its port on its own host, and the port of the first host's guest on all hosts.
const PORTS: [u16; 3] = [8090, 8091, 8092];
pub const OUTSIDE: [&str; 2] = ["192.0.2.100", "2001:db8::100"];
const POOL: [&str; 2] = ["192.0.2.50", "2001:db8::50"];
const VM: [&str; 2] = ["10.88.0.11", "fd88::11"];
const GATEWAY: [&str; 2] = ["10.88.0.1", "fd88::1"];

/// What happens after the handover, in any order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    SourceRouting,
    TargetRouting,
    OtherRouting,
    Removal,
    Resume,
    Activation,
    SecondCopy,
}

/// How the VM reaches the outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// With its host's address, and only at the addresses of an allowed name.
    Limited,
    Pool,
}

pub struct Stage {
    pub site: Site,
    pub nic: NicSpec,
    pub vm: Computer,
    /// The position of its host.
    pub at: usize,
    /// Makes ports collide. Callers use this port, and the next one to call published ports. The number grows
    /// by one with each move.
    pub callers_port: Option<u16>,
    exit: Exit,
    /// Its interface, its TAP on the target, and what passes its frames.
    inner: File,
    standby: Option<File>,
    running: Option<(PipeWriter, JoinHandle<()>)>,
    /// They are in another network, which only the ports of the servers connect to that of the VM.
    guests: [Computer; 3],
    /// Each has a server for IPv4 and one for IPv6.
    pub outside: [Server; 2],
    in_vm: [Server; 2],
    in_guests: [[Server; 2]; 3],
    at_gateways: [[Server; 2]; 3],
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn pair(net: u8, n: usize) -> [String; 2] {
    [format!("10.{net}.0.{n}"), format!("fd{net}::{n}")]
}

fn ports(host: u16) -> [PortSpec; 2] {
    [Protocol::Tcp, Protocol::Udp].map(|protocol| PortSpec {
        protocol,
        address: None,
        host,
        nic: PORT,
        count: 1,
    })
}

fn remote(host: u16, to: [String; 2]) -> [Entry; 2] {
    ports(host).map(|port| Entry::Port(RemotePort { port, targets: to.iter().map(|it| ip(it)).collect() }))
}

/// The service with the number of its only VM plus 200.
fn service(net: u8, n: usize) -> Entry {
    let [address, address6] = pair(net, 200 + n);
    Entry::Service(ServiceSpec {
        address: address.parse().unwrap(),
        address6: address6.parse().ok(),
        published: vec![],
        backends: pair(net, n).map(|it| ip(&it)).into(),
        draining: vec![],
    })
}

impl Stage {
    /// The VM runs on the first host.
    pub fn new(exit: Exit) -> Option<Self> {
        let mut site = Site::new()?;
        let open =
            [Protocol::Tcp, Protocol::Udp].map(|protocol| PortRange { protocol, first: PORT, last: PORT });
        site.shop.allowed_ports = vec![Access { from: "blog".into(), ports: open.into() }];
        site.blog.allowed_ports = vec![Access { from: "shop".into(), ports: open.into() }];
        let networks = [&site.shop, &site.blog]
            .map(|it| Entry::Network(RoutedNetwork { allowed: it.allowed_ports.clone(), ..routed(it) }));
        let services = [service(88, 11), service(89, 12), service(89, 13), service(89, 14)];
        for host in &site.hosts {
            host.netd.ensure_network(&site.shop).unwrap();
            // A flow must not expire while the test waits for another connection.
            host.sh("cd /proc/sys/net/netfilter; echo 900 | tee nf_conntrack_udp_timeout*");
            host.put([&networks[..], &services, &remote(PORTS[2], pair(89, 12))].concat());
        }
        let guests = [0, 1, 2].map(|at: u8| site.guest(&site.hosts[usize::from(at)], 89, 12 + at));

        let id = VmId::from_u128(11);
        let rules = "a.test 10.88.0.1 fd88::1 192.0.2.0/30 2001:db8::/126".split(' ');
        let own = (exit == Exit::Limited).then(|| rules.map(|rule| rule.parse().unwrap()).collect());
        let nic = NicSpec {
            id: NicId::new(id, 0),
            ports: [ports(PORTS[0]), ports(PORTS[1])].concat(),
            outbound: Outbound { own, ..Outbound::default() },
            ..nic(11, "shop", &VM)
        };
        let (vm, inner) = Computer::with_nic(&site.shop, &nic);
        let both = |computer: &Computer, at: [String; 2]| at.map(|address| Server::new(computer, &address));
        let mut stage = Self {
            outside: both(&site.outside, OUTSIDE.map(String::from)),
            in_vm: both(&vm, VM.map(String::from)),
            in_guests: [0, 1, 2].map(|at| both(&guests[at], pair(89, 12 + at))),
            at_gateways: [0, 1, 2].map(|at| both(&site.hosts[at], GATEWAY.map(String::from))),
            standby: Some(site.hosts[0].netd.open_nic(&nic).unwrap().into()),
            running: None,
            at: 0,
            callers_port: None,
            site,
            nic,
            vm,
            exit,
            inner,
            guests,
        };
        [1, 2].into_iter().for_each(|other| stage.route(other, 0));
        stage.resume();
        stage.take_pool(0);
        if exit == Exit::Limited {
            let addresses = OUTSIDE.map(ip).into();
            let admission = Admission { vm: id, domain: "a.test".into(), addresses, seconds: 3600 };
            stage.host().netd.admit(admission).unwrap();
        }
        Some(stage)
    }

    pub fn host(&self) -> &Host {
        &self.site.hosts[self.at]
    }

    /// Connections of the VM to the outside.
    pub fn outbound(&self) -> Vec<Link> {
        let to = |v: usize| {
            let to = (ip(OUTSIDE[v]), PORT).into();
            self.outside[v].links("VM to the outside", &self.vm, self.callers_port, to)
        };
        [0, 1].into_iter().flat_map(to).collect()
    }

    /// Connections from this port of the outside to the VM's published port on one host.
    pub fn inbound(&self, from: u16, at: usize) -> Vec<Link> {
        let hosts = [format!("192.0.2.{}", at + 1), format!("2001:db8::{}", at + 1)];
        let call = |(server, host): (&Server, String)| {
            server.links("outside", &self.site.outside, Some(from), (ip(&host), PORTS[0]).into())
        };
        self.in_vm.iter().zip(hosts).flat_map(call).collect()
    }

    /// Opens connections of every kind.
    pub fn connect(&self) -> Vec<Link> {
        let (mut links, here, outside) = (self.outbound(), self.at, &self.site.outside);
        for v in [0, 1] {
            let mut add = |name: &str, caller: &Computer, to: &str, port: u16, server: &[Server; 2]| {
                let name = format!("{name} (opened on host {})", here + 1);
                let from = self.callers_port.map(|first| first + u16::from(port != PORT));
                links.extend(server[v].links(&name, caller, from, SocketAddr::new(ip(to), port)));
            };
            let host =
                |at: usize| [format!("192.0.2.{}", at + 1), format!("2001:db8::{}", at + 1)][v].clone();
            let (vm, own_service) = (&self.in_vm, &pair(88, 211)[v]);
            for (at, guest) in self.guests.iter().enumerate() {
                let (name, server) = (format!("guest of host {}", at + 1), &self.in_guests[at]);
                add(&name, guest, VM[v], PORT, vm);
                add(&name, guest, own_service, PORT, vm);
                add(&name, guest, &host(here), PORTS[0], vm);
                add(&format!("host {}", at + 1), &self.site.hosts[at], VM[v], PORT, vm);
                add(&format!("host {}", at + 1), &self.site.hosts[at], own_service, PORT, vm);
                add("VM", &self.vm, &pair(89, 12 + at)[v], PORT, server);
                add("VM", &self.vm, &pair(89, 212 + at)[v], PORT, server);
                add("outside", outside, &host(at), PORTS[0], vm);
                if self.exit != Exit::Pool || at == here {
                    add("VM", &self.vm, &host(at), PORTS[2], &self.in_guests[0]);
                }
            }
            add("outside", outside, &host(here), PORTS[1], vm);
            add("VM", &self.vm, own_service, PORT, vm);
            add("VM", &self.vm, &host(here), PORTS[1], vm);
            add("VM", &self.vm, GATEWAY[v], PORT, &self.at_gateways[here]);
            add("its host", self.host(), &["127.0.0.1".to_owned(), host(here)][v], PORTS[1], vm);
            if self.exit == Exit::Pool {
                add("outside", outside, POOL[v], PORT, vm);
                add("guest of its host", &self.guests[here], POOL[v], PORT, vm);
            }
        }
        links
    }

    /// Gives the target a nic on standby, and the first copy of the connections.
    pub fn prepare(&mut self, to: usize) {
        self.callers_port = self.callers_port.map(|port| port + 1);
        let standby = NicSpec { standby: true, ..self.nic.clone() };
        self.standby = Some(self.site.hosts[to].netd.open_nic(&standby).unwrap().into());
        self.copy(to);
    }

    /// Removes that nic again.
    pub fn cancel(&mut self, to: usize) {
        self.standby = None;
        self.site.hosts[to].netd.remove_nic(&self.nic.id).unwrap();
    }

    /// Pauses the VM and hands it over. Calls `between` before each step.
    pub fn hand_over(&mut self, to: usize, steps: [Step; 7], mut between: impl FnMut()) {
        let (stop, thread) = self.running.take().unwrap();
        drop(stop);
        thread.join().unwrap();
        for step in steps {
            between();
            match step {
                Step::SourceRouting => self.route(self.at, to),
                Step::TargetRouting => self.route(to, to),
                Step::OtherRouting => self.route(3 - self.at - to, to),
                Step::Removal => self.host().netd.remove_nic(&self.nic.id).unwrap(),
                Step::Resume => self.resume(),
                Step::Activation => self.site.hosts[to].netd.ensure_nic(&self.nic).unwrap(),
                Step::SecondCopy => self.copy(to),
            }
        }
        between();
        self.take_pool(to);
        self.at = to;
    }

    /// Whether a host accepts new connections at the port that only the VM's host has.
    pub fn has_own_port(&self, at: usize) -> bool {
        let refuses = self.site.outside.cannot_call(&format!("192.0.2.{}:{}", at + 1, PORTS[1]));
        if !refuses {
            self.in_vm[0].discard();
        }
        !refuses
    }

    fn copy(&self, to: usize) {
        let connections = self.host().netd.export_connections(&self.nic.addresses).unwrap();
        self.site.hosts[to].netd.import_connections(&self.nic.addresses, connections).unwrap();
    }

    fn resume(&mut self) {
        let (ends, (stopped, stop)) =
            ([self.standby.take().unwrap(), self.inner.try_clone().unwrap()], pipe().unwrap());
        self.running = Some((stop, thread::spawn(move || pass_frames(&ends, Some(stopped.as_fd())))));
    }

    /// Tells a host that the VM is on the host `to`.
    fn route(&self, host: usize, to: usize) {
        let entries = [&self.site.hosts[to].routes(&self.nic)[..], &remote(PORTS[0], pair(88, 11))].concat();
        let update = match host == to {
            true => RoutingUpdate { remove: entries.iter().map(Entry::key).collect(), ..Default::default() },
            false => {
                let remove = POOL.map(|address| Key::Address(ip(address))).into();
                RoutingUpdate { put: entries, remove, ..Default::default() }
            }
        };
        assert_eq!(self.site.hosts[host].update(update).problems, []);
    }

    /// The cluster grants a pool address when its last holder has given it up.
    fn take_pool(&self, host: usize) {
        if self.exit == Exit::Pool {
            let put = [0, 1].map(|v| Entry::Address(PoolAddress { address: ip(POOL[v]), target: ip(VM[v]) }));
            let update =
                RoutingUpdate { put: put.into(), lease: AddressLease::Endless, ..Default::default() };
            assert_eq!(self.site.hosts[host].update(update).problems, []);
        }
    }
}

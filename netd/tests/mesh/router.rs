//! A host forwards for its guests, and routes between its other networks only if somebody else wants that.

use nix::sched::{CloneFlags, unshare};

use crate::hosts::{Computer, Host, connect, eventually, hosts};
use crate::support::{default_network, ip, nic, run};

const STORAGE: [&str; 2] = ["203.0.113.2:80", "[2001:db8:1::2]:80"];
const SWITCHES: &str = "/proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding";

/// A host whose second interface leads to a server, and a computer in its LAN that has it as its gateway.
struct Rooms {
    host: Host,
    office: Computer,
    _storage: Computer,
}

impl Rooms {
    fn new() -> Option<Self> {
        let [host] = hosts()?;
        let (office, storage) = (Computer::on_lan(100), Computer::on_lan(101));
        ip(&format!("link set lan101 netns {} name storage", host.path()));
        host.sh("echo 0 >/proc/sys/net/ipv6/conf/storage/accept_dad; ip link set storage up
                 ip address add 203.0.113.1/24 dev storage; ip address add 2001:db8:1::1/64 dev storage nodad");
        storage.sh("ip address flush dev uplink scope global
                    ip address add 203.0.113.2/24 dev uplink; ip address add 2001:db8:1::2/64 dev uplink nodad
                    ip route add default via 203.0.113.1; ip route add default via 2001:db8:1::1");
        office.sh("ip route add default via 192.0.2.1; ip route add default via 2001:db8::1");
        storage.serve(80, "storage");
        let rooms = Self { host, office, _storage: storage };
        rooms.switch(0);
        STORAGE.iter().for_each(|to| drop(rooms.host.call(to)));
        Some(rooms)
    }

    fn switch(&self, value: u8) {
        self.host.sh(&format!("echo {value} | tee {SWITCHES}"));
    }

    fn guest(&self) -> Computer {
        self.host.guest("web", &default_network(), &nic(1, "default", &["10.88.0.11", "fd88::11"]))
    }

    fn restart(&self) {
        self.host.start("");
        self.host.netd.ensure_network(&default_network()).unwrap();
    }

    #[track_caller]
    fn assert_closed(&self) {
        STORAGE.iter().for_each(|to| assert!(self.office.cannot_call(to), "{to}"));
    }

    #[track_caller]
    fn assert_routes(&self) {
        STORAGE.iter().for_each(|to| self.office.call(to).exchange());
    }
}

#[test]
fn a_host_does_not_become_a_router_until_another_program_switches_forwarding_on() {
    let Some(rooms) = Rooms::new() else { return };
    let guest = rooms.guest();
    STORAGE.iter().for_each(|to| guest.call(to).exchange());
    rooms.assert_closed();
    rooms.host.sh("nft flush ruleset");
    eventually("the tables are back", || rooms.host.sh("nft list tables").contains("blixard_forwarding"));
    rooms.assert_closed();
    rooms.host.kill();
    rooms.assert_closed();
    rooms.host.sh("nft flush ruleset");
    rooms.restart();
    rooms.assert_closed();

    rooms.switch(1);
    rooms.assert_routes();
    rooms.restart();
    rooms.assert_routes();
}

#[test]
fn forwarding_is_as_before_once_networks_and_tunnels_are_gone() {
    let Some(rooms) = Rooms::new() else { return };
    for before in [0, 1] {
        rooms.switch(before);
        connect(&[&rooms.host], &[]);
        rooms.host.netd.ensure_network(&default_network()).unwrap();
        rooms.host.netd.remove_network("default").unwrap();
        if before == 0 {
            rooms.assert_closed()
        } else {
            rooms.assert_routes()
        }
        rooms.host.remove([blixard_netd_api::routing::Key::Mesh]);
        assert_eq!(
            rooms.host.sh(&format!("cat {SWITCHES}; nft list tables")),
            format!("{before}\n{before}\n")
        );
    }
}

#[test]
fn bridges_of_other_programs_keep_passing_frames() {
    let Some(rooms) = Rooms::new() else { return };
    rooms.host.sh("ip link add shared up type bridge mcast_snooping 0");
    let [one, other] = [102, 103].map(|n| {
        let computer = Computer::on_lan(n);
        ip(&format!("link set lan{n} netns {}", rooms.host.path()));
        rooms.host.sh(&format!("ip link set lan{n} master shared up"));
        computer
    });
    rooms.host.enter(|| crate::support::frames_pass_the_ip_filter(true));
    rooms.host.netd.ensure_network(&default_network()).unwrap();
    other.serve(80, "other");
    for to in ["192.0.2.103:80", "[2001:db8::103]:80"] {
        one.call(to).exchange();
    }
}

#[test]
fn forwarding_of_an_earlier_version_is_closed_unless_something_else_may_need_it() {
    let Some(rooms) = Rooms::new() else { return };
    // The settings of this machine must not count.
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    run("mount", "--make-rprivate /");
    rooms.host.sh("for it in /etc/sysctl.d /run/sysctl.d /usr/lib/sysctl.d /etc/systemd; do
             [ ! -d $it ] || mount -t tmpfs none $it
         done
         [ ! -f /etc/sysctl.conf ] || mount --bind /dev/null /etc/sysctl.conf");
    rooms.host.netd.ensure_network(&default_network()).unwrap();
    let upgrade = |script: &str| {
        rooms.host.kill();
        rooms.switch(1);
        rooms.host.sh(&format!("nft delete table inet blixard_forwarding; {script}"));
        rooms.restart();
    };
    upgrade("");
    rooms.assert_closed();
    upgrade("nft 'add table inet vpn; add chain inet vpn out { type nat hook postrouting priority 100; }'");
    rooms.assert_routes();
    upgrade(
        "nft delete table inet vpn; ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0",
    );
    rooms.office.call(STORAGE[0]).exchange();
    assert!(rooms.office.cannot_call(STORAGE[1]), "Docker has no IPv6 here");
}

//! Several networks on one host.

use std::net::UdpSocket;

use blixard_lab::Host;

use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;
use crate::warm::is_warm;

pub const ALL: &[Scenario] = &[
    one_host!(vms_of_two_networks_and_two_projects_restart).warm(),
    one_host!(a_vm_serves_in_two_networks).also_in_rig().long(),
    one_host!(a_warm_vm_has_two_nics_and_asks_its_own_name_server).long(),
    one_host!(rules_limit_where_vms_connect).long(),
];

/// The first VMs of all networks have the same hardware address, and so the same link-local address.
fn vms_of_two_networks_and_two_projects_restart(host: Host) {
    let vms = [
        ("default", "default", "web", 8080),
        ("default", "back", "db", 8081),
        ("shop", "default", "web", 8082),
    ];
    host.enter("blixard network create back");
    for (project, network, name, port) in vms {
        // Each start adds a line to the page.
        host.enter(&format!(
            "blixard --project {project} run -d --wait ready --name {name} --network {network} -p {port}:80 \
            busybox sh -c 'echo {name}.{project} >>/index.html; exec httpd -f -h /'"
        ));
        host.until(&format!("curl -fsS -m 60 http://127.0.0.1:{port}/"));
    }
    for (project, _, name, _) in vms.into_iter().rev() {
        host.enter(&format!("blixard --project {project} restart {name}"));
    }
    for (project, _, name, port) in vms {
        let ipv6 =
            host.enter(&format!("blixard --project {project} inspect {name} | jq -r '.[0].addresses[1]'"));
        for server in [format!("127.0.0.1:{port}"), format!("[{ipv6}]")] {
            let page = host.until(&format!("curl -fgsS -m 60 'http://{server}/'"));
            assert_eq!(page, format!("{name}.{project}\n").repeat(2));
        }
    }
}

fn a_vm_serves_in_two_networks(host: Host) {
    host.enter(
        "ip netns add outside; ip link add out0 type veth peer name eth0 netns outside
        ip addr add 198.51.100.1/24 dev out0; ip link set out0 up
        ip -n outside addr add 198.51.100.2/24 dev eth0; ip -n outside link set eth0 up
        blixard network create --subnet 172.28.0.0/24 front
        blixard network create --subnet 172.29.0.0/24 --internal shop_back
        blixard run -d --wait ready --name My_Web --network front --network name=shop_back,alias=api \\
            --hostname web_host --domainname shop.test --dns-search corp.test --dns-option ndots:2 \\
            --add-host two:192.0.2.7 --add-host two:host-gateway \\
            --mac-address 02:42:ac:11:00:02 -p 8080:80 busybox httpd -f -h /etc
        blixard run -d --wait ready --name peer --network shop_back --link My_Web:site busybox sleep 999",
    );
    host.until("ip netns exec outside curl -fsS -m 60 http://198.51.100.1:8080/hostname");
    let web = |script: &str| format!("blixard exec My_Web sh -ec '{script}'");
    let peer = |script: &str| format!("blixard exec peer sh -ec '{script}'");
    let files = host.enter(&web("cat /etc/hosts /etc/resolv.conf /sys/class/net/eth0/address"));
    for line in [
        "172.29.0.2\tweb_host.shop.test web_host",
        "192.0.2.7\ttwo\n172.28.0.1\ttwo",
        "search internal corp.test\noptions ndots:2",
        "02:42:ac:11:00:02",
    ] {
        assert!(files.contains(line), "{line}: {files}");
    }

    // The published port leads to the first nic, but the route to the client uses the second one.
    let six = host.enter("blixard inspect My_Web | jq -r '.[0].nics[1].addresses[1]'");
    let gateway = host.enter("blixard network inspect shop_back | jq -r '.[0].gateways[1]'");
    for server in format!("my_web api web_host site [{six}] 172.29.0.1:8080 [{gateway}]:8080").split(' ') {
        assert_eq!(
            host.until(&peer(&format!("timeout 20 wget -qO- http://{server}/hostname; true"))),
            "web_host\n"
        );
    }
    host.enter(&web("ping -c 1 -W 60 peer; ping -c 1 -W 60 198.51.100.2"));
    host.enter(&peer("! ping -c 1 -W 1 172.28.0.2 && ! ping -c 1 -W 1 198.51.100.2"));
    host.enter("blixard network update --internal=false shop_back");
    host.until(&peer("ping -c 1 -W 1 198.51.100.2"));

    host.enter(&web("echo 127.0.0.1 added.test >>/etc/hosts"));
    host.enter("blixard fork My_Web copy");
    let hosts = host.until(&peer("timeout 20 wget -qO- http://copy/hosts; true"));
    assert!(hosts.contains("added.test") && hosts.contains("172.29.0.4\tcopy"), "{hosts}");
    assert!(!hosts.contains("web_host"), "{hosts}");
    host.enter("blixard rm -f My_Web copy peer");
    host.until("! ip link | grep bxv");
}

/// Answers each query for an IPv4 address below `test` with this one.
fn serve_names(socket: &UdpSocket, address: [u8; 4]) {
    let mut buffer = [0; 512];
    while let Ok((length, from)) = socket.recv_from(&mut buffer) {
        let mut response = buffer[..length].to_vec();
        response[2..4].copy_from_slice(&[0x81, 0x80]);
        if response.ends_with(b"\x04test\0\0\x01\0\x01") {
            response[7] = 1;
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4]);
            response.extend(address);
        }
        socket.send_to(&response, from).unwrap();
    }
}

fn a_warm_vm_has_two_nics_and_asks_its_own_name_server(host: Host) {
    host.enter("systemctl unset-environment BLIXARD_AGENT_TEMPLATES && systemctl restart blixard-agent");
    host.enter("blixard network create --subnet 172.28.0.0/24 back");
    host.run_idle("cold", &["--net=back", "--net=default"]);
    host.until("journalctl -u blixard-agent | grep 'template made'");
    let socket = UdpSocket::bind("172.28.0.1:53").unwrap();
    std::thread::spawn(move || serve_names(&socket, [172, 28, 0, 1]));
    host.run_idle("warm", &["--net=default", "--net=back", "--dns=169.254.88.53", "--dns=172.28.0.1"]);
    assert!(is_warm(&host.inspect("warm")));
    host.shows("blixard exec warm ip -4 addr show eth1", "172.28.0.3/24");
    for target in ["cold", "172.28.0.2", "far.test"] {
        host.exec("warm", &["ping", "-c", "1", "-W", "60", target]);
    }
}

fn rules_limit_where_vms_connect(host: Host) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    host.configure(&format!("BLIXARD_NAMES_RESOLVERS={}", socket.local_addr().unwrap()));
    std::thread::spawn(move || serve_names(&socket, [198, 51, 100, 2]));
    host.enter(
        r#"systemctl restart blixard-names
        ip netns add outside; ip link add out0 type veth peer name eth0 netns outside
        ip addr add 198.51.100.1/24 dev out0; ip link set out0 up
        ip -n outside addr add 198.51.100.2/24 dev eth0; ip -n outside link set eth0 up
        blixard outbound set '*.test' 198.51.100.0/24
        blixard network create back
        blixard run -d --wait ready --name site --network back --outbound none -p 8080:80 busybox \
            httpd -f -h /etc
        echo 'vms: {box: {image: busybox, command: sleep 999, outbound: [a.test]}}' >/tmp/app.yaml
        echo 'name: app' >>/tmp/app.yaml; blixard apply -f /tmp/app.yaml"#,
    );
    let vm = host.enter("blixard ps -o json | jq -r '.[].name' | grep box");
    let ping = |to: &str| format!("blixard exec {vm} ping -c 1 -W 3 {to}");
    let get = |from: &str| format!("blixard exec {vm} sh -c 'timeout 5 wget -qO- {from}/hostname || exit 1'");
    host.until("ip netns exec outside curl -fsS -m 60 http://198.51.100.1:8080/hostname");
    host.fails(&ping("198.51.100.2"), "100% packet loss");
    host.fails(&ping("b.test"), "bad address");
    host.fails(&get("198.51.100.1:8080"), "refused");
    host.enter(&ping("a.test"));
    host.fails(&format!("blixard update {vm} --outbound example.org"), "blixard outbound show");

    let network = host.enter(&format!("blixard inspect {vm} | jq -r '.[0].nics[0].network'"));
    host.enter(&format!("blixard network allow {network} back --port 80 --port 53/udp"));
    host.shows("blixard network ls", &format!("{network}:80,{network}:53/udp"));
    host.until(&get("site"));
    host.fails(&ping("site"), "100% packet loss");

    for fault in ["systemctl restart blixard-netd blixard-agent", "nft flush ruleset"] {
        host.enter(fault);
        host.until(&ping("198.51.100.2"));
        host.fails(&get("198.51.100.1:8080"), "refused");
    }
    host.enter(&format!("blixard update {vm} --outbound all"));
    host.until(&get("198.51.100.1:8080"));
    host.until(&ping("b.test"));
    host.enter("blixard outbound set none");
    host.until(&format!("{} 2>&1 | grep refused", get("198.51.100.1:8080")));
    host.fails(&ping("a.test"), "bad address");
    host.enter("blixard outbound set all; blixard rm -f site");
    host.until("! nft list tables | grep outbound");
}

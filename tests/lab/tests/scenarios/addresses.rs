//! Addresses of the LAN that move with their VMs and services.

use blixard_lab::{Cluster, Host, eventually};

use crate::scenario::{Scenario, three_hosts};

pub const ALL: &[Scenario] =
    &[three_hosts!(addresses_leave_a_lost_host_before_another_takes_them).long().also_in_rig()];

/// Those of the VM and of the service.
const ADDRESSES: [&str; 2] = ["10.77.0.200", "10.77.0.201"];

fn has(host: Host) -> [bool; 2] {
    let own = host.sh("ip -br -4 address").good();
    ADDRESSES.map(|address| own.contains(address))
}

fn until_served(client: Host) {
    for address in ADDRESSES {
        assert_eq!(client.until(&format!("curl -fsS -m 5 {address}/hostname")).trim(), "web");
    }
}

fn addresses_leave_a_lost_host_before_another_takes_them(cluster: &Cluster) {
    let [client, lost, next] = cluster.hosts();
    // The VM gets an address of a further subnet.
    let made = client.sh("set -e; blixard node drain rig0; blixard node cordon rig2
        blixard network create --subnet /30 small
        blixard service create pages --network small --selector app=web
        blixard run -d --wait ready --name web --network small -l app=web --on-node-loss restart \\
            busybox httpd -f -h /etc
        blixard address-pool create lan 10.77.0.200/31
        blixard address add --service pages 10.77.0.201; blixard address add --vm web");
    assert!(made.good().trim().ends_with(ADDRESSES[0]));
    client.sh("blixard node uncordon rig2").good();
    assert_eq!(has(lost), [true; 2]);
    until_served(client);
    assert_eq!(client.exec("web", &["wget", "-qO-", "http://pages/hostname"]).trim(), "web");

    let mut long = client
        .script(
            "bash -ec 'exec 3<>/dev/tcp/10.77.0.200/80; touch /tmp/connected
        while [ -e /tmp/connected ]; do sleep 0.2; done
        printf \"GET /hostname HTTP/1.0\\r\\n\\r\\n\" >&3; timeout 60 grep -q web <&3'",
        )
        .spawn()
        .unwrap();
    client.until("test -e /tmp/connected");
    lost.sh("for service in netd agent node; do systemctl restart blixard-$service; done").good();
    client.sh("rm /tmp/connected").good();
    assert!(long.wait().unwrap().success(), "restarts must not break a connection");

    client.sh("blixard address-pool create far 203.0.113.9 2001:db8::9").good();
    client
        .sh("blixard address add -6 --vm web")
        .refused(1, &["on rig1", "not in the LAN", "address release"]);
    client.sh("blixard address release 2001:db8::9 && blixard address-pool rm far").good();

    // Only the kernel is left to remove the addresses.
    lost.sh("systemctl kill -s STOP blixard-netd").good();
    lost.disconnect();
    let look = || {
        let (new, old) = (has(next), has(lost));
        assert!(!new.into_iter().zip(old).any(|(new, old)| new && old), "two hosts have an address");
        new
    };
    eventually("the next host has both", look, |new| *new == [true; 2]);
    until_served(client);

    lost.sh("systemctl kill -s CONT blixard-netd").good();
    lost.reconnect();
    lost.until("! ip link | grep -q pbx");
    until_served(lost);
    client.sh("blixard address release $(blixard address ls -q) && blixard address-pool rm lan").good();
    next.until("! ip link | grep -q pbx");
    client.sh("blixard node uncordon rig0 && blixard service rm pages").good();
}

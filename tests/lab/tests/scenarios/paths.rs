//! Broken paths through the mesh, as `doctor` and the metrics show them.

use blixard_lab::{Cluster, Host, eventually};
use serde_json::Value;

use crate::scenario::{Scenario, three_hosts};

pub const ALL: &[Scenario] = &[three_hosts!(doctor_names_the_cause_of_a_broken_path).long().also_in_rig()];

/// Drops only these packets that come to a device, before fragments are joined.
fn lose(host: Host, device: &str, packets: &str) {
    let chain = format!("type filter hook ingress device {device} priority 0; {packets} drop;");
    let table = "table netdev loss";
    host.sh(&format!("nft 'add {table}; delete {table}; {table} {{ chain c {{ {chain} }}; }}'")).good();
}

/// The lines of `doctor --cluster` about paths and nodes, with single spaces.
#[track_caller]
fn doctor_shows(host: Host, wanted: &[&str]) -> String {
    let lines = || {
        let answer = host.blixard(&["doctor", "--cluster", "-o", "wide"]);
        let lines = answer.out.lines().filter(|line| line.contains(" path") || line.contains(" node "));
        lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n").collect::<String>()
    };
    eventually("doctor shows it", lines, |lines| wanted.iter().all(|text| lines.contains(text)))
}

fn until_in_mesh(host: Host, wanted: [bool; 3]) -> Value {
    let fits =
        |mesh: &Value| wanted.iter().enumerate().all(|(at, is_in)| mesh["nodes"][at]["in_mesh"] == *is_in);
    eventually("these nodes are in the mesh", || host.get("/v1/cluster/mesh"), fits)
}

fn until_metric(host: Host, line: &str) {
    let of_mesh =
        || host.metrics().lines().filter(|line| line.starts_with("blixard_mesh")).collect::<String>();
    eventually("the metric is there", of_mesh, |metrics| metrics.contains(line));
}

fn doctor_names_the_cause_of_a_broken_path(cluster: &Cluster) {
    let [first, second, third] = cluster.hosts();
    let whole = ["rig0 paths ok 2 of 2", "rig1 paths ok 2 of 2", "rig2 paths ok 2 of 2"];
    let settings = until_in_mesh(first, [true; 3])["settings"].take();
    let is_encrypted = settings["encrypted"] == true;
    let port = &settings[if is_encrypted { "wireguard_port" } else { "vxlan_port" }];
    doctor_shows(first, &whole);
    let code = second.sh("blixard doctor").code;

    lose(second, "eth1", &format!("ip saddr {} udp dport {port}", first.ip()));
    let cause = "bad no packet gets through from rig0 to rig1; the other direction works";
    let step = format!("allow UDP port {port} from {} to {}", first.ip(), second.ip());
    let blocked: [&str; 4] =
        [&format!("rig0 path to rig1 {cause}"), &format!("rig1 path to rig0 {cause}"), &step, whole[2]];
    doctor_shows(third, &blocked);
    until_metric(second, r#"blixard_mesh_path_broken{peer="rig0"} 1"#);
    let plain = second.sh("blixard doctor");
    assert!(plain.code == code && plain.out.contains("loses packets to or from rig0"), "{plain:?}");
    until_in_mesh(first, [true; 3]);
    if is_encrypted {
        // The new device has no session, and cannot get one. So no probe arrives in either direction.
        second.sh("ip link delete bxw").good();
        doctor_shows(third, &blocked);
    }

    lose(second, "eth1", "ip protocol udp meta length > 1300");
    doctor_shows(first, &["rig0 path to rig1 bad large packets are lost from rig0 to rig1", "MTU"]);
    until_in_mesh(first, [true, false, true]);
    lose(second, "bxm", "ip protocol tcp");
    doctor_shows(first, &["rig1 path to rig2 bad UDP gets through", "ethtool"]);
    lose(second, if is_encrypted { "bxw" } else { "eth1" }, "ip frag-off & 0x3fff != 0");
    doctor_shows(first, &["rig0 path to rig1 warning packets of 1500 bytes are lost from rig0 to rig1"]);

    second.sh("nft delete table netdev loss").good();
    doctor_shows(first, &whole);
    until_in_mesh(first, [true; 3]);
    until_metric(second, r#"blixard_mesh_paths{state="working"} 2"#);

    third.sh("systemctl stop blixard-node").good();
    let lines = doctor_shows(first, &["rig2 node bad", "rig0 paths ok 1 of 2", "not up"]);
    assert!(!lines.contains("allow UDP"), "{lines}");
}

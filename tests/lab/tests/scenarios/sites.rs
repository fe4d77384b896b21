//! Two clusters of one host each, and copies between them.

use blixard_lab::{Cluster, guest_kernel};

use crate::scenario::{Scenario, two_clusters};

pub const ALL: &[Scenario] = &[two_clusters!(a_vm_is_copied_to_another_cluster_and_starts_with_its_data)];

const CHECK: &str = "cat /etc/note; sha256sum /data/table; ls /bin/vi 2>/dev/null || echo removed";

fn a_vm_is_copied_to_another_cluster_and_starts_with_its_data(both: &Cluster) {
    let [here, there] = both.hosts();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let release = guest_kernel();
            let files = format!("--kernel /boot/vmlinuz-{release} --modules /lib/modules/{release}");
            there.sh(&format!("blixard kernel import --name default {files}")).good();
            there.sh(&format!("blixard cluster init --address {}:7440 --trusted-network", there.ip())).good();
        });
        here.run_idle("db", &["-v", "data:/data", "--disk", "4G"]);
        here.exec(
            "db",
            &["sh", "-c", "echo kept >/etc/note; head -c 3000000 /dev/urandom >/data/table; rm /bin/vi"],
        );
    });
    let expected = here.exec("db", &["sh", "-c", CHECK]);
    assert!(expected.starts_with("kept\n") && expected.ends_with("removed\n"), "{expected}");
    let token = there.blixard(&["-q", "token", "create", "--role", "admin", "--ttl", "24h", "sites"]).good();
    let add = ["context", "add", "far", "-H", &format!("https://{}:7440", there.ip()), "--token-stdin"];
    here.blixard_with_input(&add, token.as_bytes()).good();

    here.blixard(&["stop", "-t", "1", "db"]).good();
    assert_eq!(here.blixard(&["copy", "db", "--to", "far"]).good(), "db\n");
    here.blixard(&["--context", "far", "start", "db"]).good();
    there.wait_for("ready", "db").good();
    assert_eq!(there.exec("db", &["sh", "-c", CHECK]), expected);
    assert_eq!(there.vm("db")["node"], there.name());
    assert_eq!(here.vm("db")["phase"], "stopped");
}

//! All hosts are upgraded one after the other.

use std::sync::atomic::{AtomicUsize, Ordering};

use blixard_tests::hosts::{Life, name, request};

use super::{LAST, STAYS, hosts, lives};

/// The cluster's feature level and the highest level that this host's node supports, as that node reports
/// them.
fn levels(host: usize) -> (u64, u64) {
    let status = hosts().get(host, "/v1/cluster");
    let number = |key: &str| status[key].as_u64().unwrap_or_default();
    (number("feature_level"), number("feature_level_known"))
}

/// Installs a build on one host. Checks that its node takes part in the cluster and that its VMs kept
/// running.
fn replace(host: usize, programs: &str, level: (u64, u64), vms: &[(&'static str, usize, Life)]) {
    let (hosts, other) = (hosts(), (host + 1) % 3);
    hosts.install(host, programs).good();
    hosts.until("the others know what it is", || {
        hosts.node(other, host)["feature_level"] == level.1 && hosts.node(other, host)["status"] == "up"
    });
    let confirmed = || request(&hosts.socket(host), "GET", "/v1/cluster?linearizable=true", "");
    hosts.until("it takes part", || confirmed().is_ok_and(|(status, _)| status == 200));
    assert_eq!(levels(host), level);
    static NUMBER: AtomicUsize = AtomicUsize::new(0);
    for asked in 0..3 {
        let token = format!("mixed-{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        hosts.blixard(asked, &["token", "create", &token]).good();
    }
    for (vm, _, life) in vms.iter().filter(|(_, place, _)| *place == host) {
        assert_eq!(hosts.life(host, vm), *life, "{vm} must keep running");
    }
    hosts.say(&format!("{} runs the build of {programs}", name(host)));
}

pub fn upgrade() {
    let hosts = hosts();
    let vms = lives();
    let (level, _) = levels(0);
    let (old, new) = ((level, level), (level, level + 1));
    replace(1, "/root/next", new, &vms);
    // Let the new version lead nodes of the old one.
    let leader = hosts.leader(0).unwrap();
    if leader != 1 {
        hosts.blixard(leader, &["cluster", "transfer-leader", &name(1)]).good();
        hosts.until("the new version leads", || hosts.leader(0) == Some(1));
    }
    replace(2, "/root/next", new, &vms);
    let early = hosts.blixard(1, &["cluster", "raise-level"]);
    assert_eq!(early.code, 4, "{early:?}");
    assert!(
        early.err.contains("rig0") && early.err.contains(&format!("up to feature level {level}")),
        "{early:?}"
    );
    // A downgrade is possible until the level is raised.
    replace(1, "/root/now", old, &vms);
    replace(1, "/root/next", new, &vms);
    replace(0, "/root/next", new, &vms);
    assert_eq!(levels(0), new);
    hosts.blixard(0, &["cluster", "raise-level"]).good();
    for host in 0..3 {
        hosts.until("the level is raised", || levels(host) == (level + 1, level + 1));
    }
    assert_eq!(lives(), vms, "VMs must keep running");
    hosts.say("the level is raised");

    // From now on, nodes of the old version can neither start nor join.
    let why = format!("the cluster has feature level {}, ", level + 1);
    let token = hosts.blixard(0, &["cluster", "token", "create"]).good();
    let join = format!(
        "mkdir -m 777 /var/tmp/late && setpriv --reuid blixard --clear-groups --regid blixard \
        /root/late --state /var/tmp/late --socket /var/tmp/late/sock --name late \
        --address 10.77.0.2:7441 --join {}",
        token.trim()
    );
    hosts.sh(1, "install -m 755 /root/now/blixard-node /root/late && chmod 711 /root").good();
    let late = hosts.sh(1, &join);
    assert_ne!(late.code, 0, "{late:?}");
    assert!(late.err.contains(&why), "{late:?}");
    assert_ne!(hosts.install(LAST, "/root/now").code, 0, "the unit must not start");
    let log = hosts.log(LAST, 40);
    assert!(log.contains(&why), "{log}");
    hosts.say("the old version is refused");
    let stays = vms.iter().find(|(vm, ..)| *vm == STAYS).unwrap();
    hosts.install(LAST, "/root/next").good();
    hosts.until("the new version takes part again", || {
        levels(LAST) == (level + 1, level + 1) && hosts.node(0, LAST)["status"] == "up"
    });
    hosts.until("exec is answered", || hosts.blixard(LAST, &["exec", STAYS, "true"]).code == 0);
    assert_eq!(hosts.life(LAST, STAYS), stays.2, "the VM must have kept running without a node");
    hosts.say("the new version is back");
}

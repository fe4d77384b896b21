//! All hosts are upgraded one after the other.

use std::cell::Cell;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blixard_lab::{Cluster, Host, PROGRAMS, eventually};

use crate::scenario::{Scenario, three_hosts};
use crate::workers;

pub const ALL: &[Scenario] =
    &[three_hosts!(a_rolling_upgrade_keeps_vms_running_and_can_be_reverted_until_the_level_is_raised)
        .only_in_lab()];

/// Programs that support one more feature level.
const NEXT: &str = "/root/next";
/// Creates them. See `test_offset` in `cluster/state/src/upgrade/level.rs`.
const MAKE_NEXT: &str = r"cp -rs /opt/blixard /root/next &&
    LC_ALL=C sed -i 's/\(blixard-node-test-feature-level\)+0/\1+1/' /root/next/blixard-node &&
    ! cmp -s /root/next/blixard-node /opt/blixard/blixard-node";

/// The cluster's feature level, and the highest one that this host's node supports.
pub fn levels(host: Host) -> [u64; 2] {
    let status = host.get("/v1/cluster");
    ["feature_level", "feature_level_known"].map(|key| status[key].as_u64().unwrap_or_default())
}

/// For how many more seconds the cluster waits for a host whose restart was announced.
fn awaited_seconds(asked: Host, host: Host) -> u64 {
    let end = Duration::from_millis(asked.node(host)["expected_by_ms"].as_u64().unwrap_or_default());
    (UNIX_EPOCH + end).duration_since(SystemTime::now()).unwrap_or_default().as_secs()
}

fn a_rolling_upgrade_keeps_vms_running_and_can_be_reverted_until_the_level_is_raised(cluster: &Cluster) {
    let [first, second, last] = cluster.hosts();
    cluster.on_all(|host| drop(host.sh(MAKE_NEXT).good()));
    workers::run_movable(cluster, second, "web");
    workers::run_pinned(last, "db");
    let lives = || [cluster.life("web"), cluster.life("db")];
    let (before, old) = (lives(), levels(first)[0]);
    let (new, round) = (old + 1, Cell::new(0));
    let replace = |host: Host, programs: &str, expected: [u64; 2]| {
        host.install(programs).good();
        eventually(
            "the cluster knows its level",
            || first.node(host),
            |it| it["feature_level"] == expected[1],
        );
        cluster.until_up(host);
        assert_eq!(levels(host), expected);
        let round = round.replace(round.get() + 1);
        cluster.on_all(|at| {
            drop(
                at.blixard(&["token", "create", "--role", "viewer", &format!("{}-{round}", at.name())])
                    .good(),
            )
        });
        assert_eq!(lives(), before);
    };

    replace(second, NEXT, [old, new]);
    cluster.make_leader(second);
    replace(last, NEXT, [old, new]);
    second.blixard(&["cluster", "raise-level"]).refused(4, &["rig0", &format!("up to feature level {old}")]);
    replace(second, PROGRAMS, [old, old]);
    replace(second, NEXT, [old, new]);
    replace(first, NEXT, [old, new]);
    first.blixard(&["cluster", "raise-level"]).good();
    cluster.on_all(|host| {
        eventually("the level is raised", || levels(host), |levels| *levels == [new, new]);
    });

    // From now on, nodes of the old version can neither join nor start.
    let why = format!("the cluster has feature level {new}, ");
    let token = first.blixard(&["cluster", "token", "create"]).good();
    let late = second.sh(&format!(
        "mkdir -m 777 /var/tmp/late && setpriv --reuid blixard --clear-groups --regid blixard \
        {PROGRAMS}/blixard-node --state /var/tmp/late --socket /var/tmp/late/sock --name late \
        --address 10.77.0.2:7441 --join {token}"
    ));
    assert!(late.code != 0 && late.err.contains(&why), "{late:?}");
    assert!(awaited_seconds(first, last) <= 15, "a successful upgrade must not delay failover for long");
    assert_ne!(last.install(PROGRAMS).code, 0, "the unit must not start");
    assert!(last.log().contains(&why));
    eventually("VMs wait after a failed upgrade", || awaited_seconds(first, last), |left| *left > 300);
    replace(last, NEXT, [new, new]);
}

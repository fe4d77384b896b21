//! A cluster works while one of its members still has the last release.

use crate::harness::{Case, Cluster, case, until};
use crate::release::unpack;

pub const ALL: &[Case] = &[case!(0, everyday_commands_work_and_a_new_one_waits_for_the_last_member)];

fn everyday_commands_work_and_a_new_one_waits_for_the_last_member(c: &Cluster) {
    // The fourth member never starts, so the cluster knows it with the version of the recording.
    unpack(c, "level-18", "");
    c.boot(&[1, 2, 3]);
    c.image("fresh", "fresh");
    c.good("blixard network create inner; echo value | blixard secret set fresh");
    c.run("--name fresh --net inner -p 9099:80 -v fresh:/data fresh serve");
    c.good("blixard exec fresh put /data/file word + sync; blixard update fresh --now -e MODE=other");
    c.good("blixard restart fresh; blixard volume snapshot fresh first");
    c.has("fresh", "/data/file", "word");
    c.good("blixard rm -f fresh; blixard token create reader --role viewer; cp -a nas copy");

    let add = "blixard backup target add copy $PWD/copy --read-only";
    c.fails(add, "only once all hosts have the new version");
    assert_eq!(c.get("/v1/cluster")["feature_level"], 18);
    let waits = || c.get("/v1/doctor").to_string().contains("1 of the nodes to get the new version: n4");
    until("the doctor names the last member", waits);

    c.good("blixard node rm --force n4; blixard cluster raise-level");
    assert!(!waits());
    c.good(add);
}

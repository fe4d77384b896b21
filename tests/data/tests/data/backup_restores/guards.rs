//! What a restore must leave alone, and what may happen while it downloads.

use nix::sys::signal::Signal;
use serde_json::json;

use super::{back_up, names, phase_of};
use crate::backups::add_target;
use crate::harness::{Cluster, until};

/// Begins a restore that waits until the agent gets SIGCONT.
fn begin_held(c: &Cluster, words: &str) -> String {
    c.signal("agent", 1, Signal::SIGSTOP);
    let restore = c.good(format!("blixard -q backup restore -d {words}"));
    until("it waits for the agent", || phase_of(c, &restore) == "downloading");
    restore
}

pub fn what_is_staged_takes_no_data_of_users_and_outlasts_a_cordon(c: &Cluster) {
    add_target(c);
    c.run("--name db -v data:/data:size=64M img serve");
    c.run("--name old img serve");
    c.good("blixard exec db put /own one + sync; blixard exec old put /own precious; blixard stop old");
    c.good("blixard snapshot old s");
    c.good("blixard rm -f --keep-disk old");
    until("the disk is kept", || c.list("volume ls --kept").len() == 1);
    let kept = c.list("volume ls --kept")[0]["id"].as_str().unwrap().to_owned();
    back_up(c, "vm:db");
    let restore = begin_held(c, "vm:db --as second --no-start");
    let vm = names(c, "vms").replace("db ", "");
    let volume = names(c, "volumes").split(' ').find(|name| name.starts_with("restore-")).unwrap().to_owned();
    for command in [
        format!("volume attach {kept} {vm}"),
        format!("update --image img {vm}"),
        format!("volume grow {volume} 1G"),
    ] {
        c.fails(format!("blixard {command}"), "temporary part of a restore");
    }
    for (path, body) in
        [(format!("{volume}:import"), json!("data")), ("old@s:restore".into(), json!({ "vm": vm }))]
    {
        let path = format!("/v1/projects/default/volumes/{path}");
        let refused = c.request("POST", &path, body.to_string().as_bytes());
        assert!(refused["message"].as_str().unwrap().contains("temporary part of a restore"), "{refused}");
    }
    c.good("blixard node cordon n1");
    c.signal("agent", 1, Signal::SIGCONT);
    until("the restore is complete", || phase_of(c, &restore) == "complete");
    c.good("blixard start second");
    c.has("second", "/own", "one");
}

pub fn a_volume_that_a_vm_only_reads_is_not_replaced(c: &Cluster) {
    add_target(c);
    c.run("--name writer -v pages:/pages:size=64M img serve");
    c.good("blixard exec writer put /pages/a old; blixard stop writer");
    c.run("--name reader -v pages:/pages:ro img serve");
    back_up(c, "vm:reader");
    c.good("blixard stop reader; blixard start writer");
    c.until_phase("writer", "running");
    c.good("blixard exec writer put /pages/a new; blixard stop writer");
    c.says("blixard backup restore vm:reader --replace", "the volume pages stays as it is");
    c.has("reader", "/pages/a", "new");
    c.good("blixard stop reader");
    c.good("blixard backup restore vm:reader --replace --only vm:reader --only volume:pages");
    c.has("reader", "/pages/a", "old");
}

pub fn a_hook_sees_a_job_that_is_missing_only_at_the_end(c: &Cluster) {
    add_target(c);
    c.run("--name db img serve");
    let (spec, settings) = (json!({ "image": "img" }), json!({ "schedule": "@yearly" }));
    let job =
        json!({ "id": "01KAJXG0RG0000000000000001", "name": "banned", "spec": spec, "settings": settings });
    assert_eq!(c.request("POST", "/v1/projects/default/jobs", job.to_string().as_bytes())["name"], "banned");
    back_up(c, "project");
    c.good("blixard rm -f db");
    let command = r#"["/bin/sh", "-c", "if grep -q banned; then echo not wanted; exit 1; fi"]"#;
    c.write(
        "node.toml",
        format!("[[hooks]]\nname = \"ban\"\non = [\"before-create\"]\ncommand = {command}\n"),
    );
    c.stop("node", 1);
    c.start_with("node", 1, "--config $PWD/node.toml");
    c.until_serves(1);

    let restore = begin_held(c, "project");
    c.good("blixard job rm banned");
    c.signal("agent", 1, Signal::SIGCONT);
    until("the restore has failed", || phase_of(c, &restore) == "failed");
    c.says("blixard backup restores", "not wanted");
    assert_eq!(names(c, "jobs"), "");
}

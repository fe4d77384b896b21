//! What rollouts and jobs need.

use blixard_api::image::COMMON;
use blixard_api::rollout::progress::{Advance, Trial};
use serde_json::{Value, json};

use crate::application::rollout::RolloutChange;
use crate::application::rollout::tests::begin;
use crate::testing::{Cluster, blob, create, id, image, job_id, network};
use crate::{Command, ImageRecord, JobCommand, NetworkCommand};

fn put(name: &str, content: u8) -> Command {
    Command::PutImage(Box::new(ImageRecord { blob: blob(content), ..image(name) }))
}

fn advance(advance: Advance) -> Command {
    RolloutChange::Advance(Box::new(advance)).of("default".into(), "shop")
}

fn unneeded(cluster: &Cluster) -> Vec<String> {
    cluster.state.unneeded_images(COMMON).iter().map(|image| image.name.clone()).collect()
}

fn web(image: &str) -> Value {
    json!({ "services": [{ "name": "web", "vms": ["a"], "spec": { "image": image } }] })
}

#[test]
fn a_rollout_needs_its_new_image_until_it_ends_and_the_old_one_while_a_vm_is_on_trial() {
    let mut cluster = Cluster::new(16);
    for command in [create(1, "a"), put("old", 7), put("new", 8), begin("default", "shop", web("new:latest"))]
    {
        cluster.run(command).unwrap();
    }
    assert_eq!(unneeded(&cluster), ["old"]);
    let refusal = cluster.run(Command::DeleteImage { name: "new".into() }).unwrap_err();
    assert_eq!(refusal.to_string(), "in use by the application shop");

    let digest = blob(7).digest.to_string();
    let before =
        serde_json::from_value(json!({ "spec": { "image": "old" }, "image_digest": digest })).unwrap();
    let trials = vec![(id(1), Some(Trial { before, ..Trial::default() }))];
    cluster.run(advance(Advance { trials, ..Advance::default() })).unwrap();
    cluster.run(put("old", 9)).unwrap();
    assert_eq!(unneeded(&cluster), ["old"]);
    cluster
        .run(advance(Advance { trials: vec![(id(1), None)], has_ended: true, ..Advance::default() }))
        .unwrap();
    assert_eq!(unneeded(&cluster), ["new", "old", digest.as_str()]);
}

#[test]
fn the_network_of_a_job_cannot_be_removed() {
    let mut cluster = Cluster::new(16);
    let job = json!({
        "id": job_id(1), "project": "team", "name": "nightly", "spec": { "image": "img" },
        "settings": { "schedule": "@daily" }, "replace": false,
    });
    cluster.run(network("team")).unwrap();
    cluster.run(Command::Job(JobCommand::Put(serde_json::from_value(job).unwrap()))).unwrap();
    let applied = cluster.run(Command::Network(NetworkCommand::Delete { name: "team/default".into() }));
    assert!(matches!(applied, Err(crate::Refusal::InUse { .. })));
}

//! The fence, the baseline and the limits of rollouts.

use serde_json::{Value, json};

use super::*;
use crate::Expected;
use crate::testing::{Cluster, create_with_volume};

fn command(project: &str, name: &str, change: RolloutChange) -> Command {
    change.of(project.into(), name)
}

pub fn begin(project: &str, name: &str, mut application: Value) -> Command {
    application["name"] = json!(name);
    let order = serde_json::from_value(json!({ "goal": "apply", "application": application, "options": {} }));
    let (digest, author) = (String::new(), Author::default());
    command(project, name, RolloutChange::Begin { order: order.unwrap(), digest, author, target: None })
}

fn advance(has_ended: bool) -> Command {
    command("shop", "web", RolloutChange::Advance(Box::new(Advance { has_ended, ..Advance::default() })))
}

fn service(name: &str, vms: &[&str]) -> Value {
    json!({ "name": name, "vms": vms, "spec": { "image": "img" } })
}

#[test]
fn late_commands_are_refused_after_an_advance_a_newer_rollout_or_a_released_client() {
    let (mut cluster, resource) = (Cluster::new(16), Resource::Rollout("shop".into(), "web".into()));
    let begin = || begin("shop", "web", json!({ "services": [] }));
    let fenced = |cluster: &Cluster| Command::If {
        resource: resource.clone(),
        expected: Expected::Version(cluster.state.version(&resource)),
        command: Box::new(create_with_volume(1, "a")),
    };
    let forget = Command::KeepRevision { project: "shop".into(), application: "web".into(), revision: None };
    cluster.run(begin()).unwrap();
    for later in [advance(false), begin(), forget] {
        let late = fenced(&cluster);
        cluster.run(later).unwrap();
        assert!(matches!(cluster.run(late), Err(Refusal::Version { .. })));
    }
    cluster.run(begin()).unwrap();
    let (step, id) = (fenced(&cluster), cluster.state.revision());
    let acknowledge =
        |id| command("shop", "web", RolloutChange::Acknowledge(AcknowledgeRollout { id, steps: 0 }));
    cluster.run(acknowledge(id - 1)).unwrap_err();
    cluster.run(acknowledge(id)).unwrap();
    cluster.run(step).unwrap();
}

#[test]
fn the_baseline_loses_replicas_when_a_rollout_begins_and_gains_them_when_it_succeeds() {
    let mut cluster = Cluster::new(16);
    let mut run = |command| {
        cluster.run(command).unwrap();
        let baseline = cluster.state.rollout("shop".into(), "web").unwrap().baseline.iter();
        baseline.flat_map(|baseline| baseline.application.vms().cloned()).collect::<Vec<_>>().join(" ")
    };
    let services = [service("a", &["a-1", "a-2"]), service("b", &["b-1"]), service("c", &["c-1"])];
    assert_eq!(run(begin("shop", "web", json!({ "services": services }))), "");
    assert_eq!(run(advance(true)), "a-1 a-2 b-1 c-1");
    let fewer =
        json!({ "services": [service("a", &["a-1"]), service("d", &["d-1"])], "inactive": { "b": {} } });
    assert_eq!(run(begin("shop", "web", fewer)), "a-1 b-1");
    assert_eq!(run(advance(true)), "a-1 d-1 b-1");
}

#[test]
fn a_project_at_its_limit_can_replace_its_rollouts_and_does_not_hinder_another() {
    let mut cluster = Cluster::new(16);
    let mut run =
        |project, name: usize| cluster.run(begin(project, &name.to_string(), json!({ "services": [] })));
    assert_eq!((0..).position(|name| run("one", name).is_err()), Some(ACTIVE_MAX));
    run("one", 0).unwrap();
    run("two", ACTIVE_MAX).unwrap();
    let large = json!({ "services": [service(&"a".repeat(PART_BYTES_MAX), &[])] });
    assert!(matches!(cluster.run(begin("two", "web", large)), Err(Refusal::TooManyRollouts(_))));
}

//! Compares today's answers with those that a release has recorded. The tests of several crates include this.

use serde_json::Value;

/// Fields that describe the running node instead of its data, by the beginning of their place.
const NOT_STORED: &[(&str, &[&str])] = &[
    ("/v1/cluster.", &["leader", "term", "applied", "last_log", "feature_level_known"]),
    ("/v1/nodes", &["address", "role", "feature_level", "version", "heard_ms_ago"]),
    ("/v1/images/", &["nodes"]),
    ("/v1/projects/", &["timing", "nodes"]),
    // The leader checks each target once a day.
    ("/v1/backup-targets", &["checked_at_ms"]),
];

/// The differences from the content of an `answers.json`, except for paths with these beginnings. `ask`
/// returns the `ETag` and the body for a path.
pub fn changed(
    answers: &Value,
    except: &[&str],
    ask: impl Fn(&str) -> (Option<String>, Value),
) -> Vec<String> {
    let answers = answers.as_object().unwrap();
    assert!(answers.len() > 40);
    let mut found = vec![];
    for (path, old) in answers.iter().filter(|(path, _)| !except.iter().any(|it| path.starts_with(it))) {
        let (mut old, (etag, body)) = (old.clone(), ask(path));
        if old["body"].get("items").is_some() {
            // Each start of a node adds entries to the log.
            old["body"].as_object_mut().unwrap().remove("revision");
        }
        // A higher level gives more lists a version.
        let etag = etag.filter(|_| !old["etag"].is_null());
        found.extend(differences(path, &old, &serde_json::json!({"etag": etag, "body": body})));
    }
    found
}

/// The answers as they are at this feature level. Above 18, VMs with local disks wait for their nodes.
pub fn at_level(mut answers: Value, level: &Value) -> Value {
    if level == 18 {
        return answers;
    }
    let before = std::mem::replace(&mut answers["/v1/cluster"]["body"]["feature_level"], level.clone());
    let all = answers.as_object_mut().unwrap();
    if before != 18 {
        // It only said that the level is too low.
        all.remove("/v1/cluster/mesh");
    }
    for (_, answer) in all.iter_mut().filter(|(path, _)| path.starts_with("/v1/cluster")) {
        answer["etag"].take();
    }
    for (_, answer) in all.iter_mut().filter(|(path, _)| path.contains("/vms")) {
        answer["etag"].take();
        match answer["body"].get_mut("items").and_then(Value::as_array_mut) {
            Some(vms) => vms.iter_mut().for_each(forget_node_loss),
            None => forget_node_loss(&mut answer["body"]),
        }
    }
    answers
}

fn forget_node_loss(vm: &mut Value) {
    if vm["spec"]["placement"]["on_node_loss"] == "wait" {
        return;
    }
    for (place, field) in
        [("", "generation"), ("/spec/placement", "on_node_loss"), ("/running/spec/placement", "on_node_loss")]
    {
        vm.pointer_mut(place).and_then(Value::as_object_mut).map(|fields| fields.remove(field));
    }
}

/// The places at which `new` lacks or changes a value of `old`. A later version may add fields.
pub fn differences(place: &str, old: &Value, new: &Value) -> Vec<String> {
    let is_stored = |key| !NOT_STORED.iter().any(|(of, keys)| place.starts_with(of) && keys.contains(&key));
    match (old, new) {
        (Value::Object(fields), Value::Object(_)) => {
            // A VM whose agent is not there shows no health.
            let is_shown = |key: &str| key != "health" || new["unknown"].is_null();
            let stored = fields.iter().filter(|(key, _)| is_stored(key.as_str()) && is_shown(key));
            stored.flat_map(|(key, old)| differences(&format!("{place}.{key}"), old, &new[key])).collect()
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            (0..old.len()).flat_map(|at| differences(&format!("{place}[{at}]"), &old[at], &new[at])).collect()
        }
        _ if old == new => vec![],
        _ => vec![format!("{place} was {old}, and is {new}")],
    }
}

/// The same for the events of the release, which later ones may follow.
pub fn changed_events(old: &str, new: &str) -> Vec<String> {
    let parse = |text: &str| text.lines().map(|line| line.parse().unwrap()).collect::<Vec<Value>>();
    let (old, mut new) = (parse(old), parse(new));
    new.resize(old.len(), Value::Null);
    old.iter().zip(&new).flat_map(|(old, new)| differences(&format!("event {old}"), old, new)).collect()
}

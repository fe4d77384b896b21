//! A node opens everything that commit dc91829f has stored, and keeps its feature level.

use serde_json::{Value, json};

use super::recorded::{Opened, tests_of_each_release};
use crate::common::VMS;

const RELEASE: &str = "dc91829f";

tests_of_each_release!(RELEASE);

#[test]
fn only_a_field_without_an_old_spelling_needs_the_new_level() {
    let opened = Opened::new(RELEASE);
    let (node, web) = (&opened.node, format!("{VMS}/web"));
    let patch = |spec: Value| node.ask("PATCH", &web, &[], json!({"spec": spec}).to_string().as_bytes());
    let before = node.get(&web).json();
    let is_as_before = |view: Value| {
        assert_eq!(view["spec"]["cmdline"], before["spec"]["cmdline"], "{view}");
        assert_eq!([&view["next_start"], &view["start"]], [&before["next_start"], &before["start"]]);
    };
    is_as_before(patch(json!({"cold": true, "stdio": "recorded", "cmdline": "example=1"})).json());
    let spec = json!({"image": "busybox", "stop_grace_ms": 5});
    let job = node.post(crate::jobs::JOBS, &json!({"id": crate::common::id(1), "spec": spec}));
    for refused in [patch(json!({"stop_grace_ms": 5})), job] {
        assert!(refused.text().contains("needs feature level 18"), "{}", refused.text());
    }
    let long_label = json!({"labels": {"rule": "Host(`a`) ||\n".repeat(40)}});
    for newer in [long_label.clone(), json!({"process": {"stop_signal": "INT"}})] {
        assert!(patch(newer).text().contains("feature level 18"));
    }
    opened.raise_level();
    is_as_before(patch(long_label).json());
    is_as_before(patch(json!({"stop_grace_ms": 5})).json());
}

#[test]
fn the_released_command_line_gets_all_fields_of_the_release_and_no_others() {
    let opened = Opened::new(RELEASE);
    let answers = opened.json("answers.json");
    for path in [VMS, crate::jobs::JOBS] {
        let new = opened.node.ask("GET", path, &[("User-Agent", "blixard/0.1.0")], b"").json();
        for (at, old) in answers[path]["body"]["items"].as_array().unwrap().iter().enumerate() {
            for part in ["spec", "attachments", "secrets", "running", "saved_volumes", "settings"] {
                assert_eq!(new["items"][at][part], old[part], "{path}: {at}: {part}");
            }
        }
    }
}

#[test]
fn an_automatic_removal_is_refused_with_its_field_until_the_level_is_raised() {
    let opened = Opened::new(RELEASE);
    let mut request = crate::auto_remove::temporary(1, "temporary", 1000);
    request["spec"]["image"] = json!("tiny:1");
    let ask = || opened.node.post(&format!("{VMS}?dry_run=true"), &request);
    let refused = ask();
    assert_eq!(
        (refused.status, refused.details()),
        (409, vec![("spec.auto_remove".into(), "unknown".into())])
    );
    opened.raise_level();
    assert_eq!(ask().status, 200);
}

//! A node converts everything that commit dc91829f has stored.

use serde_json::{Value, json};

use super::recorded::{Opened, tests_of_each_release};
use crate::common::VMS;

const RELEASE: &str = "dc91829f";

tests_of_each_release!(RELEASE);

#[test]
fn typed_options_that_equal_the_stored_spellings_need_no_restart() {
    let opened = Opened::new(RELEASE);
    let (node, web) = (&opened.node, format!("{VMS}/web"));
    let before = node.get(&web).json();
    let is_as_before = |spec: Value| {
        let view = node.ask("PATCH", &web, &[], json!({"spec": spec}).to_string().as_bytes()).json();
        assert_eq!(view["spec"]["cmdline"], before["spec"]["cmdline"], "{view}");
        assert_eq!([&view["next_start"], &view["start"]], [&before["next_start"], &before["start"]]);
    };
    is_as_before(json!({"cold": true, "stdio": "recorded", "cmdline": "example=1"}));
    is_as_before(json!({"labels": {"rule": "Host(`a`) ||\n".repeat(40)}}));
    is_as_before(json!({"stop_grace_ms": 5}));
}

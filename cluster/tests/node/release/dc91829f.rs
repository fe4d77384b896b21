//! A node opens everything that commit dc91829f has stored. `tests/release/README.md` describes the files.

use std::net::SocketAddr;

use blixard_api::audit::Entry;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_tests::sim_guest;
use blixard_vmm_api::guest::frame::Frame;
use serde_json::{Value, json};

use super::unpacked_as;
use crate::common::port::Port;
use crate::common::three::{free_address, join_token, joined};
use crate::common::{Node, VMS};

/// Fields that describe the running node instead of its data, by the beginning of their place.
const NOT_STORED: [(&str, &[&str]); 4] = [
    ("/v1/cluster.", &["term", "applied", "last_log", "feature_level_known"]),
    ("/v1/nodes", &["address", "feature_level", "version", "heard_ms_ago"]),
    ("/v1/images/", &["nodes"]),
    ("/v1/projects/", &["timing"]),
];

struct Opened {
    node: Node,
    address: SocketAddr,
}

impl Opened {
    /// Starts a node with the release's folder, in which this file is the stored state.
    fn with_state(file: &str) -> Self {
        let mut node = unpacked_as("rig0", "../../../tests/release/dc91829f/node.tar.gz");
        let (folder, address) = (node.folder.path(), free_address());
        std::fs::rename(folder.join(file), folder.join("state/raft/state.redb")).unwrap();
        // By default, the node would remove the audit log after a year.
        let settings = folder.join("node.toml");
        std::fs::write(&settings, "retention.audit-days = 36500").unwrap();
        node.configure(&["--address", &address.to_string(), "--config", settings.to_str().unwrap()]);
        node.start();
        // The node renews an expired certificate before it announces its address.
        let announced = || node.get("/v1/nodes/rig0").json()["address"] == address.to_string();
        node.until("its address is known", announced);
        Self { node, address }
    }

    fn new() -> Self {
        Self::with_state("state/raft/state.redb")
    }

    fn text(&self, file: &str) -> String {
        std::fs::read_to_string(self.node.folder.path().join(file)).unwrap()
    }

    fn json(&self, file: &str) -> Value {
        serde_json::from_str(&self.text(file)).unwrap()
    }

    /// Compares a node's responses with those of the release, except for paths with these beginnings.
    #[track_caller]
    fn assert_answers(&self, node: &Node, except: &[&str]) {
        let answers = self.json("answers.json");
        let answers = answers.as_object().unwrap();
        assert!(answers.len() > 50);
        let mut found = vec![];
        for (path, old) in answers.iter().filter(|(path, _)| !except.iter().any(|it| path.starts_with(it))) {
            let (mut old, new) = (old.clone(), node.get(path));
            if old["body"].get("items").is_some() {
                // Each start of a node adds entries to the log.
                old["body"].as_object_mut().unwrap().remove("revision");
            }
            found.extend(differences(path, &old, &json!({"etag": new.header("etag"), "body": new.json()})));
        }
        assert!(found.is_empty(), "{}", found.join("\n"));
    }

    /// The audit log has the bytes of the release, and its chain leads to the hash in the state.
    #[track_caller]
    fn assert_audit_log(&self) -> Entry {
        let text = self.node.get("/v1/audit").text();
        assert!(text.starts_with(&self.text("audit.jsonl")), "{text}");
        let mut lines: Vec<Entry> = text.lines().map(|line| Entry::verified(line).unwrap()).collect();
        assert!(lines.len() > 50 && lines[0].seq == 1);
        assert!(lines.windows(2).all(|two| (two[0].seq + 1, &two[0].hash) == (two[1].seq, &two[1].prev)));
        let last = lines.pop().unwrap();
        assert_eq!(self.node.get("/v1/audit/chains").json()["nodes"][0]["hash"], last.hash);
        last
    }

    #[track_caller]
    fn assert_whole(&self) {
        self.assert_answers(&self.node, &[]);
        self.assert_audit_log();

        let parse = |text: String| text.lines().map(|line| line.parse().unwrap()).collect::<Vec<Value>>();
        let (old, mut new) = (parse(self.text("events.jsonl")), parse(self.node.get("/v1/events").text()));
        new.truncate(old.len());
        assert_eq!(differences("events", &old.into(), &new.into()), [""; 0]);

        // The release has served a request with this key, and then changed the quota again.
        let quota = "/v1/projects/team/quota";
        let again = |body: &str| self.node.ask("PUT", quota, &[("Idempotency-Key", "kept")], body.as_bytes());
        assert_eq!(again(r#"{"vms":6}"#).status, 409);
        assert_eq!(again(r#"{"vms":4}"#).json()["project"], self.json("kept-answer.json")["project"]);
        assert_eq!(self.node.get(quota).json()["quota"]["vms"], 5);
    }

    fn raise_level(&self) {
        let raised = self.node.post("/v1/cluster:raise-level", &json!({}));
        assert!(raised.json()["feature_level"].as_u64() > Some(17), "{}", raised.text());
    }
}

/// The places at which `new` lacks or changes a value of `old`. A later version may add fields.
fn differences(place: &str, old: &Value, new: &Value) -> Vec<String> {
    let is_stored = |key| !NOT_STORED.iter().any(|(of, keys)| place.starts_with(of) && keys.contains(&key));
    match (old, new) {
        (Value::Object(fields), Value::Object(_)) => {
            let stored = fields.iter().filter(|(key, _)| is_stored(key.as_str()));
            stored.flat_map(|(key, old)| differences(&format!("{place}.{key}"), old, &new[key])).collect()
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            (0..old.len()).flat_map(|at| differences(&format!("{place}[{at}]"), &old[at], &new[at])).collect()
        }
        _ if old == new => vec![],
        _ => vec![format!("{place} was {old}, and is {new}")],
    }
}

#[test]
fn the_stored_state_gives_the_answers_of_the_release() {
    Opened::new().assert_whole();
}

#[test]
fn the_replayed_log_gives_the_answers_of_the_release() {
    let mut opened = Opened::with_state("earlier-state.redb");
    opened.assert_whole();
    // Now this version has written the records.
    assert!(opened.node.terminate());
    opened.node.start();
    opened.assert_whole();
}

#[test]
fn a_higher_level_and_a_new_member_keep_all_resources() {
    let opened = Opened::new();
    let before = opened.assert_audit_log();
    opened.raise_level();
    assert!(opened.assert_audit_log().seq > before.seq);
    // The new member needs a certificate from the encrypted key of the authority, and a snapshot.
    let second = joined("two", &join_token(&opened.node));
    let path = format!("/v1/nodes/two?min_revision={}", opened.node.get(VMS).revision());
    second.until("it has the state", || second.get(&path).status == 200);
    for node in [&opened.node, &second] {
        opened.assert_answers(node, &["/v1/cluster", "/v1/nodes", "/v1/join-tokens"]);
    }
}

#[test]
fn the_agent_gets_the_same_plan_and_guests_get_their_secrets() {
    let opened = Opened::new();
    let (node, mut old) = (&opened.node, opened.json("plan.json"));
    let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    let plan = agent.wait_for_plan(|plan| !plan.vms.is_empty()).unwrap();
    for vm in old["vms"].as_array_mut().unwrap() {
        // The agent stores `run` in another form, and the name servers depend on the machine.
        vm.as_object_mut().unwrap().retain(|key, _| key != "run" && key != "resolvers");
    }
    for part in ["vms", "networks"] {
        assert_eq!(differences(part, &old[part], &json!(plan)[part]), [""; 0]);
    }

    assert_eq!(node.post("/v1/projects/team/vms/once:start", &json!({})).status, 200);
    for (name, values) in [("web", &["first\nvalue", "second value"][..]), ("once", &["third value"])] {
        let vm = plan.vms.iter().find(|vm| vm.name == name).unwrap().vm;
        let secret = |frame| if let Frame::Secret(secret) = frame { Some(secret) } else { None };
        let secrets = || sim_guest::frames(&agent.received(vm)).into_iter().filter_map(secret);
        node.until(&format!("{name} has its secrets"), || secrets().count() >= values.len());
        let got: Vec<_> = secrets().map(|it| String::from_utf8(it.value).unwrap()).collect();
        assert_eq!(got[..values.len()], *values);
    }
}

#[test]
fn only_a_field_without_an_old_spelling_needs_the_new_level() {
    let opened = Opened::new();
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
    let opened = Opened::new();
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
fn tokens_and_policies_permit_and_forbid_the_same_requests() {
    let opened = Opened::new();
    let mut port = Port::of(&opened.node);
    port.address = opened.address;
    let check = || {
        for (token, path, status) in [
            ("admin", "/v1/tokens", 200),
            ("admin", "/v1/projects/team/vms/once", 200),
            ("viewer", "/v1/projects/default/vms/web", 200),
            // Only the policy forbids this.
            ("admin", "/v1/projects/default/vms/base", 403),
            ("viewer", "/v1/projects/team/vms/once", 403),
            ("expired", VMS, 401),
            ("revoked", VMS, 401),
        ] {
            let answer = port.ask(opened.text(&format!("{token}.token")).trim(), "GET", path, "");
            assert_eq!(answer.status, status, "{token} {path}: {}", answer.text());
        }
    };
    check();
    opened.raise_level();
    check();
}

#[test]
fn an_automatic_removal_is_refused_with_its_field_until_the_level_is_raised() {
    let opened = Opened::new();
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

//! The tests of each release's `node.tar.gz`. `tests/release/README.md` describes the files.

use std::net::SocketAddr;

use blixard_api::audit::Entry;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_tests::sim_guest;
use blixard_vmm_api::guest::frame::Frame;
use serde_json::{Value, json};

use super::answers::{at_level, changed, changed_events, differences};
use super::unpacked_as;
use crate::common::port::Port;
use crate::common::three::{free_address, join_token, joined};
use crate::common::{Node, VMS};

macro_rules! tests_of_each_release {
    ($release:expr) => {
        tests_of_each_release!(
            $release,
            the_stored_state_gives_the_answers_of_the_release,
            the_replayed_log_gives_the_answers_of_the_release,
            a_higher_level_and_a_new_member_keep_all_resources,
            the_agent_gets_the_same_plan_and_guests_get_their_secrets,
            tokens_and_policies_permit_and_forbid_the_same_requests
        );
    };
    ($release:expr, $($name:ident),+) => {$(
        #[test]
        fn $name() {
            super::recorded::$name($release);
        }
    )+};
}
pub(super) use tests_of_each_release;

pub struct Opened {
    pub node: Node,
    address: SocketAddr,
}

impl Opened {
    /// Starts a node with the release's folder, in which this file is the stored state.
    fn with_state(release: &str, file: &str) -> Self {
        let mut node = unpacked_as("rig0", &format!("../../../tests/release/{release}/node.tar.gz"));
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

    pub fn new(release: &str) -> Self {
        Self::with_state(release, "state/raft/state.redb")
    }

    fn text(&self, file: &str) -> String {
        std::fs::read_to_string(self.node.folder.path().join(file)).unwrap()
    }

    pub fn json(&self, file: &str) -> Value {
        serde_json::from_str(&self.text(file)).unwrap()
    }

    /// Compares a node's responses with those of the release, except for paths with these beginnings.
    #[track_caller]
    fn assert_answers(&self, node: &Node, except: &[&str]) {
        let answers = at_level(self.json("answers.json"), &node.get("/v1/cluster").json()["feature_level"]);
        let mut found = changed(&answers, except, |path| {
            let answer = node.get(path);
            (answer.header("etag"), answer.json())
        });
        // An application that has no digests yet may get any key of the node that answers.
        let is_own = std::ptr::eq(node, &self.node);
        found.retain(|it| is_own || !it.contains(".digest_key "));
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
        assert_eq!(changed_events(&self.text("events.jsonl"), &self.node.get("/v1/events").text()), [""; 0]);

        // The release has served a request with this key, and then changed the quota again.
        let quota = "/v1/projects/team/quota";
        let again = |body: &str| self.node.ask("PUT", quota, &[("Idempotency-Key", "kept")], body.as_bytes());
        assert_eq!(again(r#"{"vms":6}"#).status, 409);
        assert_eq!(again(r#"{"vms":4}"#).json()["project"], self.json("kept-answer.json")["project"]);
        assert_eq!(self.node.get(quota).json()["quota"]["vms"], 5);
    }

    pub fn raise_level(&self) {
        let raised = self.node.post("/v1/cluster:raise-level", &json!({}));
        assert!(raised.json()["feature_level"].as_u64() > Some(18), "{}", raised.text());
    }
}

pub fn the_stored_state_gives_the_answers_of_the_release(release: &str) {
    Opened::new(release).assert_whole();
}

pub fn the_replayed_log_gives_the_answers_of_the_release(release: &str) {
    let mut opened = Opened::with_state(release, "earlier-state.redb");
    opened.assert_whole();
    // Now this version has written the records.
    assert!(opened.node.terminate());
    opened.node.start();
    opened.assert_whole();
}

pub fn a_higher_level_and_a_new_member_keep_all_resources(release: &str) {
    let opened = Opened::new(release);
    let before = opened.assert_audit_log();
    opened.raise_level();
    assert!(opened.assert_audit_log().seq > before.seq);
    // The new member needs a certificate from the encrypted key of the authority, and a snapshot.
    let second = joined("two", &join_token(&opened.node));
    let path = format!("/v1/nodes/two?min_revision={}", opened.node.get(VMS).revision());
    second.until("it has the state", || second.get(&path).status == 200);
    for node in [&opened.node, &second] {
        opened.assert_answers(node, &["/v1/cluster", "/v1/nodes", "/v1/join-tokens"]);
        let vms = node.get(VMS).json()["items"].take();
        let is_attempt = |vm: &Value| vm["spec"]["labels"]["blixard.job"].is_string();
        for vm in vms.as_array().unwrap().iter().filter(|vm| !is_attempt(vm)) {
            assert_eq!(vm["spec"]["placement"]["on_node_loss"], "wait", "{vm}");
        }
    }
}

pub fn the_agent_gets_the_same_plan_and_guests_get_their_secrets(release: &str) {
    let opened = Opened::new(release);
    let (node, mut old) = (&opened.node, opened.json("plan.json"));
    let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    let plan = agent.wait_for_plan(|plan| !plan.vms.is_empty()).unwrap();
    let is_converted = node.get("/v1/cluster").json()["feature_level"] != 18;
    for vm in old["vms"].as_array_mut().unwrap() {
        if is_converted {
            // A VM that waits for a lost node does not freeze.
            vm["on_lease_end"].take();
        }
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

pub fn tokens_and_policies_permit_and_forbid_the_same_requests(release: &str) {
    let opened = Opened::new(release);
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

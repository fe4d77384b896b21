//! Hooks, with real programs and a small HTTP server.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::{Arc, Mutex};

use blixard_agent_api::Phase;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_vmm_api::guest::WorkloadExit;
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::auto_remove::{assert_goes, end, run};
use crate::common::{Answer, Node, VMS, create, id};

/// A folder with the settings of a node, and with what its hooks write. `DIR` in settings is this folder.
struct Folder(TempDir);

impl Folder {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.0.path().join(name);
        std::fs::write(&path, text.replace("DIR", self.0.path().to_str().unwrap())).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.path().join(name)).unwrap_or_default()
    }

    fn node(&self, settings: &str) -> (Node, SimAgent) {
        let node = Node::with_arguments(&["--config", &self.write("node.toml", settings)]);
        let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
        node.add_content();
        node.until("its room is known", || node.get("/v1/nodes/one").json()["room"].is_object());
        (node, agent)
    }
}

fn hook(name: &str, on: &str, script: &str, more: &str) -> String {
    format!("[[hooks]]\nname = '{name}'\non = [{on}]\ncommand = ['/bin/sh', '-c', '{script}']\n{more}\n")
}

#[track_caller]
fn assert_refused(answer: &Answer, status: u16, part: &str) {
    assert!(answer.status == status && answer.text().contains(part), "{}: {}", answer.status, answer.text());
}

#[test]
fn each_event_of_a_vm_runs_its_hooks_once_and_without_environment_values() {
    let folder = Folder::new();
    let all = "'before-create', 'after-start', 'before-stop', 'after-stop', 'before-delete', 'on-failure'";
    let (mut node, agent) = folder.node(&hook("all", all, "env >DIR/env; cat >>DIR/notices", ""));
    let notices = || -> Vec<Value> {
        folder.read("notices").lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    };
    let wait_for = |node: &Node, count: usize| node.until("the hooks have run", || notices().len() >= count);
    let mut request = create(1, "web");
    request["spec"]["env"] = json!({"PASSWORD": "hidden-value"});
    request["spec"]["command"] = json!(["--password", "hidden-value"]);
    assert_eq!(node.post(&format!("{VMS}?dry_run=true"), &request).status, 200);
    assert_eq!(node.post(VMS, &request).status, 201);
    wait_for(&node, 2);
    assert_eq!(node.post(VMS, &request).status, 200, "a repetition asks no hook");

    // The workload ends while the node is away.
    node.kill();
    agent.happen(id(1).parse().unwrap(), |vm| {
        (vm.phase, vm.workload) = (Phase::Stopped, Some(WorkloadExit::Code(3)));
    });
    node.start();
    wait_for(&node, 4);
    assert_eq!(node.post(&format!("{VMS}/web:start"), &json!({})).status, 200);
    wait_for(&node, 5);
    assert_eq!(node.post(&format!("{VMS}/web:stop"), &json!({})).status, 200);
    wait_for(&node, 7);
    assert_eq!(node.delete(&format!("{VMS}/web")).status, 202);

    let notices = notices();
    let events: Vec<&str> = notices.iter().map(|notice| notice["event"].as_str().unwrap()).collect();
    let expected =
        "before-create after-start on-failure after-stop after-start before-stop after-stop before-delete";
    assert_eq!(events.join(" "), expected);
    let failure = &notices[2];
    assert_eq!((&failure["name"], &failure["exit_code"]), (&json!("web"), &json!(3)), "{failure}");
    assert_eq!(failure["addresses"][0], "10.88.0.2");
    assert!(!folder.read("notices").contains("hidden-value"));
    let variables = folder.read("env");
    assert!(variables.contains("HOOK_EVENT=before-delete") && !variables.contains("CARGO"), "{variables}");
}

#[test]
fn a_hook_can_refuse_an_automatic_removal_and_is_asked_again_after_a_change() {
    let folder = Folder::new();
    let script = "! tee -a DIR/asked | grep precious";
    let (node, agent) = folder.node(&hook("guard", "'before-delete'", script, ""));
    run(&node, 1, "precious", 1000);
    run(&node, 2, "other", 1000);
    assert_eq!(folder.read("asked"), "");
    end(&agent, 1);
    node.until("the hook is asked", || folder.read("asked").contains("precious"));
    end(&agent, 2);
    assert_goes(&node, "other");
    assert_eq!(node.ask("PATCH", &format!("{VMS}/precious"), &[], br#"{"name":"plain"}"#).status, 200);
    assert_goes(&node, "plain");
    assert_eq!(folder.read("asked").lines().count(), 3);
}

#[test]
fn a_hook_can_refuse_the_removal_of_an_expired_vm() {
    let folder = Folder::new();
    let (node, _agent) =
        folder.node(&hook("guard", "'before-delete'", "! tee -a DIR/asked | grep precious", ""));
    crate::expiry::run(&node, 1, "precious", 1000, "remove");
    crate::expiry::run(&node, 2, "other", 3000, "remove");
    assert_goes(&node, "other");
    assert_eq!(node.get(&format!("{VMS}/precious")).json()["desired"], "running");
    assert_eq!(folder.read("asked").lines().count(), 2);
}

#[test]
fn hooks_run_in_their_order_up_to_the_first_veto() {
    let folder = Folder::new();
    let before = "'before-create', 'before-stop', 'before-delete'";
    let veto = "echo guard >>DIR/order; ! test -e DIR/frozen || { echo not on Fridays; yes | head -c 1000000; exit 1; }";
    let settings = [
        hook("last", before, "echo last >>DIR/order", "order = 2"),
        hook("guard", before, veto, "order = 1"),
        hook("other", before, "exit 1", "projects = ['shop']"),
    ];
    let (node, _agent) = folder.node(&settings.concat());
    node.create(1, "web");
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    folder.write("frozen", "");
    for answer in [
        node.post(VMS, &create(2, "other")),
        node.post(VMS, &create(1, "same-id")),
        node.post(&format!("{VMS}/web:fork"), &json!({"id": id(3)})),
        node.post("/v1/projects/default/jobs", &create(4, "job")),
        node.post(&format!("{VMS}/web:stop"), &json!({})),
        node.post(&format!("{VMS}/web:restart"), &json!({})),
        node.ask("PATCH", &format!("{VMS}/web?restart=true"), &[], br#"{"spec":{"vcpus":2}}"#),
        node.delete(&format!("{VMS}/web?force=true")),
    ] {
        assert_refused(&answer, 403, "the hook guard refuses this: not on Fridays");
        assert!(answer.body.len() < 2000);
    }
    assert_eq!(folder.read("order"), format!("guard\nlast\n{}", "guard\n".repeat(8)));
    let vms = node.get(VMS).json()["items"].clone();
    assert_eq!((vms.as_array().unwrap().len(), &vms[0]["generation"]), (1, &json!(1)));
    assert_refused(
        &node.post("/v1/projects/shop/vms", &create(5, "a")),
        403,
        "other refuses this: exit code 1",
    );
}

#[test]
fn a_reload_changes_the_timeout_of_a_hook_unless_the_hooks_change_otherwise() {
    let folder = Folder::new();
    let slow = |more: &str| hook("slow", "'before-create'", "exec sleep 20", more);
    let (node, _agent) = folder.node(&slow("timeout-ms = 50"));
    let reload = |more: &str| {
        folder.write("node.toml", &slow(more));
        node.ask("POST", "/v1/config:reload", &[], b"").json()
    };
    let assert_timeout = |ms: u32| {
        let text = node.post(VMS, &create(1, "web")).text();
        assert!(text.contains(&format!("within {ms} ms")), "{text}");
    };
    assert_timeout(50);
    assert_eq!(reload("timeout-ms = 60")["applied"], json!(["hooks.timeout-ms"]));
    assert_timeout(60);
    // The default order is 0, so the second edit changes only the text.
    for order in [1, 0] {
        let refused = reload(&format!("timeout-ms = 70\norder = {order}"))["refused"].clone();
        assert_eq!(
            [&refused[0]["setting"], &refused[1]["setting"]],
            [&json!("hooks"), &json!("hooks.timeout-ms")]
        );
        assert_timeout(60);
    }
    assert_eq!(reload("timeout-ms = 70")["applied"], json!(["hooks.timeout-ms"]));
    assert_timeout(70);
}

/// A hook that refuses the label `tier=free` for VMs with two vCPUs.
fn free_vms_are_small() -> String {
    let script = "tee -a DIR/notices | grep -E \"vcpus.:2,.*tier.:.free\" >/dev/null || exit 0; echo too large; exit 1";
    hook("small", "'before-create'", script, "")
}

fn update(node: &Node, query: &str, spec: &Value) -> Answer {
    node.ask("PATCH", &format!("{VMS}/web{query}"), &[], json!({ "spec": spec }).to_string().as_bytes())
}

#[test]
fn an_update_cannot_give_a_vm_what_a_hook_refuses_for_a_new_one() {
    let folder = Folder::new();
    let (node, _agent) = folder.node(&free_vms_are_small());
    let mut request = create(1, "web");
    request["spec"]["vcpus"] = json!(2);
    assert_eq!(node.post(VMS, &request).status, 201);
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);

    let free = json!({"labels": {"tier": "free"}});
    assert_eq!(update(&node, "?dry_run=true", &free).status, 200);
    assert_eq!(update(&node, "", &json!({"env": {"A": "b"}})).status, 200);
    assert_eq!(folder.read("notices").lines().count(), 1, "the hook would see no difference");
    assert_refused(&update(&node, "", &free), 403, "too large");
    // The label would apply at once, and the size only at the next start.
    let small_and_free = json!({"vcpus": 1, "labels": {"tier": "free"}});
    assert_refused(&update(&node, "", &small_and_free), 403, "too large");
    assert_eq!(update(&node, "?restart=true", &small_and_free).status, 200);
    assert_refused(&update(&node, "", &json!({"vcpus": 2})), 403, "too large");
    assert_eq!(node.get(&format!("{VMS}/web")).json()["spec"]["vcpus"], 1);
}

#[test]
fn a_guest_with_a_long_grace_time_counts_as_running_for_the_hooks_of_an_update() {
    let folder = Folder::new();
    let (node, agent) = folder.node(&free_vms_are_small());
    for (number, name) in [(1, "web"), (2, "db")] {
        let mut request = create(number, name);
        request["spec"]["vcpus"] = json!(2);
        assert_eq!(node.post(VMS, &request).status, 201);
        assert_eq!(node.get(&format!("{VMS}/{name}?wait=ready")).status, 200);
    }
    // From now on the guests do not shut down.
    agent.set_manner(Manner::Manual);
    let (slowly, free) = ("?restart=true&grace_ms=86400000", json!({"labels": {"tier": "free"}}));
    let small_and_free = json!({"vcpus": 1, "labels": {"tier": "free"}});
    assert_refused(&update(&node, slowly, &small_and_free), 403, "too large");

    assert_eq!(update(&node, slowly, &json!({"vcpus": 1})).status, 200);
    assert_refused(&update(&node, "", &free), 403, "too large");
    assert_eq!(update(&node, "", &json!({"labels": {"tier": "paid"}})).status, 200);
    assert_refused(&update(&node, "?restart=true", &free), 403, "too large");

    // An update does not restart a VM that stops.
    assert_eq!(node.post(&format!("{VMS}/db:stop"), &json!({"grace_ms": 86_400_000})).status, 200);
    let patch = json!({ "spec": small_and_free }).to_string();
    let refused = node.ask("PATCH", &format!("{VMS}/db?restart=true"), &[], patch.as_bytes());
    assert_refused(&refused, 403, "too large");

    agent.set_manner(Manner::Prompt);
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    assert_eq!(update(&node, "", &free).status, 200);
}

#[test]
fn a_vm_that_waits_for_its_restart_counts_as_running_for_the_hooks_of_an_update() {
    let folder = Folder::new();
    let (node, agent) = folder.node(&free_vms_are_small());
    let mut request = create(1, "web");
    request["spec"]["vcpus"] = json!(2);
    request["spec"]["restart"] = json!({"when": "always", "backoff_ms": 300_000});
    assert_eq!(node.post(VMS, &request).status, 201);
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    agent.happen(id(1).parse().unwrap(), |vm| {
        (vm.phase, vm.workload) = (Phase::Stopped, Some(WorkloadExit::Code(3)));
    });
    assert_eq!(node.get(&format!("{VMS}/web?wait=stopped")).status, 200);

    // It could start with two vCPUs before the update is applied.
    let small_and_free = json!({"vcpus": 1, "labels": {"tier": "free"}});
    assert_refused(&update(&node, "", &small_and_free), 403, "too large");
    assert_eq!(update(&node, "?restart=true", &small_and_free).status, 200);
}

#[test]
fn a_snapshot_cannot_bring_back_what_a_hook_refuses() {
    let folder = Folder::new();
    let (node, agent) = folder.node(&free_vms_are_small());
    let mut request = create(1, "web");
    request["spec"]["vcpus"] = json!(2);
    request["spec"]["labels"] = json!({"blixard.application": "shop"});
    assert_eq!(node.post(VMS, &request).status, 201);
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    agent.set_manner(Manner::Manual);
    let fork = json!({"id": id(2), "name": "earlier", "suspended": true});
    assert_eq!(node.post(&format!("{VMS}/web:fork"), &fork).status, 201);
    let notice: Value = serde_json::from_str(folder.read("notices").lines().last().unwrap()).unwrap();
    assert_eq!(notice["labels"], json!({}), "a fork does not get the labels of an application");
    agent.wait_for_plan(|plan| plan.vms.len() == 2).unwrap();
    assert_eq!(node.post(&format!("{VMS}/web:stop"), &json!({})).status, 200);
    agent.happen(id(1).parse().unwrap(), |vm| (vm.phase, vm.guest_ready) = (Phase::Stopped, false));
    agent.happen(id(2).parse().unwrap(), |vm| vm.phase = Phase::Suspended);
    for path in ["web?wait=stopped", "earlier?wait=suspended"] {
        assert_eq!(node.get(&format!("{VMS}/{path}")).status, 200, "{path}");
    }

    let restore = || node.post(&format!("{VMS}/web:restore"), &json!({"snapshot": "earlier"}));
    assert_eq!(update(&node, "", &json!({"vcpus": 1, "labels": {"tier": "free"}})).status, 200);
    assert_refused(&restore(), 403, "too large");
    assert_eq!(update(&node, "", &json!({"labels": {"tier": "paid"}})).status, 200);
    let restored = restore();
    assert_eq!(restored.status, 200, "{}", restored.text());
}

#[test]
fn a_hook_that_hangs_is_killed_with_its_children_and_refuses_unless_it_is_optional() {
    let folder = Folder::new();
    let hang = "sleep 1000 & echo $! >DIR/child; wait";
    let settings = [
        hook("optional", "'before-create'", "exec sleep 1000", "timeout-ms = 50\non-error = 'allow'"),
        hook("needed", "'before-delete'", hang, "timeout-ms = 2000"),
    ];
    let (node, _agent) = folder.node(&settings.concat());
    node.create(1, "web");
    assert_refused(&node.delete(&format!("{VMS}/web?force=true")), 503, "within 2000 ms");
    let child: u32 = folder.read("child").trim().parse().unwrap();
    node.until("its child has ended", || {
        std::fs::read(format!("/proc/{child}/cmdline")).unwrap_or_default().is_empty()
    });
}

/// Serves HTTPS on loopback and gives these replies in turn. Returns port, certificate and the requests.
fn server(replies: &'static [&'static str]) -> (u16, String, Arc<Mutex<Vec<String>>>) {
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(blixard_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certified.cert.der().clone()], key)
        .unwrap();
    let (config, listener) = (Arc::new(config), TcpListener::bind("127.0.0.1:0").unwrap());
    let (port, requests) = (listener.local_addr().unwrap().port(), Arc::<Mutex<Vec<String>>>::default());
    let seen = Arc::clone(&requests);
    std::thread::spawn(move || {
        for (reply, tcp) in replies.iter().zip(listener.incoming()) {
            let tls = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
            let mut stream = BufReader::new(rustls::StreamOwned::new(tls, tcp.unwrap()));
            let mut request = String::new();
            while !request.ends_with("}\n") {
                assert_ne!(stream.read_line(&mut request).unwrap(), 0);
            }
            seen.lock().unwrap().push(request);
            write!(stream.get_mut(), "HTTP/1.1 {reply}\r\nContent-Length: 8\r\n\r\nno owner").unwrap();
            stream.get_mut().flush().unwrap();
            stream.read_to_end(&mut Vec::new()).ok();
        }
    });
    (port, certified.cert.pem(), requests)
}

#[test]
fn an_endpoint_is_tried_again_with_the_same_id_and_can_refuse() {
    let (port, certificate, requests) = server(&["503 Busy", "200 OK", "403 Forbidden"]);
    let folder = Folder::new();
    folder.write("ca.pem", &certificate);
    folder.write("token", "a-token\n");
    let (node, _agent) = folder.node(&format!(
        "[[hooks]]\nname = 'inventory'\non = ['before-create']\nurl = 'https://127.0.0.1:{port}/hidden-path'\n\
         ca-file = 'DIR/ca.pem'\ntoken-file = 'DIR/token'\ntimeout-ms = 20000"
    ));
    node.create(1, "web");
    assert_refused(&node.post(VMS, &create(2, "other")), 403, "no owner");
    let requests = requests.lock().unwrap().clone();
    assert!(requests[0] == requests[1] && requests[1] != requests[2], "{requests:#?}");
    for part in
        ["POST /hidden-path ", "authorization: Bearer a-token\r\n", "idempotency-key: ", "\"name\":\"web\""]
    {
        assert!(requests[0].contains(part), "{part}: {}", requests[0]);
    }
    // Without its token the hook cannot be asked.
    std::fs::remove_file(folder.0.path().join("token")).unwrap();
    assert_refused(&node.post(VMS, &create(3, "third")), 503, "token-file");
    assert!(node.logged("hidden-path").is_empty());
}

#[test]
fn an_endpoint_gets_the_trace_of_the_request_that_it_is_asked_about() {
    let (port, certificate, requests) = server(&["200 OK", "200 OK"]);
    let folder = Folder::new();
    folder.write("ca.pem", &certificate);
    let (node, _agent) = folder.node(&format!(
        "[[hooks]]\nname = 'inventory'\non = ['before-create']\nurl = 'https://127.0.0.1:{port}/'\n\
         ca-file = 'DIR/ca.pem'\ntimeout-ms = 20000"
    ));
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let answer = node.ask("POST", VMS, &[("traceparent", parent)], create(1, "web").to_string().as_bytes());
    assert_eq!(answer.status, 201, "{}", answer.text());
    node.create(2, "other");
    let requests = requests.lock().unwrap().clone();
    assert!(requests[0].contains(&format!("traceparent: {parent}\r\n")), "{}", requests[0]);
    assert!(!requests[1].contains("traceparent"), "{}", requests[1]);
}

#[test]
fn all_problems_of_hooks_are_listed_at_the_start() {
    let folder = Folder::new();
    let settings = [
        hook("a", "'before-create'", "true", "timeout-ms = 40000"),
        hook("a", "", "true", "url = 'http://127.0.0.1/'"),
        "[[hooks]]\nname = 'b'\non = ['after-stop']\nurl = 'ftp://127.0.0.1/hidden-path'\n".into(),
        "[[hooks]]\nname = 'c'\non = ['after-stop']\ncommand = ['notify']\n".into(),
        "[[hooks]]\nname = 'd'\non = ['after-stop']\nurl = 'http://127.0.0.1:99999/'\n".into(),
        format!(
            "[[hooks]]\nname = 'e'\non = ['after-stop']\ncommand = ['{}']\n",
            folder.write("plain", "true")
        ),
    ];
    let file = folder.write("node.toml", &settings.concat());
    let mut check = Command::new(env!("CARGO_BIN_EXE_blixard-node"));
    let output = check.args(["--check-config", "--config", &file]).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    for part in [
        "40000 ms together",
        "hooks[1].name",
        "hooks[1].on",
        "either command",
        "hooks[2].url",
        "hooks[3].command",
        "hooks[4].url",
        "cannot be executed",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!output.status.success() && !text.contains("hidden-path"), "{text}");
}

#[test]
fn a_hook_for_vms_is_neither_passed_nor_asked_by_services_and_pool_addresses() {
    let folder = Folder::new();
    let of_vms = hook("ports", "'before-create'", "cat >>DIR/vms", "");
    let of_shop =
        hook("outside", "'before-publish'", "! tee -a DIR/asked | grep 18081", "projects = ['shop']");
    let (node, _agent) = folder.node(&(of_vms + &of_shop));
    let pool = br#"{"ranges": ["203.0.113.8/31"]}"#;
    assert_eq!(node.ask("PUT", "/v1/address-pools/lan", &[], pool).status, 200);
    let ports = |port: u16| json!([{"host": port, "vm": 80}]);
    for (number, project, agreed) in [(1, "default", 403), (2, "shop", 200)] {
        let at = |rest: &str| format!("/v1/projects/{project}/{rest}");
        let patch = |body: Value| node.ask("PATCH", &at("services/s"), &[], body.to_string().as_bytes());
        assert_eq!(node.post(&at("vms"), &create(number, "web")).status, 201);
        let mut service = json!({"name": "s", "spec": {"selector": {"app": "web"}, "ports": ports(18081)}});
        let refusal = if agreed == 200 { "the hook outside refuses" } else { "before-publish" };
        assert_refused(&node.post(&at("services"), &service), 403, refusal);
        service["spec"]["ports"] = json!([]);
        assert_eq!(node.post(&at("services"), &service).status, 201);
        assert_eq!(patch(json!({"ports": ports(18080)})).status, agreed);
        assert_eq!(patch(json!({"ports": [], "drain_ms": 1})).status, 200);
        for target in [json!({"vm": "web"}), json!({"service": "s"})] {
            assert_eq!(node.post(&at("addresses"), &target).status, agreed);
        }
        assert_eq!(patch(json!({"selector": {"app": "db"}})).status, 200);
    }
    assert_eq!(folder.read("vms").lines().count(), 2);
    let seen = |line: &str| {
        let it: Value = serde_json::from_str(line).unwrap();
        json!([it["kind"], it["name"], it["selector"]["app"], it["ports"][0]["host"], it["all_ports"]])
    };
    let expected = json!([
        ["service", "s", "web", 18081, false],
        ["service", "s", "web", 18080, false],
        ["vm", "web", null, null, true],
        ["service", "s", "web", null, true],
        ["service", "s", "db", null, true],
    ]);
    assert_eq!(folder.read("asked").lines().map(seen).collect::<Value>(), expected);
}

#[test]
fn a_service_that_changes_while_a_hook_runs_is_checked_again() {
    let folder = Folder::new();
    let script = "tee -a DIR/asked | grep secret && exit 1; until test -e DIR/go; do sleep 0.05; done";
    let (node, _agent) = folder.node(&hook("outside", "'before-publish'", script, "timeout-ms = 30000"));
    let path = "/v1/projects/default/services";
    assert_eq!(node.post(path, &json!({"name": "s", "spec": {"selector": {"app": "web"}}})).status, 201);
    let (path, ports) = (format!("{path}/s"), br#"{"ports": [{"host": 18080, "vm": 80}]}"#);
    let mut waiting = node.open("PATCH", &path, &[("Connection", "close")], ports.len());
    waiting.write_all(ports).unwrap();
    node.until("the hook is asked", || !folder.read("asked").is_empty());
    assert_eq!(node.ask("PATCH", &path, &[], br#"{"selector": {"app": "secret"}}"#).status, 200);
    folder.write("go", "");
    assert_refused(&Answer::read(waiting), 403, "the hook outside refuses");
}

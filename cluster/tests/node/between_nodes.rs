//! The node of a VM and the leader check the rights of a caller again, because the first node may be behind.

use std::fs::{File, Permissions};
use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::KeptDisk;
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempDir};

use crate::audit::entries;
use crate::auto_remove::{assert_goes, run};
use crate::common::port::{Port, Secure, token};
use crate::common::registry::Registry;
use crate::common::three::{free_address, join_token, leader_of, without_agents_with};
use crate::common::{Answer, Node, VMS, create, id, image, read_chunk, read_head};
use crate::rights::{put, with_vms};
use crate::volumes::kept_disk;

const LOGS: &str = "/v1/projects/a/vms/db:logs";
const CONSOLE: &str = "/v1/projects/a/vms/db:console";
const QUOTA: &str = "/v1/projects/a/quota";

/// Carries the connections to a node, and can delay them.
#[derive(Default)]
struct Relay {
    accepted: AtomicUsize,
    /// Connections with a lower number are delayed.
    held: AtomicUsize,
}

impl Relay {
    fn start(listener: TcpListener, to: SocketAddr) -> Arc<Self> {
        let relay = Arc::new(Self::default());
        let shared = Arc::clone(&relay);
        thread::spawn(move || {
            for near in listener.incoming().map_while(Result::ok) {
                let Ok(far) = TcpStream::connect(to) else { continue };
                let number = shared.accepted.fetch_add(1, Ordering::SeqCst);
                for (from, to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                    let relay = Arc::clone(&shared);
                    thread::spawn(move || relay.copy(number, from, to));
                }
            }
        });
        relay
    }

    fn copy(&self, number: usize, mut from: TcpStream, mut to: TcpStream) {
        let mut bytes = [0; 8192];
        to.set_nodelay(true).ok();
        while let Ok(length @ 1..) = from.read(&mut bytes) {
            while number < self.held.load(Ordering::SeqCst) {
                thread::sleep(Duration::from_millis(5));
            }
            if to.write_all(&bytes[..length]).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Write).ok();
    }

    fn hold(&self, below: usize) {
        self.held.store(below, Ordering::SeqCst);
    }
}

fn forbidding(action: &str) -> String {
    format!("forbid (principal, action == Action::\"{action}\", resource);")
}

/// The node `one` leads and has the VMs. The node `two` gets the log through the relay.
struct Pair {
    /// It is dropped first, because it needs its socket in the folder of `one` to end.
    _agent: SimAgent,
    one: Node,
    two: Node,
    /// The port of `two`, without the relay.
    port: Port,
    relay: Arc<Relay>,
    /// A token with all rights that both nodes know.
    ci: String,
}

impl Pair {
    fn start() -> Self {
        Self::with(&[])
    }

    /// Gives `two` these additional arguments.
    fn with(more: &[&str]) -> Self {
        let (one, agent, _) = with_vms();
        let path = one.folder.path().join("console.log");
        std::fs::write(&path, "one\n").unwrap();
        agent.plan().vms.iter().for_each(|vm| agent.set_log(vm.vm, File::open(&path).unwrap()));
        let ci = token(&one, "ci", &json!({}));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, bind) = (listener.local_addr().unwrap().to_string(), free_address());
        let relay = Relay::start(listener, bind);
        let (listen, join) = (bind.to_string(), join_token(&one));
        let arguments = [&["--address", &address, "--bind", &listen, "--join", &join], more].concat();
        let two = Node::named("two", &[], &arguments);
        two.until("it has caught up", || two.get("/v1/tokens/ci").status == 200);
        two.until("it knows the leader", || two.get("/v1/cluster?linearizable=true").status == 200);
        let mut port = Port::of(&two);
        port.address = bind;
        Self { one, two, port, relay, ci, _agent: agent }
    }

    fn forbid(&self, name: &str, action: &str) {
        let stored = put(&self.one, &format!("/v1/policies/{name}"), &forbidding(action));
        assert!(stored.status < 300, "{}", stored.text());
    }

    fn set_quota(&self, vms: u32) -> Answer {
        self.change("PUT", QUOTA, &json!({ "vms": vms }).to_string())
    }

    /// Makes a change through `two`, which catches up only after the leader has got the proposal.
    fn change(&self, method: &str, path: &str, body: &str) -> Answer {
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(Duration::from_millis(500));
                self.relay.hold(0);
            });
            self.port.ask(&self.ci, method, path, body)
        })
    }
}

#[test]
fn the_node_of_a_vm_refuses_a_revoked_token_and_ends_its_streams_while_the_first_node_is_behind() {
    let pair = Pair::start();
    let Pair { one, port, ci, .. } = &pair;
    let (status, console) = port.stream(ci, "POST", CONSOLE);
    assert_eq!(status, 101);
    let (status, mut logs) = port.stream(ci, "GET", &format!("{LOGS}?follow=true"));
    assert_eq!((status, read_chunk(&mut logs).unwrap()), (200, b"one\n".to_vec()));

    pair.relay.hold(usize::MAX);
    assert_eq!(one.delete("/v1/tokens/ci").status, 200);
    assert_eq!(port.stream(ci, "POST", CONSOLE).0, 401);
    for path in [LOGS, "/v1/stats", "/v1/nodes/one/doctor", "/v1/volumes"] {
        assert_eq!(port.ask(ci, "GET", path, "").status, 401, "{path}");
    }
    let quota = one.get(QUOTA).text();
    assert_eq!(port.ask(ci, "PUT", QUOTA, r#"{"vms": 77}"#).status, 401);
    assert_eq!(one.get(QUOTA).text(), quota);
    let begin = Instant::now();
    for mut stream in [console, logs] {
        stream.read_to_end(&mut Vec::new()).ok();
    }
    assert!(begin.elapsed() < Duration::from_secs(10), "{:?}", begin.elapsed());
    assert_eq!(port.ask(ci, "GET", "/v1/version", "").status, 200, "the first node still accepts the token");
    assert_eq!(pair.two.get(LOGS).text(), "one\n", "a request that names no caller is served");
}

#[test]
fn the_node_of_a_vm_applies_a_policy_that_the_first_node_lacks_and_the_refusal_is_recorded_once() {
    let pair = Pair::start();
    let Pair { one, port, ci, .. } = &pair;
    pair.relay.hold(usize::MAX);
    pair.forbid("quiet", "vm:logs");
    let refused = port.ask(ci, "GET", LOGS, "");
    assert_eq!(refused.status, 403, "{}", refused.text());
    assert_eq!(port.stream(ci, "POST", CONSOLE).0, 101);

    pair.relay.hold(0);
    let denied = || {
        let lines = entries(one, "/v1/audit").into_iter().map(|entry| format!("{entry:?}"));
        lines.filter(|line| line.contains("vm:logs")).collect::<Vec<_>>()
    };
    one.until("the refusal is recorded", || !denied().is_empty());
    let lines = denied();
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert!(lines[0].contains("policy quiet") && lines[0].contains("count: None"), "{lines:?}");
    assert_eq!(refused.json()["message"], Port::of(one).ask(ci, "GET", LOGS, "").json()["message"]);
}

#[test]
fn a_change_through_a_node_that_is_behind_is_decided_with_the_policies_of_the_leader() {
    let pair = Pair::start();
    pair.relay.hold(usize::MAX);
    pair.forbid("quiet", "vm:logs");
    let changed = pair.set_quota(66);
    assert_eq!(changed.status, 200, "{}", changed.text());

    let quota = pair.one.get(QUOTA).text();
    pair.relay.hold(usize::MAX);
    pair.forbid("fixed", "quota:set");
    let refused = pair.set_quota(77);
    assert_eq!(refused.status, 403, "{}", refused.text());
    assert!(refused.text().contains("the policy fixed"), "{}", refused.text());
    assert_eq!(pair.one.get(QUOTA).text(), quota);
}

#[test]
fn the_right_to_an_automatic_removal_is_decided_with_the_policies_of_the_leader() {
    let pair = Pair::start();
    pair.relay.hold(usize::MAX);
    pair.forbid("keep", "vm:delete");
    let refused = pair.change("PATCH", "/v1/projects/a/vms/db", r#"{"spec":{"auto_remove":{}}}"#);
    assert!(refused.status == 403 && refused.text().contains("the policy keep"), "{}", refused.text());
}

#[test]
fn a_wait_at_a_node_that_is_behind_gets_the_end_of_a_vm_that_is_removed_already() {
    let pair = Pair::start();
    run(&pair.one, 7, "short", 1000);
    pair.two.until("it knows the VM", || pair.two.get(&format!("{VMS}/short")).status == 200);
    pair.relay.hold(usize::MAX);
    let waiting = pair.two.open("GET", &format!("{VMS}/short?wait=stopped"), &[], 0);
    assert_eq!(pair.one.post(&format!("{VMS}/short:stop"), &json!({})).status, 200);
    assert_goes(&pair.one, "short");
    pair.relay.hold(0);
    assert_eq!(Answer::read(waiting).json()["exit"]["kind"], "power_off");
}

#[test]
fn an_action_that_only_the_body_shows_is_decided_with_the_policies_of_the_leader() {
    let pair = Pair::start();
    let networks = "/v1/projects/a/networks";
    pair.relay.hold(usize::MAX);
    pair.forbid("small", "network:choose-addresses");
    let refused = pair.change("POST", networks, r#"{"name": "large", "subnet": "/16"}"#);
    assert_eq!(refused.status, 403, "{}", refused.text());
    assert!(refused.text().contains("the policy small"), "{}", refused.text());
    assert_eq!(pair.one.get(&format!("{networks}/large")).status, 404);
}

#[test]
fn a_node_that_is_behind_serves_a_new_token_that_the_first_node_knows() {
    let pair = Pair::start();
    // The log comes over a connection that exists, and the forwarded request over a new one.
    pair.relay.hold(pair.relay.accepted.load(Ordering::SeqCst));
    let new = token(&pair.one, "new", &json!({"role": "viewer"}));
    let stats = Port::of(&pair.one).ask(&new, "GET", "/v1/stats?node=two", "");
    assert_eq!(stats.status, 200, "{}", stats.text());
    assert!(stats.json()["unanswered"].as_array().is_none_or(Vec::is_empty), "{}", stats.text());
}

#[test]
fn a_header_of_a_user_that_names_a_caller_has_no_effect() {
    let pair = Pair::start();
    // The node of the VM would refuse this value with 400.
    let forged = ("blixard-caller", "e30=");
    assert_eq!(pair.two.ask("GET", LOGS, &[forged], b"").text(), "one\n");
    let said = format!("Bearer {}", pair.ci);
    let ask = || {
        let headers = [forged, ("Authorization", said.as_str()), ("Connection", "close")];
        let stream = TcpStream::connect(pair.port.address).unwrap();
        Answer::read(pair.port.open_over(stream, "GET", LOGS, &headers, "")).status
    };
    assert_eq!(ask(), 200);
    pair.relay.hold(usize::MAX);
    assert_eq!(pair.one.delete("/v1/tokens/ci").status, 200);
    assert_eq!(ask(), 401);
}

#[test]
fn a_kept_disk_of_the_first_node_stays_if_another_node_refuses_the_caller() {
    let pair = Pair::start();
    let Pair { one, two, port, ci, .. } = &pair;
    let agent = SimAgent::start(&two.agent_socket(), Manner::Prompt).unwrap();
    agent.keep(KeptDisk { name: "old".into(), ..kept_disk(100, 7) });
    two.until("its room is known", || two.get("/v1/nodes/two").json()["room"].is_object());
    two.until("the disk is listed", || two.get("/v1/volumes").json()["items"][0].is_object());
    let mut vm = create(3, "here");
    vm["spec"]["placement"] = json!({"constraints": [{"key": "node", "op": "equal", "value": "two"}]});
    assert_eq!(two.post(VMS, &vm).status, 201);
    assert_eq!(two.get(&format!("{VMS}/here?wait=ready")).status, 200);
    two.post(&format!("{VMS}/here:stop"), &json!({}));
    assert_eq!(two.get(&format!("{VMS}/here?wait=stopped")).json()["phase"], "stopped");

    pair.relay.hold(usize::MAX);
    assert_eq!(one.delete("/v1/tokens/ci").status, 200);
    let disk = format!("/v1/volumes/{}", id(100));
    let attach = format!("{disk}:attach");
    assert_eq!(port.ask(ci, "POST", &attach, r#"{"vm": "here"}"#).status, 401);
    assert_eq!(port.ask(ci, "DELETE", &disk, "").status, 401);
    assert!(agent.attached().is_empty());
    let attached = two.post(&attach, &json!({"vm": "here"}));
    assert_eq!(attached.status, 200, "the disk is still there: {}", attached.text());
}

#[test]
fn the_leader_refuses_an_upload_whose_caller_loses_the_right_before_it_ends() {
    let (one, _agent, port) = with_vms();
    let ci = token(&one, "ci", &json!({}));
    // Returns the status of the upload, and that of reading the image afterwards.
    let upload = |name: &str, meanwhile: &dyn Fn() -> Answer| {
        let (content, mut stream) = (image(), port.secure(TcpStream::connect(port.address).unwrap()));
        let head = format!(
            "POST /v1/images?name={name} HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {ci}\r\n\
             Expect: 100-continue\r\nContent-Length: {}\r\n\r\n",
            content.len()
        );
        stream.write_all(head.as_bytes()).unwrap();
        let mut stream = BufReader::new(stream);
        assert_eq!(read_head(&mut stream).0, 100, "the request is permitted");
        assert!(meanwhile().status < 300);
        stream.get_mut().write_all(&content).unwrap();
        (Answer::read(stream).status, one.get(&format!("/v1/images/{name}")).status)
    };
    let forbid = |action: &str| put(&one, "/v1/policies/own", &forbidding(action));
    assert_eq!(upload("first", &|| forbid("vm:logs")), (201, 200));
    assert_eq!(upload("second", &|| forbid("image:import")), (403, 404));
    assert!(one.delete("/v1/policies/own").status < 300);
    assert_eq!(upload("third", &|| one.delete("/v1/tokens/ci")), (401, 404));
}

/// Begins a pull, and returns the rest of its answer after the first line.
fn begin_pull(port: &Port, token: &str, reference: &str) -> BufReader<Secure> {
    let (said, body) = (format!("Bearer {token}"), json!({ "reference": reference }).to_string());
    let headers = [("Authorization", said.as_str()), ("Connection", "close")];
    let stream = TcpStream::connect(port.address).unwrap();
    let mut pull = BufReader::new(port.open_over(stream, "POST", "/v1/images:pull", &headers, &body));
    let (status, head) = read_head(&mut pull);
    assert_eq!(status, 200, "{head}");
    read_chunk(&mut pull).unwrap();
    pull
}

#[test]
fn a_pull_at_a_node_that_is_behind_records_no_image_if_its_token_is_revoked_after_the_first_line() {
    let (registry, settings) = (Registry::start(), NamedTempFile::new().unwrap());
    // A node pulls from a loopback address by itself. Tokens may use such a registry only as a mirror.
    let address = registry.address;
    let mirror = format!("mirrors = {{ \"{address}\" = [\"http://{address}\"] }}");
    std::fs::write(&settings, format!("[registries]\nplain-http = [\"{address}\"]\n{mirror}\n")).unwrap();
    let pair = Pair::with(&["--config", settings.path().to_str().unwrap()]);
    let images = pair.one.get("/v1/images").json()["items"].clone();
    registry.hold(true);
    let mut pull = begin_pull(&pair.port, &pair.ci, &format!("{address}/app"));
    pair.relay.hold(usize::MAX);
    assert_eq!(pair.one.delete("/v1/tokens/ci").status, 200);
    registry.hold(false);
    let last = std::iter::from_fn(|| read_chunk(&mut pull)).last().unwrap();
    let last: Value = serde_json::from_slice(&last).unwrap();
    assert_eq!(last["failed"]["status"], 401, "{last}");
    assert_eq!(pair.one.get("/v1/images").json()["items"], images);
}

#[test]
fn a_forwarded_pull_records_no_image_if_its_token_is_revoked_just_before_its_end() {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let nodes = without_agents_with(&["--config", registry.settings(folder.path()).to_str().unwrap()]);
    let leader = leader_of(&nodes);
    let (leader, follower) = (&nodes[leader], &nodes[(leader + 1) % 3]);
    let ci = token(follower, "ci", &json!({}));
    registry.hold(true);
    let mut pull = begin_pull(&Port::of(follower), &ci, "registry.test/app");
    // The download ends before the stream looks at its token again.
    assert_eq!(leader.delete("/v1/tokens/ci").status, 200);
    registry.hold(false);
    pull.read_to_end(&mut Vec::new()).ok();
    assert_eq!(leader.get("/v1/images/registry.test%2Fapp:latest?linearizable=true").status, 404);
}

#[test]
fn a_change_gets_503_if_the_first_node_cannot_get_the_newer_policies() {
    let settings = NamedTempFile::new().unwrap();
    std::fs::write(&settings, "[timeouts]\nanswer-ms = 2000\n").unwrap();
    let pair = Pair::with(&["--config", settings.path().to_str().unwrap()]);
    let quota = pair.one.get(QUOTA).text();
    pair.relay.hold(usize::MAX);
    pair.forbid("quiet", "vm:logs");
    let refused = pair.port.ask(&pair.ci, "PUT", QUOTA, r#"{"vms": 77}"#);
    assert_eq!(refused.status, 503, "{}", refused.text());
    assert!(refused.text().contains("lacks its newest policies"), "{}", refused.text());
    assert_eq!(pair.one.get(QUOTA).text(), quota);
}

#[test]
fn the_node_of_a_vm_applies_its_policies_to_a_limited_user_of_the_socket_of_the_first_node() {
    if !blixard_needs::root() || !blixard_needs::program("curl") {
        return;
    }
    let settings = NamedTempFile::new().unwrap();
    let entry = "[[socket-access]]\nuser = \"daemon\"\nrole = \"viewer\"\nprojects = [\"a\"]\n";
    std::fs::write(&settings, entry).unwrap();
    let pair = Pair::with(&["--socket-mode", "0666", "--config", settings.path().to_str().unwrap()]);
    std::fs::set_permissions(pair.two.folder.path(), Permissions::from_mode(0o755)).unwrap();
    let logs = || {
        let mut curl = Command::new("setpriv");
        curl.args(["--reuid", "daemon", "--regid", "65534", "--groups", "65534"]);
        curl.args(["curl", "-sS", "-w", "%{http_code}", "--unix-socket"]).arg(pair.two.socket());
        String::from_utf8(curl.arg(format!("http://node{LOGS}")).output().unwrap().stdout).unwrap()
    };
    assert_eq!(logs(), "one\n200", "the node of the VM has no entry for this user");
    pair.relay.hold(usize::MAX);
    pair.forbid("quiet", "vm:logs");
    let refused = logs();
    assert!(refused.ends_with("403"), "{refused}");
    assert_eq!(pair.two.get(LOGS).text(), "one\n", "policies do not apply to root");
}

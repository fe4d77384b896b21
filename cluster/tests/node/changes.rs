//! Idempotency keys and `If-Match` on all routes that change something.

use std::io::{BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use blixard_agent_api::{Epoch, KeptDisk, Phase};
use blixard_api::{ProjectName, VmId};
use blixard_tests::sim_agent::{Manner, Moves, SimAgent};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::three::{founder_with_agent, join_token, joined, without_agents};
use crate::common::{Answer, Node, VMS, create, id, kernel, read_head};
use crate::images::image_with_kernel;
use crate::moves::{second, until_movable};
use crate::named_volumes::disk;
use crate::openapi::declared;
use crate::rights::fits;

/// Requests that change nothing, and those of `repetitions.rs`, `pulls.rs`, `conditions.rs` and
/// `applications.rs`.
const NOT_HERE: &[&str] = &[
    "POST P/vms/web:exec",
    "POST P/vms/web:console",
    "POST P/vms/web:export",
    "POST P/volumes/data:export",
    "POST P/saved-disks/data@a:read",
    "POST P/vms:check",
    "POST P/applications/shop:rollout",
    "POST P/applications/shop:acknowledge",
    "POST /v1/policies:test",
    "POST P/policies:test",
    "POST /v1/images:pull",
    "POST P/images:pull",
    "POST /v1/cluster:recovery-key",
    "POST /v1/config:reload",
    "POST /v1/cluster:init",
    "POST /v1/cluster:join",
    "POST /v1/node:join",
    // It needs a dead host, as `tests/data` has.
    "POST /v1/nodes/two:remove-lost",
];

/// The URL of a server that accepts one message.
pub fn webhook() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.peek(&mut [0]).unwrap();
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        std::io::copy(&mut stream, &mut std::io::sink()).ok();
    });
    url
}

/// Whether a route needs the program for targets. These have a test of their own.
fn is_of_backups(route: &str) -> bool {
    ["/backup", "cluster:back-up", "cluster:restore"].iter().any(|part| route.contains(part))
}

/// Whether a route needs agents that take part in moves. These have a test of their own too.
fn is_of_moves(route: &str) -> bool {
    let verbs = ["pause", "unpause", "suspend", "resume"];
    route.contains("/moves")
        || route.ends_with(":migrate")
        || verbs.iter().any(|it| route.ends_with(&format!("vms/{{name}}:{it}")))
}

const KEPT: &str = "kept disk";
const LISTS: &[&str] = &[
    "P/backups",
    "P/backup-restores",
    "P/schedules",
    "P/addresses",
    "P/images",
    "P/vms",
    "P/volumes",
    "P/networks",
    "P/services",
    "P/jobs",
    "/v1/images",
    "/v1/join-tokens",
];

pub fn full(path: &str) -> String {
    path.strip_prefix("P/").map_or_else(|| path.to_owned(), |rest| format!("/v1/projects/default/{rest}"))
}

/// Sends changes with both headers, and remembers their routes.
struct Changes<'a> {
    node: &'a Node,
    done: Vec<String>,
}

impl Changes<'_> {
    /// The `ETag` of what is at this path. Join tokens and kept disks cannot be read one by one.
    fn tag(&self, resource: &str) -> String {
        if resource == "join token" || resource == KEPT {
            return "\"1\"".into();
        }
        let read = self.node.get(&full(resource));
        if read.status == 404 { "\"0\"".into() } else { read.header("etag").unwrap() }
    }

    /// `resource` is what `If-Match` is about.
    fn bytes(&mut self, request: &str, body: &[u8], resource: &str) -> Answer {
        let (method, path) = request.split_once(' ').unwrap();
        let ask = |headers: &[(&str, &str)]| self.node.ask(method, &full(path), headers, body);
        let (key, tag) = (format!("key-{}", self.done.len()), self.tag(resource));
        let headers = [("Idempotency-Key", key.as_str()), ("If-Match", tag.as_str())];

        let outdated = ask(&[headers[0], ("If-Match", "\"999999\"")]);
        assert_eq!(outdated.status, 412, "{request}: {}", outdated.text());
        assert_eq!(self.tag(resource), tag, "{request} was refused");

        let first = ask(&headers);
        assert!(first.status < 300, "{request}: {}", first.text());
        let others = [":fork", ":tag", ":kernel", "data:restore", ":rotate-secret-key", ":transfer-leader"];
        let mut others = others.iter().chain(&[":hold", ":migrate", ":back-up", "cluster:restore", ":test"]);
        let is_about_another = resource == KEPT || others.any(|end| path.ends_with(*end));
        // The rotation of the authority continues by itself.
        if LISTS.contains(&resource) {
            assert_ne!(self.tag(resource), tag, "{request}");
        } else if method != "DELETE" && !is_about_another && !path.ends_with("authority") {
            assert_eq!(first.header("etag"), Some(self.tag(resource)), "{request}");
        }

        let again = ask(&headers);
        if method == "POST" && path.ends_with("tokens") {
            assert!(again.status == 409 && again.text().contains("only once"), "{}", again.text());
        } else {
            let seen = |answer: &Answer| (answer.status, answer.revision(), answer.header("etag"));
            assert_eq!(seen(&again), seen(&first), "{request}: {}", again.text());
        }
        self.done.push(request.to_owned());
        first
    }

    fn all(&mut self, table: &[(&str, Value, &str)]) {
        for (request, body, resource) in table {
            let body = if body.is_null() { String::new() } else { body.to_string() };
            self.bytes(request, body.as_bytes(), resource);
        }
    }

    /// Checks that each route for which `is_wanted` holds has had a request.
    fn assert_complete(&self, is_wanted: impl Fn(&str) -> bool) {
        let requests = || self.done.iter().map(String::as_str).chain(NOT_HERE.iter().copied());
        let is_missing = |route: &String| {
            is_wanted(route) && !route.starts_with("GET") && !requests().any(|request| fits(route, request))
        };
        assert_eq!(declared().into_iter().filter(is_missing).collect::<Vec<_>>(), [""; 0]);
    }

    fn wait(&self, path: &str) {
        let reached = self.node.get(&full(path));
        assert_eq!(reached.status, 200, "{path}: {}", reached.text());
    }
}

#[test]
fn every_change_is_made_once_for_a_key_and_only_if_its_resource_has_the_expected_version() {
    let (node, agent) = founder_with_agent();
    let mut changes = Changes { node: &node, done: Vec::new() };
    let none = || Value::Null;
    let vm_id = |number| id(number).parse::<VmId>().unwrap();

    let debian = "/v1/images/debian";
    changes.bytes("POST /v1/kernels?name=other", &kernel(), "/v1/kernels/other");
    changes.bytes("POST /v1/images?name=debian", &image_with_kernel(), debian);
    changes.all(&[
        ("POST /v1/images/debian:kernel", none(), debian),
        ("DELETE /v1/kernels/debian", none(), "/v1/kernels/debian"),
        ("POST /v1/images/debian:tag", json!({"name": "linux"}), debian),
        ("DELETE /v1/images/debian", none(), debian),
    ]);

    changes.bytes("POST P/images?name=own", &image_with_kernel(), "P/images/own");
    changes.all(&[
        ("POST P/images/own:tag", json!({"name": "mine"}), "P/images/own"),
        ("DELETE P/images/own", none(), "P/images/own"),
        ("POST P/images:prune", json!({"all": true}), "P/images"),
        ("PUT P/quota/images", json!({"limit_mib": 9}), "P/quota"),
        ("PUT P/quota/images", json!({}), "P/quota"),
    ]);

    let hourly = "P/schedules/hourly";
    let spec = |cron: &str| json!({"kind": "snapshot", "subject": {"kind": "project"}, "cron": cron});
    changes.all(&[
        ("POST P/schedules", json!({"name": "hourly", "spec": spec("0 0 1 1 *")}), "P/schedules"),
        ("PUT P/schedules/hourly", spec("0 0 2 1 *"), hourly),
        ("POST P/schedules/hourly:pause", none(), hourly),
        ("POST P/schedules/hourly:resume", none(), hourly),
        ("POST P/schedules/hourly:run", none(), hourly),
        ("DELETE P/schedules/hourly", none(), hourly),
    ]);

    let web = "P/vms/web";
    changes.all(&[("POST P/vms", create(1, "web"), "P/vms")]);
    changes.wait("P/vms/web?wait=ready");
    changes.all(&[
        ("POST P/vms/web:fork", json!({"id": id(2), "name": "copy", "suspended": true}), web),
        ("PATCH P/vms/web", json!({"spec": {"labels": {"a": "b"}}}), web),
        ("PUT /v1/address-pools/lan", json!({"ranges": ["203.0.113.9"]}), "/v1/address-pools/lan"),
        ("POST P/addresses", json!({"vm": "web"}), "P/addresses"),
        ("DELETE P/addresses/203.0.113.9", none(), "P/addresses"),
        ("DELETE /v1/address-pools/lan", none(), "/v1/address-pools/lan"),
        ("POST P/vms/web:renew", json!({"ttl_ms": 3_600_000}), web),
        ("POST P/vms/web:restart", none(), web),
        ("POST P/vms/web:stop", none(), web),
        ("POST P/vms/web:start", none(), web),
        ("POST P/vms/web:stop", none(), web),
    ]);
    changes.wait("P/vms/web?wait=stopped");

    let (data, ceph, to_ceph) = ("P/volumes/data", "/v1/storages/ceph", json!({"storage": "ceph"}));
    let volume = json!({"id": id(3), "name": "data", "node": "one", "size_mib": 16, "import": true});
    changes.all(&[("POST P/volumes", volume, "P/volumes")]);
    agent.wait_for_plan(|plan| plan.volumes.len() == 1).unwrap();
    changes.bytes("POST P/volumes/data:import", &disk(), data);
    // The moves stay under way until they are cancelled.
    agent.set_copy_problem(Some("no copies"));
    changes.all(&[
        ("PUT /v1/storages/ceph", json!({"pool": "vms"}), ceph),
        ("POST P/volumes/data:move", to_ceph.clone(), data),
        ("POST P/volumes/data:cancel-move", none(), data),
        ("POST P/vms/web:move-disk", to_ceph.clone(), web),
        ("POST P/vms/web:cancel-move", none(), web),
        ("PUT P/defaults/storage", to_ceph.clone(), "P/defaults/storage"),
        ("PUT P/defaults/storage", json!({}), "P/defaults/storage"),
        ("PUT /v1/cluster/defaults/storage", json!({}), "/v1/cluster/defaults/storage"),
        ("DELETE /v1/storages/ceph?force=true", none(), ceph),
    ]);
    agent.set_copy_problem(None);
    changes.all(&[
        ("POST P/volumes/data:restore", json!({"vm": "web"}), data),
        ("POST P/volumes/data:grow", json!({"size_mib": 32}), data),
        ("POST P/volumes/data:standby", json!({"standby_ms": 0}), data),
        ("DELETE P/volumes/data", none(), data),
    ]);
    assert_eq!(agent.restored().len(), 1);

    let of_web = json!({"kind": "snapshot", "subject": {"kind": "vm", "name": "web"}, "cron": "0 0 1 1 *"});
    assert_eq!(node.post(&full("P/schedules"), &json!({"name": "held", "spec": of_web})).status, 201);
    let run = node.ask("POST", &full("P/schedules/held:run"), &[], b"").json();
    let snapshot = format!("P/volumes/web@{}", run["last_run"]["snapshot"].as_str().unwrap());
    changes.wait(&format!("{snapshot}?wait=exists"));
    changes.bytes(&format!("POST {snapshot}:hold"), br#"{"vm": "web"}"#, &snapshot);

    for (number, epoch) in [(100, 1), (101, 1), (102, 0)] {
        agent.keep(KeptDisk {
            id: vm_id(number),
            vm: vm_id(number + 100),
            name: "old".into(),
            project: ProjectName::default(),
            epoch: Epoch(epoch),
            size_bytes: 1 << 30,
            since_ms: 5,
            went_back: false,
            image: None,
            vm_removed: false,
            diverged: false,
            shared: false,
        });
    }
    node.until("they are listed", || node.get("/v1/volumes").json()["items"][2].is_object());
    changes.bytes(&format!("POST /v1/volumes/{}:attach", id(100)), br#"{"vm": "web"}"#, KEPT);
    changes.bytes(&format!("DELETE /v1/volumes/{}", id(101)), b"", KEPT);
    changes.bytes(&format!("POST /v1/volumes/{}:adopt", id(102)), b"{}", KEPT);

    for (number, epoch) in [(103, 1), (104, 1), (105, 0)] {
        let (name, project) = ("own".into(), "default".into());
        agent.keep(KeptDisk {
            name,
            project,
            epoch: Epoch(epoch),
            ..crate::volumes::kept_disk(number, number + 100)
        });
    }
    node.until("they are listed", || node.get("/v1/volumes").text().contains(&id(105)));
    changes.bytes(&format!("POST P/kept-disks/{}:attach", id(103)), br#"{"vm": "web"}"#, KEPT);
    changes.bytes(&format!("DELETE P/kept-disks/{}", id(104)), b"", KEPT);
    changes.bytes(&format!("POST P/kept-disks/{}:adopt", id(105)), b"{}", KEPT);

    agent.set_manner(Manner::Manual);
    assert!(agent.happen(vm_id(2), |vm| vm.phase = Phase::Suspended));
    changes.wait("P/vms/copy?wait=suspended");
    changes.all(&[
        ("POST P/vms/web:restore", json!({"snapshot": "copy"}), web),
        ("DELETE P/vms/web?force=true", none(), web),
    ]);

    let (db, nightly, shop) = ("P/networks/db", "P/jobs/nightly", "P/applications/shop");
    let job = |schedule: &str| {
        let mut job = create(4, "nightly");
        job["settings"] = json!({ "schedule": schedule });
        job
    };
    let policy = json!({"text": "forbid (principal, action, resource);"});
    changes.all(&[
        ("POST P/networks", json!({"name": "db"}), "P/networks"),
        ("POST P/networks/db:allow", json!({"from": "default"}), db),
        ("PATCH P/networks/db", json!({"ipv6_names": true}), db),
        ("POST P/networks/db:deny", json!({"from": "default"}), db),
        ("POST P/networks/db:add-subnet", json!({}), db),
        ("DELETE P/networks/db", none(), db),
        ("POST P/services", json!({"name": "lb", "spec": {"selector": {"a": "b"}}}), "P/services"),
        ("PATCH P/services/lb", json!({"drain_ms": 1}), "P/services/lb"),
        ("DELETE P/services/lb", none(), "P/services/lb"),
        ("POST P/jobs", job("0 0 1 1 *"), "P/jobs"),
        ("PUT P/jobs/nightly", job("0 0 2 1 *"), nightly),
        ("POST P/jobs/nightly:pause", none(), nightly),
        ("POST P/jobs/nightly:resume", none(), nightly),
        ("POST P/jobs/nightly:run", none(), nightly),
        ("DELETE P/jobs/nightly", none(), nightly),
        ("PUT P/secrets/key", json!("hush"), "P/secrets/key"),
        ("POST /v1/cluster:rotate-secret-key", none(), "/v1/cluster"),
        ("DELETE P/secrets/key", none(), "P/secrets/key"),
        ("PUT P/quota", json!({"vms": 9}), "P/quota"),
        ("PUT P/quota", json!({}), "P/quota"),
        ("PUT P/defaults", json!({"vcpus": 2}), "P/defaults"),
        ("PUT P/defaults", json!({}), "P/defaults"),
        ("PUT P/outbound", json!({"rules": []}), "P/outbound"),
        ("PUT P/outbound", json!({}), "P/outbound"),
        ("PUT P/applications/shop", json!({"content": "a"}), shop),
        ("DELETE P/applications/shop", none(), shop),
        ("PUT P/policies/p", policy.clone(), "P/policies/p"),
        ("DELETE P/policies/p", none(), "P/policies/p"),
        ("PUT /v1/policies/p", policy, "/v1/policies/p"),
        ("DELETE /v1/policies/p", none(), "/v1/policies/p"),
        ("POST /v1/images:prune", json!({"all": true}), "/v1/images"),
        ("PUT /v1/notifiers/ops", json!({"url": webhook()}), "/v1/notifiers/ops"),
        ("POST /v1/notifiers/ops:test", none(), "/v1/notifiers/ops"),
        ("DELETE /v1/notifiers/ops", none(), "/v1/notifiers/ops"),
        ("POST /v1/tokens", json!({"name": "ci", "allow_unlimited": true}), "/v1/tokens/ci"),
        ("POST /v1/tokens/ci:resume", none(), "/v1/tokens/ci"),
        ("DELETE /v1/tokens/ci", none(), "/v1/tokens/ci"),
    ]);
    let made = changes.bytes("POST /v1/join-tokens", b"{}", "/v1/join-tokens").json();
    changes.bytes(&format!("DELETE /v1/join-tokens/{}", made["name"].as_str().unwrap()), b"", "join token");

    let _two = joined("two", &join_token(&node));
    let (two, cluster) = ("/v1/nodes/two", "/v1/cluster");
    changes.all(&[
        ("POST /v1/nodes/two:cordon", none(), two),
        ("POST /v1/nodes/two:drain", none(), two),
        ("POST /v1/nodes/two:uncordon", none(), two),
        ("POST /v1/nodes/two:reboot", json!({"for_ms": 1000}), two),
        ("PUT /v1/nodes/two/policy", json!({"cost": 7}), "/v1/nodes/two/policy"),
        ("POST /v1/nodes/two:down", none(), two),
        ("DELETE /v1/nodes/two?force=true", none(), two),
        ("POST /v1/cluster:transfer-leader", json!({"to": "one"}), cluster),
        ("POST /v1/cluster:limit-down", json!({"percent": 50, "within_ms": 1000}), cluster),
        ("POST /v1/cluster:update-mesh", json!({"encrypted": false}), "/v1/cluster/mesh"),
        ("PUT /v1/cluster/defaults", json!({"vcpus": 2}), "/v1/cluster/defaults"),
        ("POST /v1/cluster:finish-restore", json!({}), cluster),
        ("POST /v1/cluster:raise-level", json!({}), cluster),
        ("POST /v1/cluster:rotate-authority", none(), cluster),
    ]);

    changes.assert_complete(|route| !is_of_backups(route) && !is_of_moves(route));
}

#[test]
fn the_same_holds_for_moves_and_suspensions() {
    let (node, agent) = founder_with_agent();
    agent.offer_moves(Moves::Stuck);
    node.create(1, "web");
    let volume = json!({"id": id(2), "name": "data", "node": "one", "size_mib": 16});
    assert_eq!(node.post(&full("P/volumes"), &volume).status, 201);
    let (_two, _other) = second(&node, Moves::Stuck);
    until_movable(&node, "web");
    let mut changes = Changes { node: &node, done: Vec::new() };
    for (verb, phase) in
        [("pause", "paused"), ("unpause", "ready"), ("suspend", "suspended"), ("resume", "ready")]
    {
        changes.bytes(&format!("POST P/vms/web:{verb}"), b"", "P/vms/web");
        changes.wait(&format!("P/vms/web?wait={phase}"));
    }
    changes.wait("P/volumes/data?wait=exists");
    for (number, subject) in [(3, "P/vms/web"), (4, "P/volumes/data")] {
        let begun = format!("P/moves/{}", id(number));
        changes.all(&[
            (&format!("POST {subject}:migrate"), json!({"id": id(number)}), subject),
            (&format!("POST {begun}:cancel"), Value::Null, &begun),
        ]);
    }
    changes.assert_complete(is_of_moves);
}

/// Whether `blixard-backup` is built. It belongs to another crate.
pub fn has_backup_program() -> bool {
    let program = Path::new(env!("CARGO_BIN_EXE_blixard-node")).with_file_name("blixard-backup");
    blixard_needs::check(program.exists(), "the program blixard-backup (sh tests/build.sh)")
}

/// Creates the volume `data` with content.
pub fn import_data(node: &Node, agent: &SimAgent) {
    let volume = json!({"id": id(1), "name": "data", "node": "one", "size_mib": 16, "import": true});
    assert_eq!(node.post(&full("P/volumes"), &volume).status, 201);
    agent.wait_for_plan(|plan| plan.volumes.len() == 1).unwrap();
    assert_eq!(node.ask("POST", IMPORT, &[], &disk()).status, 200);
}

/// Waits until a backup or a restore is complete.
pub fn until_complete(node: &Node, path: &str) {
    node.until("it has ended", || node.get(&full(path)).json()["ended_at_ms"].is_u64());
    let ended = node.get(&full(path)).json();
    assert_eq!(ended["phase"], "complete", "{ended}");
}

#[test]
fn the_same_holds_for_backups_and_their_restores() {
    if !has_backup_program() {
        return;
    }
    let ((node, agent), folder, empty) = (founder_with_agent(), TempDir::new().unwrap(), Node::alone());
    import_data(&node, &agent);
    let mut changes = Changes { node: &node, done: Vec::new() };
    let (nas, place) = ("/v1/backup-targets/nas", json!({"folder": folder.path()}));
    changes.all(&[
        ("PUT /v1/backup-targets/nas", json!({"place": place}), nas),
        ("POST P/backups", json!({"id": id(2), "subject": {"kind": "volume", "name": "data"}}), "P/backups"),
    ]);
    let (backup, restore) = (format!("P/backups/{}", id(2)), format!("P/backup-restores/{}", id(3)));
    until_complete(&node, &backup);
    // Without an agent the restore lasts until it is cancelled.
    drop(agent);
    changes.all(&[
        (
            "POST P/backup-restores",
            json!({"id": id(3), "backup": id(2), "copy_as": "copy"}),
            "P/backup-restores",
        ),
        (&format!("POST {restore}:cancel"), Value::Null, &restore),
        (&format!("POST {backup}:verify"), Value::Null, &backup),
        ("POST /v1/cluster:back-up", Value::Null, "/v1/cluster"),
    ]);

    let key = node.post("/v1/cluster:recovery-key", &json!({})).json()["key"].clone();
    changes.node = &empty;
    changes.all(&[("POST /v1/cluster:restore", json!({"place": place, "recovery_key": key}), "/v1/cluster")]);
    empty.signal(nix::sys::signal::Signal::SIGTERM);
    changes.node = &node;
    changes.all(&[(&format!("DELETE {backup}"), Value::Null, &backup)]);
    node.until("it is deleted", || node.get(&full(&backup)).status == 404);
    changes.all(&[
        ("POST /v1/backup-targets/nas:sync", Value::Null, nas),
        ("DELETE /v1/backup-targets/nas", Value::Null, nas),
    ]);
    changes.assert_complete(is_of_backups);
}

#[test]
fn of_changes_that_expect_the_same_version_at_different_nodes_one_is_made() {
    let nodes = without_agents();
    let path = full("P/quota");
    let tag = nodes[0].ask("PUT", &path, &[], br#"{"vms": 9}"#).header("etag").unwrap();
    let set = |node: &Node| node.ask("PUT", &path, &[("If-Match", tag.as_str())], br#"{"vms": 8}"#).status;
    let mut statuses: Vec<u16> = std::thread::scope(|scope| {
        let threads: Vec<_> = nodes.iter().map(|node| scope.spawn(move || set(node))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 412, 412]);
}

#[test]
fn a_token_that_is_requested_at_several_nodes_with_one_key_is_created_and_shown_once() {
    let nodes = without_agents();
    let ask = |node: &Node| node.ask("POST", "/v1/join-tokens", &[("Idempotency-Key", "k")], b"");
    let mut answers: Vec<Answer> = std::thread::scope(|scope| {
        let threads: Vec<_> = nodes.iter().map(|node| scope.spawn(move || ask(node))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    answers.sort_by_key(|answer| answer.status);
    assert_eq!(answers.iter().map(|answer| answer.status).collect::<Vec<_>>(), [201, 409, 409]);
    let listed = nodes[0].get("/v1/join-tokens").json()["items"].clone();
    assert_eq!((&listed[0]["name"], &listed[1]), (&answers[0].json()["name"], &Value::Null));
}

const IMPORT: &str = "/v1/projects/default/volumes/data:import";

/// Begins the import of a new volume with the key `k`, and returns when the node waits for the disk.
fn begin_import(node: &Node, agent: &SimAgent) -> UnixStream {
    let volume = json!({"id": id(1), "name": "data", "node": "one", "size_mib": 16, "import": true});
    let created = node.post(&full("P/volumes"), &volume);
    assert!(created.status < 300, "{}", created.text());
    agent.wait_for_plan(|plan| plan.volumes.len() == 1).unwrap();
    let stream =
        node.open("POST", IMPORT, &[("Idempotency-Key", "k"), ("Expect", "100-continue")], disk().len());
    assert_eq!(read_head(&mut BufReader::new(&stream)).0, 100);
    stream
}

/// It has no disk, so it succeeds only with the kept response.
fn repeat_import(node: &Node) -> Answer {
    node.ask("POST", IMPORT, &[("Idempotency-Key", "k")], b"")
}

#[test]
fn no_node_begins_a_change_of_several_steps_again_while_its_first_attempt_is_under_way() {
    let (one, agent) = founder_with_agent();
    let two = joined("two", &join_token(&one));
    two.until("it reaches the first node", || {
        let stats = two.get("/v1/stats?node=one");
        stats.status == 200 && stats.json()["unanswered"][0].is_null()
    });
    let mut stream = begin_import(&one, &agent);
    for node in [&one, &two] {
        let early = repeat_import(node);
        assert!(early.status == 503 && early.text().contains("still under way"), "{}", early.text());
    }
    stream.write_all(&disk()).unwrap();
    let first = Answer::read(stream);
    assert_eq!(first.status, 200, "{}", first.text());
    for node in [&one, &two] {
        assert_eq!(repeat_import(node).text(), first.text());
    }
}

#[test]
fn a_change_of_several_steps_keeps_its_response_although_its_client_has_left() {
    let (node, agent) = founder_with_agent();
    let mut stream = begin_import(&node, &agent);
    stream.write_all(&disk()).unwrap();
    drop(stream);
    node.until("the first attempt has ended", || repeat_import(&node).status != 503);
    let again = repeat_import(&node);
    assert_eq!(again.status, 200, "{}", again.text());
}

#[test]
fn a_star_asks_for_any_version_and_zero_for_a_resource_that_does_not_exist() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    for (path, body) in [("P/secrets/key", "hush"), ("P/applications/shop", r#"{"content": "a"}"#)] {
        let put = |tag: &str| node.ask("PUT", &full(path), &[("If-Match", tag)], body.as_bytes()).status;
        assert_eq!(["*", "0", "0", "*", "W/\"1\""].map(put), [412, 200, 412, 200, 422], "{path}");
    }
    node.create(1, "web");
    assert_eq!(node.ask("POST", &format!("{VMS}/web:stop"), &[("If-Match", "*")], b"").status, 200);
}

#[test]
fn a_repeated_change_of_a_secret_does_not_get_the_version_of_a_later_value() {
    let (node, _agent) = Node::with_agent(Manner::Manual);
    let path = full("P/secrets/key");
    let set = || node.ask("PUT", &path, &[("Idempotency-Key", "k")], b"first");
    assert_eq!(set().header("etag").as_deref(), Some("\"1\""));
    assert_eq!(node.ask("PUT", &path, &[], b"second").status, 200);
    let again = set();
    assert_eq!((again.status, again.header("etag")), (200, None));
    assert_eq!(node.get(&path).header("etag").as_deref(), Some("\"2\""));
}

//! Roles and policies on all routes, lists and streams.

use std::io::Read;

use blixard_node::auth::sha256_hex;
use blixard_tests::sim_agent::SimAgent;
use serde_json::{Value, json};

use crate::common::port::{Port, token};
use crate::common::three::{founder_with_agent, joined};
use crate::common::{Answer, Node, create, id, read_chunk};
use crate::secrets::files_with;

const VMS: &str = "/v1/projects/a/vms";

/// A node with the ready VMs `db`, which has the label `env=prod`, and `web`, both in the project `a`.
pub fn with_vms() -> (Node, SimAgent, Port) {
    let (node, agent) = founder_with_agent();
    for (number, name, env) in [(1, "db", "prod"), (2, "web", "test")] {
        let mut vm = create(number, name);
        vm["spec"]["labels"] = json!({ "env": env });
        assert_eq!(node.post(VMS, &vm).status, 201);
        assert_eq!(node.get(&format!("{VMS}/{name}?wait=ready")).status, 200);
    }
    let port = Port::of(&node);
    (node, agent, port)
}

pub fn put(node: &Node, path: &str, text: &str) -> Answer {
    node.ask("PUT", path, &[], json!({ "text": text }).to_string().as_bytes())
}

/// Who is let through: `v`iewer, `u`ser, `o`perator and `a`dmin of the cluster, and in capitals the same
/// roles in the project `a`. A route with names that do not exist is let through if its answer is not 403.
const ANYONE: &str = "vuoaVUOA";
pub const TABLE: &[(&str, &[&str])] = &[
    (ANYONE, &["GET /v1/progress/any", "GET /health/live", "GET /health/ready", "GET /health/startup"]),
    (ANYONE, &["GET /v1/version", "GET /v1/health", "GET /v1/cluster/ca", "GET /v1/events", "GET /v1/stats"]),
    (ANYONE, &["GET /v1/caller", "GET /v1/projects", "GET /v1/anomalies", "GET P/applications"]),
    (ANYONE, &["GET /v1/stats/history?project=a&vm=web"]),
    ("vuoa", &["GET /v1/stats/history?node=one"]),
    (ANYONE, &["GET /v1/watch", "GET /v1/quotas", "GET /v1/images", "GET /v1/images/img"]),
    (ANYONE, &["GET /v1/kernels", "GET /v1/kernels/default", "GET /health", "GET /v1/openapi.json"]),
    (ANYONE, &["GET P/vms", "GET P/vms/web", "GET P/vms/none:logs", "GET P/quota", "GET P/applications/x"]),
    (ANYONE, &["GET P/volumes", "GET P/volumes/none", "GET P/networks", "GET P/networks/default"]),
    (ANYONE, &["GET P/jobs", "GET P/jobs/none", "GET P/jobs/none:logs"]),
    (ANYONE, &["GET P/images", "GET P/images/img", "GET P/images:save?name=none"]),
    ("uoaUOA", &["POST P/images", "POST P/images:pull", "POST P/images:prune?none"]),
    ("uoaUOA", &["POST P/images/none:tag", "DELETE P/images/none"]),
    ("vuoa", &["GET P/images:save?name=img"]),
    ("oa", &["PUT P/quota/images"]),
    (ANYONE, &["GET P/defaults", "GET P/outbound"]),
    ("vuoa", &["GET /v1/cluster/defaults"]),
    ("oa", &["PUT P/defaults", "PUT P/outbound", "PUT /v1/cluster/defaults"]),
    ("uoaUOA", &["POST P/vms:check"]),
    ("uoaUOA", &["POST P/vms", "PATCH P/vms/none", "DELETE P/vms/none", "POST P/vms/none:start"]),
    ("uoaUOA", &["POST P/vms/none:stop", "POST P/vms/none:restart", "POST P/vms/none:fork"]),
    ("uoaUOA", &["POST P/vms/none:restore", "POST P/vms/none:exec", "POST P/vms/none:console"]),
    ("uoaUOA", &["GET P/vms/none:exec", "GET P/vms/none:console", "POST P/vms/none:export"]),
    ("uoaUOA", &["POST P/volumes", "DELETE P/volumes/none", "POST P/volumes/none:grow"]),
    ("uoaUOA", &["POST P/volumes/none:export", "POST P/volumes/none:import", "POST P/volumes/none:restore"]),
    ("uoaUOA", &["POST P/volumes/none:hold", "POST P/volumes/none:standby"]),
    ("uoaUOA", &["POST P/networks", "DELETE P/networks/none", "POST P/networks/none:allow"]),
    ("uoaUOA", &["PATCH P/networks/none", "POST P/networks/none:add-subnet"]),
    ("uoaUOA", &["POST P/services", "PATCH P/services/none", "DELETE P/services/none"]),
    (ANYONE, &["GET P/services", "GET P/services/none"]),
    (ANYONE, &["GET /v1/address-pools", "GET /v1/address-pools/none", "GET P/addresses"]),
    ("uoaUOA", &["POST P/addresses", "DELETE P/addresses/none"]),
    ("oa", &["PUT /v1/address-pools/none", "DELETE /v1/address-pools/none"]),
    (ANYONE, &["GET /v1/storages", "GET /v1/storages/none", "GET P/defaults/storage"]),
    ("vuoa", &["GET /v1/cluster/defaults/storage"]),
    ("oa", &["PUT /v1/storages/none", "DELETE /v1/storages/none"]),
    ("oa", &["PUT P/defaults/storage", "PUT /v1/cluster/defaults/storage"]),
    ("uoaUOA", &["POST P/volumes/none:move", "POST P/volumes/none:cancel-move"]),
    ("uoaUOA", &["POST P/vms/none:move-disk", "POST P/vms/none:cancel-move"]),
    ("uoaUOA", &["POST P/vms/none:pause", "POST P/vms/none:unpause", "POST P/vms/none:renew"]),
    ("uoaUOA", &["POST P/vms/none:suspend", "POST P/vms/none:resume"]),
    ("uoaUOA", &["POST P/vms/none:migrate", "POST P/volumes/none:migrate", "POST P/moves/none:cancel"]),
    (ANYONE, &["GET P/moves", "GET P/moves/none"]),
    (ANYONE, &["GET P/kept-disks"]),
    ("uoaUOA", &["DELETE P/kept-disks/none", "POST P/kept-disks/none:attach"]),
    ("uoaUOA", &["POST P/kept-disks/none:adopt"]),
    ("uoaUOA", &["POST P/networks/none:deny", "POST P/jobs", "PUT P/jobs/none", "DELETE P/jobs/none"]),
    ("uoaUOA", &["POST P/jobs/none:run", "POST P/jobs/none:pause", "POST P/jobs/none:resume"]),
    (ANYONE, &["GET P/applications/none:rollout"]),
    ("uoaUOA", &["POST P/applications/none:rollout", "POST P/applications/none:acknowledge"]),
    ("uoaUOA", &["PUT P/applications/none", "DELETE P/applications/none"]),
    (ANYONE, &["GET /v1/backup-targets", "GET /v1/backup-targets/none"]),
    (ANYONE, &["GET P/backups", "GET P/backups/none"]),
    (ANYONE, &["GET P/backup-restores", "GET P/backup-restores/none"]),
    (ANYONE, &["GET P/schedules", "GET P/schedules/none"]),
    ("uoaUOA", &["POST P/backups", "POST P/backups/none:verify", "DELETE P/backups/none"]),
    ("uoaUOA", &["POST P/backup-restores", "POST P/backup-restores/none:cancel"]),
    ("uoaUOA", &["GET P/saved-disks/none", "POST P/saved-disks/none:read"]),
    ("uoaUOA", &["POST P/schedules", "PUT P/schedules/none", "DELETE P/schedules/none"]),
    ("uoaUOA", &["POST P/schedules/none:run", "POST P/schedules/none:pause", "POST P/schedules/none:resume"]),
    ("oa", &["PUT /v1/backup-targets/none", "DELETE /v1/backup-targets/none"]),
    ("oa", &["POST /v1/backup-targets/none:sync", "POST /v1/cluster:recovery-key"]),
    ("oa", &["GET /v1/cluster/backups", "POST /v1/cluster:back-up"]),
    ("oa", &["GET /v1/cluster/state-restore?none", "POST /v1/cluster:restore"]),
    (ANYONE, &["GET P/secrets", "GET P/secrets/none", "GET P/shares"]),
    ("uoaUOA", &["PUT P/secrets/none", "DELETE P/secrets/none"]),
    ("oaA", &["GET P/policies", "GET P/policies/roles", "PUT P/policies/none", "DELETE P/policies/none"]),
    ("oaA", &["POST P/policies:test", "GET P/audit"]),
    ("oa", &["GET /v1/notifiers", "GET /v1/notifiers/none", "PUT /v1/notifiers/none"]),
    ("oa", &["POST /v1/notifiers/none:test", "DELETE /v1/notifiers/none", "POST /v1/nodes/none:remove-lost"]),
    ("vuoa", &["GET /v1/nodes/one/losses", "GET /v1/nodes/none/removal"]),
    ("vuoa", &["GET /v1/nodes/one/drain-plan", "GET /v1/nodes/one/drain-status"]),
    ("vuoa", &["GET /v1/cluster/rebalance-plan"]),
    ("vuoa", &["GET /v1/cluster", "GET /v1/nodes", "GET /v1/nodes/one", "GET /v1/nodes/one/policy"]),
    ("vuoa", &["GET /v1/nodes/none/doctor", "GET /v1/doctor", "GET /v1/volumes", "GET /metrics"]),
    ("vuoa", &["GET /v1/images:save?name=img"]),
    ("oa", &["PUT P/quota", "POST P/vms/none:new-verb", "POST /v1/images", "POST /v1/images:pull"]),
    ("oa", &["POST /v1/images:prune?none", "POST /v1/images/none:tag", "POST /v1/images/none:kernel"]),
    ("oa", &["DELETE /v1/images/none", "POST /v1/kernels", "DELETE /v1/kernels/none"]),
    ("oa", &["DELETE /v1/volumes/none", "POST /v1/volumes/none:attach", "POST /v1/volumes/none:adopt"]),
    ("oa", &["POST /v1/nodes/none:cordon", "POST /v1/nodes/none:uncordon", "POST /v1/nodes/none:drain"]),
    ("oa", &["POST /v1/nodes/none:reboot", "POST /v1/nodes/none:down", "PUT /v1/nodes/none/policy"]),
    ("oa", &["DELETE /v1/nodes/none", "POST /v1/cluster:transfer-leader", "POST /v1/cluster:raise-level"]),
    ("oa", &["POST /v1/cluster:rotate-authority?none", "POST /v1/cluster:limit-down"]),
    ("oa", &["GET /v1/cluster/mesh", "POST /v1/cluster:update-mesh"]),
    ("oa", &["GET /v1/cluster/restore", "POST /v1/cluster:finish-restore"]),
    ("oa", &["POST /v1/tokens/none:resume"]),
    ("oa", &["GET /v1/tokens", "POST /v1/tokens", "DELETE /v1/tokens/none", "GET /v1/join-tokens"]),
    ("oa", &["POST /v1/join-tokens", "DELETE /v1/join-tokens/none", "GET /v1/audit", "GET /v1/audit/chains"]),
    ("oa", &["GET /v1/policies", "GET /v1/policies/roles", "PUT /v1/policies/none"]),
    ("oa", &["DELETE /v1/policies/none", "POST /v1/policies:test", "GET /v1/tokens/none"]),
    ("oa", &["POST /v1/cluster:rotate-secret-key?none", "POST /v1/config:reload"]),
    ("", &["POST /v1/cluster:init", "POST /v1/cluster:join", "POST /v1/node:join"]),
];

#[test]
fn each_role_may_use_exactly_its_routes() {
    let (node, _agent, port) = with_vms();
    let mut wrong = Vec::new();
    for (role, letter) in [("viewer", 'v'), ("user", 'u'), ("operator", 'o'), ("admin", 'a')] {
        for (projects, letter) in [(json!([]), letter), (json!(["a"]), letter.to_ascii_uppercase())] {
            let secret = token(&node, "t", &json!({"role": role, "projects": projects}));
            let requests = TABLE.iter().flat_map(|(who, all)| all.iter().map(move |request| (who, request)));
            for (who, request) in requests {
                let (method, path) = request.split_once(' ').unwrap();
                for project in if path.starts_with('P') { &["a", "b"][..] } else { &["a"] } {
                    let path = path.replace("P/", &format!("/v1/projects/{project}/"));
                    let may = who.contains(letter) && (*project == "a" || letter.is_lowercase());
                    let status = match method {
                        "GET" => port.stream(&secret, method, &path).0,
                        _ => port.ask(&secret, method, &path, "").status,
                    };
                    let exists = method == "GET" && *project == "a" && !path.contains("none");
                    let good = match (may, exists) {
                        (false, _) => status == 403,
                        (true, true) => status == 200,
                        (true, false) => status != 403 && status != 401 && status < 500,
                    };
                    wrong.extend((!good).then(|| format!("{letter}: {method} {path}: {status}")));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Whether a request, in which `P/` stands for a project, is one for this route.
pub fn fits(route: &str, request: &str) -> bool {
    let parts = |text: &str| text.split(['/', ':']).map(str::to_owned).collect::<Vec<_>>();
    let (route, request) = (parts(route), parts(request.split('?').next().unwrap()));
    route.len() == request.len() && route.iter().zip(&request).all(|(a, b)| a == b || a.starts_with('{'))
}

const NO_PROD: &str = r#"forbid (principal == Token::"ci", action, resource)
    when { resource.hasTag("env") && resource.getTag("env") == "prod" };"#;

#[test]
fn a_policy_hides_a_vm_on_all_nodes_whatever_it_is_called_and_from_all_lists() {
    let (node, _agent, _) = with_vms();
    let two = joined("two", &crate::common::three::join_token(&node));
    let ci = token(&node, "ci", &json!({"role": "operator", "projects": ["a"]}));
    let stored = put(&node, "/v1/policies/no-prod", NO_PROD);
    assert_eq!(stored.status, 200, "{}", stored.text());
    assert_eq!(two.get(&format!("/v1/policies?min_revision={}", stored.revision())).status, 200);
    let port = Port::of(&two);
    let ask = |method: &str, path: &str| port.ask(&ci, method, path, "");
    let refused = ask("POST", &format!("{VMS}/db:stop"));
    assert_eq!(refused.json()["message"], r#"the policy no-prod forbids vm:stop on Vm::"a/db""#);
    for name in [id(1), id(1).to_lowercase(), "%64b".into(), "db:logs".into()] {
        assert_eq!(ask("GET", &format!("{VMS}/{name}")).status, 403, "{name}");
    }
    assert_eq!(ask("GET", &format!("{VMS}/web")).status, 200);
    let names =
        |list: &Value| list.as_array().unwrap().iter().map(|vm| vm["name"].clone()).collect::<Vec<_>>();
    assert_eq!(names(&ask("GET", &format!("{VMS}?limit=1")).json()["items"]), ["web"]);
    assert!(!names(&ask("GET", "/v1/stats").json()["vms"]).contains(&json!("db")));

    let (_, mut watch) = port.stream(&ci, "GET", &format!("/v1/watch?after={}", two.get(VMS).revision()));
    for name in ["db", "web"] {
        assert_eq!(two.post(&format!("{VMS}/{name}:stop"), &json!({})).status, 200);
    }
    let event: Value = serde_json::from_slice(&read_chunk(&mut watch).unwrap()).unwrap();
    assert_eq!(event["change"]["vm"]["name"], "web", "{event}");
    let events = ask("GET", "/v1/events").text();
    assert!(events.contains("\"web\"") && !events.contains("\"db\""), "{events}");

    assert_eq!(two.delete("/v1/policies/no-prod").status, 200);
    assert_eq!(ask("GET", &format!("{VMS}/db")).status, 200);
}

#[test]
fn a_watch_shows_no_image_of_another_project() {
    let (node, _agent, port) = with_vms();
    let ci = token(&node, "ci", &json!({"role": "admin", "projects": ["a"]}));
    let (_, mut watch) =
        port.stream(&ci, "GET", &format!("/v1/watch?kinds=image&after={}", node.get(VMS).revision()));
    for project in ["b", "a"] {
        let path = format!("/v1/projects/{project}/images?name=own");
        assert_eq!(node.ask("POST", &path, &[], &crate::common::tar(&[("file", b"content")])).status, 201);
    }
    let event: Value = serde_json::from_slice(&read_chunk(&mut watch).unwrap()).unwrap();
    assert_eq!(event["change"]["image"]["project"], "a", "{event}");
}

#[test]
fn a_cursor_does_not_name_a_hidden_vm() {
    let (node, _agent, port) = with_vms();
    assert_eq!(node.post(VMS, &create(3, "api")).status, 201);
    let ci = token(&node, "ci", &json!({"role": "viewer", "projects": ["a"]}));
    assert_eq!(put(&node, "/v1/policies/no-prod", NO_PROD).status, 200);
    let page = |query: &str| port.ask(&ci, "GET", &format!("{VMS}?limit=2{query}"), "").json();
    assert_eq!(page("")["cursor"], "after:api");
    assert_eq!(page("&cursor=after:api")["items"][0]["name"], "web");
}

/// Whether a stream is cut off, with or without an error. One that stays open runs into the timeout.
fn ends(stream: &mut impl Read) -> bool {
    !stream.read_to_end(&mut Vec::new()).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

#[test]
fn a_stream_ends_when_a_policy_or_a_label_takes_its_right() {
    let (node, _agent, port) = with_vms();
    let ci = token(&node, "ci", &json!({}));
    let [mut db, mut web] = ["db", "web"].map(|name| {
        let (status, console) = port.stream(&ci, "POST", &format!("{VMS}/{name}:console"));
        assert_eq!(status, 101);
        console
    });
    assert_eq!(put(&node, "/v1/policies/no-prod", NO_PROD).status, 200);
    assert!(ends(&mut db));
    let patch = br#"{"name": "renamed", "spec": {"labels": {"env": "prod"}}}"#;
    assert_eq!(node.ask("PATCH", &format!("{VMS}/web"), &[], patch).status, 200);
    assert!(ends(&mut web));
}

#[test]
fn nobody_can_lock_out_themselves_or_the_socket_and_a_project_only_rules_itself() {
    let (node, _agent, port) = with_vms();
    let admin = token(&node, "admin", &json!({"role": "admin"}));
    let tenant = token(&node, "tenant", &json!({"role": "admin", "projects": ["a"]}));
    let guest = token(&node, "guest", &json!({"role": "viewer", "projects": ["c"]}));
    let store = |token: &str, path: &str, text: &str| {
        port.ask(token, "PUT", path, &json!({ "text": text }).to_string()).status
    };
    let (none, all) = ("forbid (principal, action, resource);", "permit (principal, action, resource);");
    assert_eq!(store(&admin, "/v1/policies/none", none), 409);
    assert_eq!(store(&tenant, "/v1/projects/a/policies/none", none), 409);
    assert_eq!(store(&tenant, "/v1/projects/a/policies/all", all), 200);
    for (method, path, status) in [
        ("GET", VMS, 200),
        ("GET", "/v1/projects/b/vms", 403),
        ("GET", "/v1/tokens", 403),
        ("PUT", "/v1/projects/a/quota", 403),
    ] {
        assert_eq!(port.ask(&guest, method, path, "{}").status, status, "{path}");
    }
    assert_eq!(put(&node, "/v1/policies/none", none).status, 200);
    assert_eq!(port.ask(&admin, "GET", "/v1/version", "").status, 403);
    assert_eq!(node.delete("/v1/policies/none").status, 200);
    assert_eq!(port.ask(&admin, "GET", "/v1/version", "").status, 200);
}

#[test]
fn a_draft_can_be_tested_and_a_wrong_policy_is_not_stored() {
    let (node, _agent, _) = with_vms();
    token(&node, "ci", &json!({"role": "user"}));
    let mut test = json!({"token": "ci", "action": "vm:exec", "resource": "a/db"});
    assert_eq!(node.post("/v1/policies:test", &test).json()["policy"], "roles#operator");
    test["draft"] = json!({"name": "new", "text": NO_PROD});
    let verdict = node.post("/v1/policies:test", &test).json();
    assert_eq!((&verdict["permitted"], &verdict["policy"]), (&json!(false), &json!("new")));
    let wrong =
        put(&node, "/v1/policies/new", "permit (principal, action == Action::\"vm:exce\", resource);");
    assert!(wrong.status == 422 && wrong.text().contains("line 1"), "{}", wrong.text());
    assert_eq!(put(&node, "/v1/policies/deep", &"(".repeat(16_000)).status, 422);
    assert_eq!(put(&node, "/v1/policies/roles", NO_PROD).status, 409);
    assert_eq!(node.get("/v1/policies").json()["items"].as_array().unwrap().len(), 1);
}

#[test]
fn the_last_use_of_a_token_is_recorded_without_an_entry_for_each_request() {
    let (node, _agent, port) = with_vms();
    let ci = token(&node, "ci", &json!({}));
    let used = || node.get("/v1/tokens").json()["items"][0]["last_used_ms"].as_u64();
    assert_eq!(used(), None);
    let before = node.get("/v1/version").revision();
    for _ in 0..100 {
        assert_eq!(port.ask(&ci, "GET", "/v1/version", "").status, 200);
    }
    node.until("its use is known", || used().is_some());
    assert!(node.get("/v1/version").revision() - before < 10);
}

#[test]
fn a_token_is_stored_as_its_digest_and_expires_together_with_its_streams() {
    let (mut node, _agent, port) = with_vms();
    let made = node.post("/v1/tokens", &json!({"name": "short", "ttl_ms": 3000})).json();
    let secret = made["token"].as_str().unwrap().rsplit('.').next().unwrap();
    let (status, mut console) = port.stream(secret, "POST", &format!("{VMS}/web:console"));
    assert_eq!(status, 101);
    node.until("it has expired", || port.ask(secret, "GET", "/v1/version", "").status == 401);
    assert!(ends(&mut console));

    assert!(node.terminate());
    let (folder, digest) = (node.folder.path(), sha256_hex(secret.as_bytes()));
    assert!(!files_with(folder, &digest).is_empty(), "the search finds what is stored");
    assert_eq!(files_with(folder, secret), Vec::<String>::new());
}

/// The table shows changes only with names that do not exist. `rights_of_changes.rs` makes each change.
#[test]
fn a_viewer_changes_nothing_an_operator_its_project_and_an_admin_everything() {
    let (node, _agent, port) = with_vms();
    let viewer = token(&node, "viewer", &json!({"role": "viewer"}));
    let operator = token(&node, "operator", &json!({"role": "operator", "projects": ["a"]}));
    let admin = token(&node, "admin", &json!({"role": "admin"}));
    let policy = json!({ "text": NO_PROD }).to_string();
    for (method, path, body, expected) in [
        ("PATCH", "/v1/projects/a/vms/web", r#"{"spec": {"labels": {"team": "x"}}}"#, [403, 200, 200]),
        ("POST", "/v1/projects/a/vms/web:stop", "{}", [403, 200, 200]),
        ("PUT", "/v1/projects/a/secrets/key", "value", [403, 200, 200]),
        ("PUT", "/v1/projects/b/secrets/key", "value", [403, 403, 200]),
        ("PUT", "/v1/projects/a/quota", r#"{"vms": 9}"#, [403, 403, 200]),
        ("PUT", "/v1/policies/no-prod", policy.as_str(), [403, 403, 200]),
        ("DELETE", "/v1/tokens/viewer", "", [403, 403, 200]),
    ] {
        let found = [&viewer, &operator, &admin].map(|token| port.ask(token, method, path, body).status);
        assert_eq!(found, expected, "{method} {path}");
    }
}

//! Each setting that needs an action of its own, on each way by which a VM or job can get it.

use blixard_api::update::merge;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::changes::{full, has_backup_program, until_complete};
use crate::common::port::{Port, token};
use crate::common::three::founder_with_agent;
use crate::common::{Answer, Node, create, id};
use crate::rights::put;

/// What happens to a caller who lacks the action.
#[derive(Clone, Copy, Debug)]
enum Then {
    /// The refusal names the action.
    Denied,
    /// Nobody can have the setting in this way, and the refusal has this text.
    Unfit(&'static str),
    /// The request succeeds, but the setting is left out or narrowed.
    Harmless,
}
use Then::{Denied, Harmless, Unfit};

struct Setting {
    action: &'static str,
    /// A merge patch that gives it to a VM or job.
    patch: Value,
    /// Whether it is in effect for a VM or job.
    holds: fn(&Value) -> bool,
    /// For a VM, a job, the VM of an application, a fork of a VM that has it, and a restored VM.
    then: [Then; 5],
}

fn settings() -> Vec<Setting> {
    let placed = |placement: Value| json!({"spec": {"placement": placement}});
    let of_lifetime = [Denied, Unfit("a job removes"), Unfit("their VMs themselves"), Harmless, Denied];
    let expiry = |action, on_expiry: &str| Setting {
        action,
        patch: json!({"spec": {"expiry": {"ttl_ms": 86_400_000, "action": on_expiry}}}),
        holds: |it| it["spec"]["expiry"].is_object(),
        then: of_lifetime,
    };
    vec![
        Setting {
            action: "share:mount",
            patch: json!({"attachments": {"shares": [{"share": "site", "path": "/site"}]}}),
            holds: |it| it["attachments"]["shares"][0].is_object(),
            then: [Denied, Denied, Denied, Unfit("cannot be forked"), Denied],
        },
        Setting {
            action: "vm:docker-socket",
            patch: json!({"attachments": {"docker_sockets": [{"path": "/run/docker.sock"}]}}),
            holds: |it| it["attachments"]["docker_sockets"][0].is_object(),
            then: [Denied, Denied, Denied, Harmless, Denied],
        },
        Setting {
            action: "vm:tolerate",
            patch: placed(json!({"tolerations": [{"key": "gpu"}]})),
            holds: |it| it["spec"]["placement"]["tolerations"][0].is_object(),
            then: [Denied; 5],
        },
        Setting {
            action: "device:use",
            patch: placed(json!({"devices": {"gpu": 1}})),
            holds: |it| it["spec"]["placement"]["devices"]["gpu"].is_u64(),
            then: [Denied; 5],
        },
        Setting {
            action: "vm:preempt-others",
            patch: placed(json!({"preemption": {"policy": "lower_priority"}})),
            holds: |it| {
                let preemption = &it["spec"]["placement"]["preemption"];
                preemption["policy"] == "lower_priority" && preemption["within_project"] != true
            },
            then: [Harmless, Harmless, Harmless, Denied, Harmless],
        },
        Setting {
            action: "vm:publish-ssh",
            patch: json!({"attachments": {"ports": [{"host": 22, "vm": 22}]}}),
            holds: |it| it["attachments"]["ports"][0]["host"] == 22,
            then: [Denied, Denied, Denied, Harmless, Denied],
        },
        Setting {
            action: "vm:delete",
            patch: json!({"spec": {"auto_remove": {"delay_ms": 86_400_000}}}),
            holds: |it| it["spec"]["auto_remove"].is_object(),
            then: of_lifetime,
        },
        expiry("vm:delete", "remove"),
        expiry("vm:stop", "suspend"),
    ]
}

/// An admin of the cluster, whom a policy forbids the action of a setting.
struct Caller<'a> {
    node: &'a Node,
    port: Port,
    secret: String,
    setting: &'a Setting,
    wrong: Vec<String>,
}

impl Caller<'_> {
    fn send(&self, request: &str, body: &Value) -> Answer {
        let (method, path) = request.split_once(' ').unwrap();
        self.port.ask(&self.secret, method, &full(path), &body.to_string())
    }

    /// Returns whether the request has succeeded.
    fn expect(&mut self, then: Then, request: &str, body: &Value) -> bool {
        let answer = self.send(request, body);
        let refusal = (answer.status >= 300).then(|| answer.text());
        self.judge(then, &format!("{request} {body}"), refusal);
        answer.status < 300
    }

    fn judge(&mut self, then: Then, what: &str, refusal: Option<String>) {
        let action = self.setting.action;
        let is_right = match then {
            Denied => refusal.as_ref().is_some_and(|text| text.contains(action)),
            Unfit(words) => refusal.as_ref().is_some_and(|text| text.contains(words)),
            Harmless => refusal.is_none(),
        };
        if !is_right {
            self.wrong.push(format!("{action}: {what}: expected {then:?}, got {refusal:?}"));
        }
    }

    fn with_setting(&self, mut body: Value) -> Value {
        merge(&mut body, self.setting.patch.clone());
        body
    }
}

fn as_host(node: &Node, request: &str, body: &Value) {
    let (method, path) = request.split_once(' ').unwrap();
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let answer = node.ask(method, &full(path), &[], body.as_bytes());
    assert!(answer.status < 300, "{request} {body}: {}", answer.text());
}

fn job(number: u128, name: &str) -> Value {
    let mut job = create(number, name);
    job["settings"] = json!({"schedule": "@yearly"});
    job
}

fn back_up(node: &Node, number: u128, subject: &Value) {
    as_host(node, "POST P/backups", &json!({"id": id(number), "subject": subject}));
    until_complete(node, &format!("P/backups/{}", id(number)));
}

fn restore(caller: &mut Caller<'_>, then: Then, number: u128, backup: u128) {
    let request = json!({"id": id(number), "backup": id(backup), "existing": "keep", "no_start": true});
    if caller.expect(then, "POST P/backup-restores", &request) {
        until_complete(caller.node, &format!("P/backup-restores/{}", id(number)));
    }
}

fn jobs(caller: &mut Caller<'_>, then: Then) {
    let node = caller.node;
    if !matches!(then, Unfit(_)) {
        as_host(node, "POST P/jobs", &caller.with_setting(job(10, "saved")));
        back_up(node, 11, &json!({"kind": "project"}));
        // These settings let more VMs with the job's privileges run at once.
        let mut wider = caller.with_setting(job(10, "saved"));
        wider["settings"]["overlap"] = "allow".into();
        caller.expect(then, "POST P/vms:check", &json!({"steps": [], "jobs": [wider]}));
        caller.expect(then, "PUT P/jobs/saved", &wider);
        as_host(node, "DELETE P/jobs/saved", &Value::Null);
        restore(caller, then, 12, 11);
    }
    as_host(node, "POST P/jobs", &job(13, "nightly"));
    let (new, changed) = (caller.with_setting(job(14, "weekly")), caller.with_setting(job(13, "nightly")));
    caller.expect(then, "POST P/vms:check", &json!({"steps": [], "jobs": [new]}));
    caller.expect(then, "POST P/vms:check", &json!({"steps": [], "jobs": [changed]}));
    caller.expect(then, "POST P/jobs", &new);
    caller.expect(then, "PUT P/jobs/nightly", &changed);
}

fn vms(caller: &mut Caller<'_>, then: Then) {
    let (new, patch) = (caller.with_setting(create(20, "new")), caller.setting.patch.clone());
    let mut config = new.clone();
    config.as_object_mut().unwrap().remove("id");
    let step = |action: &str, number, config: &Value| json!({"steps": [{"action": action, "id": id(number), "config": config}]});
    for (request, body) in [
        ("POST P/vms:check", &step("create", 20, &config)),
        ("POST P/vms:check", &step("update", 21, &patch)),
        ("POST P/vms?dry_run=true", &new),
        ("POST P/vms", &new),
        ("PATCH P/vms/plain?dry_run=true", &patch),
        ("PATCH P/vms/plain", &patch),
    ] {
        caller.expect(then, request, body);
    }
    let (expiry, ports) = (&patch["spec"]["expiry"], &patch["attachments"]["ports"]);
    if expiry.is_object() {
        caller.expect(then, "POST P/vms/plain:renew", expiry);
        caller.expect(then, "POST P/vms/plain:fork", &json!({"id": id(22), "expiry": expiry}));
    }
    if ports.is_array() {
        let service = json!({"name": "lb", "spec": {"selector": {"a": "b"}}, "vm_ports": {"plain": ports}});
        caller.expect(then, "POST P/services", &service);
    }
}

fn application(caller: &mut Caller<'_>, then: Then) {
    let (node, path) = (caller.node, "P/applications/shop:rollout");
    let web = caller.with_setting(json!({"name": "web", "vms": ["web"], "spec": {"image": "img"}}));
    let request = json!({"goal": "apply", "application": {"name": "shop", "services": [web]}});
    let answer = caller.send(&format!("POST {path}"), &request);
    let mut refusal = Some(answer.text());
    if answer.status < 300 {
        node.until("the rollout ends", || node.get(&full(path)).json()["ended_at_ms"].is_u64());
        let rollout = node.get(&full(path)).json();
        refusal = rollout["error"].is_object().then(|| rollout["error"].to_string());
    }
    caller.judge(then, "a rollout", refusal);
}

fn copies(caller: &mut Caller<'_>, of_fork: Then, of_restore: Then) {
    let node = caller.node;
    as_host(node, "POST P/vms?stopped=true", &create(30, "parent"));
    // A new VM would not get the port of an SSH server on the machine of the test.
    as_host(node, "PATCH P/vms/parent", &caller.setting.patch);
    assert!((caller.setting.holds)(&node.get(&full("P/vms/parent")).json()));
    back_up(node, 31, &json!({"kind": "vm", "name": "parent"}));
    as_host(node, "POST P/vms/parent:start", &json!({}));
    as_host(node, "GET P/vms/parent?wait=ready", &Value::Null);
    caller.expect(of_fork, "POST P/vms/parent:fork", &json!({"id": id(32)}));
    as_host(node, "DELETE P/vms/parent?force=true", &Value::Null);
    node.until("the parent is gone", || node.get(&full("P/vms/parent")).status == 404);
    restore(caller, of_restore, 33, 31);
}

/// Returns what went wrong.
fn try_all_ways(setting: &Setting) -> Vec<String> {
    let ((node, agent), target) = (founder_with_agent(), TempDir::new().unwrap());
    agent.offer_devices("gpu", 4);
    agent.offer_share("site", "default");
    node.until("they are known", || {
        node.get("/v1/nodes/one").json()["devices"]["gpu"]["offered"] == 4
            && node.get(&full("P/shares")).json()["items"][0].is_object()
    });
    as_host(&node, "PUT /v1/backup-targets/nas", &json!({"place": {"folder": target.path()}}));
    let secret = token(&node, "limited", &json!({"role": "admin"}));
    let forbid = format!(r#"forbid (principal, action == Action::"{}", resource);"#, setting.action);
    assert_eq!(put(&node, "/v1/policies/limit", &forbid).status, 200);

    let mut caller = Caller { node: &node, port: Port::of(&node), secret, setting, wrong: Vec::new() };
    let [of_vm, of_job, of_application, of_fork, of_restore] = setting.then;
    // A backup of the project needs a VM, too.
    as_host(&node, "POST P/vms?stopped=true", &create(21, "plain"));
    jobs(&mut caller, of_job);
    vms(&mut caller, of_vm);
    application(&mut caller, of_application);
    copies(&mut caller, of_fork, of_restore);
    for list in ["P/vms", "P/jobs"] {
        let page = node.get(&full(list)).json();
        let holders = page["items"].as_array().unwrap().iter().filter(|it| (setting.holds)(it));
        caller.wrong.extend(holders.map(|it| format!("{}: {} has the setting", setting.action, it["name"])));
    }
    caller.wrong
}

#[test]
fn no_way_gives_a_guarded_setting_to_a_caller_without_its_action() {
    if has_backup_program() {
        let mut wrong = Vec::new();
        // Most of the time goes into waiting for backups.
        for some in settings().chunks(4) {
            std::thread::scope(|scope| {
                let rows: Vec<_> =
                    some.iter().map(|it| (it.action, scope.spawn(move || try_all_ways(it)))).collect();
                for (action, row) in rows {
                    wrong.extend(
                        row.join().unwrap_or_else(|_| vec![format!("{action}: see the panic above")]),
                    );
                }
            });
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
    }
}

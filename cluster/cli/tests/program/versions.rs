//! The command line with nodes of earlier and later versions.

use serde_json::{Value, json};

use super::{answer, blixard, code_out_err, node, refusal, vm, with};

fn view(changes: Value) -> Value {
    let mut view = serde_json::from_str(&vm("running", "")).unwrap();
    blixard_api::update::merge(&mut view, changes);
    view
}

fn ok(body: &Value) -> String {
    answer("200 OK", &body.to_string())
}

/// The body of the last request of a command that succeeds.
fn sent(answers: Vec<String>, command: &str) -> Value {
    let folder = tempfile::tempdir().unwrap();
    let requests = node(folder.path(), answers);
    let (code, _, err) = code_out_err(&blixard(folder.path(), &command.split(' ').collect::<Vec<_>>()));
    assert_eq!(code, 0, "{command}: {err}");
    serde_json::from_str(requests.try_iter().last().unwrap().split_once("\r\n\r\n").unwrap().1).unwrap()
}

#[test]
fn ps_lists_and_watches_vms_with_unknown_fields_and_values() {
    let items = [
        json!({"name": "first", "later": 1, "spec": {"later": 1}}),
        json!({"name": "second", "attachments": {"later": 1, "ports": [{"vm": 9, "protocol": "sctp"}]}}),
        json!({"name": "third", "phase": "migrating"}),
    ];
    let page = ok(&json!({"items": items.map(view), "revision": 1}));
    let changes = [json!({"backup": {}}), json!({"vm": view(json!({"phase": "arriving"}))})];
    let lines = changes.map(|change| format!("{}\n", json!({"revision": 2, "change": change}))).concat();
    let answers = vec![page, answer("200 OK", &lines), refusal("403 Forbidden", "denied")];
    let ((code, out, err), _) = with(answers, &["ps", "--watch"]);
    assert_eq!(code, 7, "{err}");
    for text in ["first", "second", "migrating", "arriving"] {
        assert!(out.contains(text), "{text}: {out}");
    }
}

#[test]
fn an_unknown_phase_or_end_is_no_success() {
    let migrating = ok(&view(json!({"phase": "migrating"})));
    let answers = vec![migrating, ok(&view(json!({"phase": "failed"})))];
    let ((code, ..), asked) = with(answers, &["run", "-d", "--wait", "ready", "img"]);
    assert_eq!((code, asked.len()), (1, 2));
    let ended = ok(&view(json!({"phase": "stopped", "exit": {"kind": "evicted"}})));
    let ((code, _, err), _) = with(vec![ended], &["wait", "web"]);
    assert!(code == 1 && err.contains("failed") && err.contains("evicted"), "{err}");
}

#[test]
fn changes_keep_unknown_fields() {
    let later = ok(&view(json!({"spec": {"later": 1, "placement": {"strategy": "nearest", "later": 1}}})));
    let patch = sent(vec![later; 2], "update web --strategy spread --stop-timeout 70");
    assert_eq!(patch["spec"], json!({"placement": {"strategy": "spread"}, "stop_grace_ms": 70_000}));
    let used = json!({"vms": 0, "vcpus": 0, "memory_mib": 0, "disk_mib": 0});
    let quota = ok(&json!({"project": "default", "quota": {"vms": 1, "later": 2}, "used": used}));
    assert_eq!(sent(vec![quota; 2], "quota set --vms 3"), json!({"vms": 3, "later": 2}));
}

#[test]
fn whatever_an_older_node_does_not_know_leads_to_one_message() {
    let refused = |status: &str, message: &str, details: Value| {
        answer(status, &json!({ "error": "e", "message": message, "details": details }).to_string())
    };
    let unknown = |field: &str| json!([{ "field": field, "code": "unknown", "message": "no such field" }]);
    for (refusal, command) in [
        (refused("404 No", "there is nothing at /v1/projects/default/shares", json!([])), "share ls"),
        (refused("404 No", "there is no action \"pause\" for VMs", json!([])), "pause web"),
        (refused("405 No", "PATCH is not allowed", json!([])), "network update db --internal=true"),
        (refused("422 No", "wrong", unknown("spec.auto_remove")), "run -d --rm img"),
        (refused("422 No", "wrong", unknown("stopped")), "create img"),
    ] {
        let ((code, _, err), _) = with(vec![refusal], &command.split(' ').collect::<Vec<_>>());
        let is_explained = err.contains("the cluster is too old") && err.contains("Try: upgrade all nodes");
        assert!(code == 1 && is_explained, "{command}: {code} {err}");
    }
    let ((code, _, err), _) = with(vec![refusal("404 No", "not_found")], &["pause", "web"]);
    assert!(code == 3 && !err.contains("too old"), "{err}");
}

#[test]
fn requests_and_responses_may_have_either_spelling() {
    let words = "blixard.streams=recorded blixard.cold";
    let old = ok(&view(json!({"spec": {"cmdline": words, "restart": {"when": "on_failure", "limit": 0}}})));
    let created = sent(vec![old.clone()], "run -d --wait none --cold img");
    assert_eq!(created["spec"]["cmdline"], words);
    for (option, expected) in [
        ("--cold=false", json!({"cold": null})),
        ("--cmdline quiet", json!({"cmdline": "quiet"})),
        ("--restart on-failure", json!({"restart": {"when": "on_failure", "after_boot": null}})),
    ] {
        assert_eq!(sent(vec![old.clone(); 2], &format!("update web {option}"))["spec"], expected);
    }
    assert_eq!(sent(vec![old.clone()], "stop --no-wait web"), json!({}));

    let ((_, out, _), _) = with(vec![old], &["inspect", "web"]);
    let spec = serde_json::from_str::<Value>(&out).unwrap()[0]["spec"].take();
    assert_eq!(json!([spec["cmdline"], spec["cold"], spec["restart"]["limit"]]), json!([words, true, 0]));
}

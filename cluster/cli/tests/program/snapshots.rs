//! Snapshots with memory as a user makes and uses them.

use super::{ID, answer, blixard, code_out_err, node, refusal, vm, with};

/// Id of the snapshot `web-warm`.
const SNAPSHOT: &str = "01ARZ3NDEKTSV4RRFFQ69G5FAW";

fn snapshot(phase: &str) -> String {
    vm(phase, r#","forked_from":"PARENT""#)
        .replace(ID, SNAPSHOT)
        .replace("PARENT", ID)
        .replace(r#""name":"web""#, r#""name":"web-warm""#)
        .replace(r#""start":1"#, r#""start":0"#)
        .replace(r#""desired":"running""#, r#""desired":"stopped""#)
}

fn page(items: &[String]) -> String {
    answer("200 OK", &format!(r#"{{"items":[{}],"revision":1}}"#, items.join(",")))
}

#[test]
fn a_snapshot_with_memory_is_a_suspended_fork_with_the_name_of_its_vm() {
    let folder = tempfile::tempdir().unwrap();
    let labelled = r#""spec":{"image":"i","labels":{"app":"shop"}}"#;
    let asked = node(
        folder.path(),
        vec![
            answer("200 OK", &vm("running", "").replace(r#""spec":{"image":"i"}"#, labelled)),
            answer("201 Created", &snapshot("pending")),
            answer("200 OK", &snapshot("pending")),
            answer("200 OK", &snapshot("suspended")),
        ],
    );
    let (code, out, err) = code_out_err(&blixard(folder.path(), &["snapshot", "--memory", "web", "warm"]));
    assert_eq!((code, out.as_str()), (0, "web-warm\n"), "{err}");
    let asked: Vec<String> = asked.iter().take(3).collect();
    let (fork, change) = (&asked[1], &asked[2]);
    assert!(fork.starts_with(&format!("POST /v1/projects/default/vms/{ID}:fork")), "{fork}");
    assert!(fork.contains(r#""name":"web-warm""#) && fork.contains(r#""suspended":true"#), "{fork}");
    assert!(change.starts_with("PATCH ") && change.ends_with(r#"{"spec":{"labels":null}}"#), "{change}");
}

#[test]
fn a_vm_that_cannot_be_restored_runs_again() {
    let folder = tempfile::tempdir().unwrap();
    let answers = vec![
        answer("200 OK", &vm("running", "")),
        page(&[]),
        page(&[vm("running", ""), snapshot("suspended")]),
        answer("200 OK", "{}"),
        answer("200 OK", &vm("stopping", "")),
        answer("200 OK", &vm("stopped", "")),
        refusal("409 Conflict", "conflict"),
        answer("200 OK", &vm("pending", "")),
    ];
    let asked = node(folder.path(), answers);
    let (code, out, err) = code_out_err(&blixard(folder.path(), &["restore", "--stop", "web", "warm"]));
    assert!(code == 4 && out.is_empty() && err.contains("it is so"), "{err}");
    let start = asked.iter().nth(7).unwrap();
    assert!(start.starts_with("POST /v1/projects/default/vms/web:start"), "{start}");
}

#[test]
fn a_restored_vm_continues_from_a_snapshot_with_memory() {
    let folder = tempfile::tempdir().unwrap();
    let answers = vec![
        answer("200 OK", &vm("running", "")),
        page(&[]),
        page(&[vm("running", ""), snapshot("suspended")]),
        answer("200 OK", "{}"),
        answer("200 OK", &vm("stopping", "")),
        answer("200 OK", &vm("stopped", "")),
        answer("200 OK", &vm("pending", "")),
        answer("200 OK", &vm("running", "")),
    ];
    let asked = node(folder.path(), answers);
    let (code, out, err) = code_out_err(&blixard(folder.path(), &["restore", "--stop", "web", "warm"]));
    assert_eq!((code, out.as_str()), (0, "web\n"), "{err}");
    let restore = asked.iter().nth(6).unwrap();
    assert!(restore.starts_with(&format!("POST /v1/projects/default/vms/{ID}:restore")), "{restore}");
    assert!(restore.ends_with(&format!(r#"{{"snapshot":"{SNAPSHOT}"}}"#)), "{restore}");
}

#[test]
fn a_volume_that_cannot_be_restored_now_is_still_there_as_a_kept_disk() {
    let volume = |more: &str| {
        let text = r#"{"id":"ID","project":"default","name":"data","size_mib":1,"generation":1,"created_at_ms":0,
            "exists":false,"snapshot":false MORE}"#;
        answer("200 OK", &text.replace("ID", ID).replace("MORE", more))
    };
    let answers = vec![volume(""), volume(""), volume(r#","problem":"the disk is full""#)];
    let ((code, out, err), asked) = with(answers, &["volume", "restore", "data", "before"]);
    assert_eq!((code, out.as_str()), (1, ""), "{err}");
    assert!(err.contains("the disk is full") && err.contains("blixard volume ls --kept"), "{err}");
    assert!(asked[1].starts_with("POST /v1/projects/default/volumes"), "{asked:?}");
}

#[test]
fn a_vm_is_not_stopped_for_a_snapshot_whose_volumes_cannot_be_restored() {
    let mounts = r#"[{"volume":"data","path":"/data","read_only":true}]"#;
    let saved =
        snapshot("suspended").replace(r#""start":0"#, &format!(r#""start":0,"saved_volumes":{mounts}"#));
    let shared = format!(
        r#"{{"id":"{ID}","project":"default","name":"data","size_mib":1,"generation":1,"created_at_ms":0,
        "exists":true,"snapshot":false,"used_by":[{{"vm":"other","path":"/data","active":true}}]}}"#
    );
    for (more, next_step) in [
        (String::new(), "blixard update web --clear volumes -v data:/data:ro"),
        (format!(r#","attachments":{{"mounts":{mounts}}}"#), "blixard stop other"),
    ] {
        let web = vm("running", &more);
        let answers =
            vec![answer("200 OK", &web), page(std::slice::from_ref(&shared)), page(&[web, saved.clone()])];
        let ((code, _, err), asked) = with(answers, &["restore", "--stop", "web", "warm"]);
        assert!(code == 4 && err.contains(next_step), "{err}");
        assert!(asked.iter().all(|request| request.starts_with("GET ")), "{asked:?}");
    }
}

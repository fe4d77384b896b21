//! `--rm` with older nodes, and at moments that a real node cannot be made to choose.

use super::*;

fn unknown_field() -> String {
    let body = r#"{"error":"validation_error","message":"wrong","request_id":"r","retryable":false,
        "details":[{"field":"spec.auto_remove","code":"unknown","message":"no such field"}]}"#;
    answer("422 Wrong", body)
}

#[test]
fn with_an_older_node_an_attached_run_removes_its_vm_itself() {
    let ended = || answer("200 OK", &vm("stopped", r#","workload":{"code":3}"#));
    let (out, err, gone) = (answer("200 OK", "said\n"), answer("200 OK", ""), refusal("404 No", "not_found"));
    let folder = tempfile::tempdir().unwrap();
    let asked = node(folder.path(), vec![unknown_field(), ended(), ended(), out, err, ended(), gone]);
    let result = code_out_err(&blixard(folder.path(), &["run", "--rm", "img"]));
    assert_eq!(result, (3, "said\n".into(), String::new()));
    let asked: Vec<String> = asked.try_iter().collect();
    assert!(asked[0].contains("auto_remove") && !asked[1].contains("auto_remove"), "{asked:?}");
    assert!(asked[6].starts_with("DELETE"), "{asked:?}");
}

#[test]
fn with_an_older_node_a_detached_run_is_refused_with_the_next_step() {
    let ((code, out, err), _) = with(vec![unknown_field()], &["run", "-d", "--rm", "img"]);
    assert!(code == 4 && out.is_empty() && err.contains("blixard cluster raise-level"), "{err}");
}

#[test]
fn following_a_log_waits_for_the_start_of_the_vm() {
    let started = answer("200 OK", &vm("starting", ""));
    let answers = vec![refusal("409 Conflict", "conflict"), started, answer("200 OK", "said\n")];
    assert_eq!(with(answers, &["logs", "-f", "web"]).0, (0, "said\n".into(), String::new()));
}

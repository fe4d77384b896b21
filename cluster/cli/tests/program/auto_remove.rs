//! `--rm` at moments that a real node cannot be made to choose.

use super::*;

fn refused_field() -> String {
    let body = r#"{"error":"validation_error","message":"wrong","request_id":"r","retryable":false,
        "details":[{"field":"spec.auto_remove","code":"conflict","message":"the VM restarts"}]}"#;
    answer("422 Wrong", body)
}

#[test]
fn an_attached_run_removes_its_vm_itself_if_the_cluster_refuses_to() {
    let ended = || answer("200 OK", &vm("stopped", r#","workload":{"code":3}"#));
    let (out, err, gone) = (answer("200 OK", "said\n"), answer("200 OK", ""), refusal("404 No", "not_found"));
    let folder = tempfile::tempdir().unwrap();
    let asked = node(folder.path(), vec![refused_field(), ended(), ended(), out, err, gone]);
    let result = code_out_err(&blixard(folder.path(), &["run", "--rm", "img"]));
    assert_eq!(result, (3, "said\n".into(), String::new()));
    let asked: Vec<String> = asked.try_iter().collect();
    assert!(asked[0].contains("auto_remove") && !asked[1].contains("auto_remove"), "{asked:?}");
    assert!(asked[5].starts_with("DELETE"), "{asked:?}");
}

#[test]
fn following_a_log_waits_for_the_start_of_the_vm() {
    let started = answer("200 OK", &vm("starting", ""));
    let answers = vec![refusal("409 Conflict", "conflict"), started, answer("200 OK", "said\n")];
    assert_eq!(with(answers, &["logs", "-f", "web"]).0, (0, "said\n".into(), String::new()));
}

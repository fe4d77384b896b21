//! `create`.

use super::*;

#[test]
fn it_asks_for_a_stopped_vm_and_prints_the_id() {
    let (result, asked) =
        with(vec![answer("201 Created", &vm("stopped", ""))], &["create", "-p", "80:80", "img"]);
    assert_eq!(result, (0, format!("{ID}\n"), String::new()));
    assert_eq!(asked, ["POST /v1/projects/default/vms?stopped=true"]);
}

#[test]
fn options_that_need_a_start_are_refused_and_are_not_in_the_help() {
    for (option, next) in [("-d", "blixard start"), ("--retries=1", "blixard run")] {
        let ((code, _, err), _) = with(vec![], &["create", option, "img"]);
        assert!(code == 2 && err.contains(next), "{option}: {err}");
    }
    let ((_, help, _), _) = with(vec![], &["create", "-h"]);
    assert!(help.contains("--memory") && !help.contains("--schedule") && !help.contains("--wait"), "{help}");
}

#[test]
fn a_created_vm_is_listed_as_such_and_has_not_exited() {
    let created = vm("stopped", "").replace(r#""start":1"#, r#""start":0"#);
    let list = answer("200 OK", &format!(r#"{{"items":[{created}],"revision":1}}"#));
    let shown = |filter| with(vec![list.clone()], &["ps", "-f", filter]).0.1;
    assert!(shown("status=created").contains("stopped (created)"));
    assert!(!shown("status=exited").contains("web"));
}

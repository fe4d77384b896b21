//! How `migrate` follows a live move. `cluster/tests/node/moves.rs` runs the other commands against nodes.

use std::process::{Command, Stdio};

use super::{ID, SILENCE, answer, code_out_err, node, refusal, vm, with};

fn moved(phase: &str, more: &str) -> String {
    let body = format!(
        r#"{{"id":"{ID}","project":"default","subject":"vm","name":"web","from":"a","to":"b","method":"live",
        "cause":"user","vms":["web"],"volumes":["data"],"size_bytes":1,"phase":"{phase}","created_at_ms":1,
        "progress":{{"disk_bytes":1048576,"disk_total_bytes":1048576,"memory_bytes":2097152,
        "memory_total_bytes":4194304,"round":3,"throttle_percent":20}}{more}}}"#
    );
    answer("200 OK", &body)
}

#[test]
fn a_complete_move_is_reported_with_its_method_target_and_pause() {
    let answers =
        || vec![moved("copying", ""), moved("handed_over", ""), moved("done", r#","pause_us":12345"#)];
    let ((code, out, err), asked) = with(answers(), &["migrate", "web"]);
    let summary =
        "Moved web live from a to b, together with data (3 MiB copied). The guest was paused for 12.3 ms.\n";
    assert_eq!((code, out.as_str(), err.as_str()), (0, "web\n", summary));
    assert_eq!(
        asked[..2],
        ["POST /v1/projects/default/vms/web:migrate".into(), format!("GET /v1/projects/default/moves/{ID}")]
    );
    for (more, phase) in [(&[][..], "done"), (&["-d"], "copying")] {
        let ((_, out, _), _) = with(answers(), &[&["-o", "json", "migrate", "web"], more].concat());
        assert_eq!(serde_json::from_str::<serde_json::Value>(&out).unwrap()["phase"], phase);
    }
}

#[test]
fn each_kind_of_failure_has_its_exit_code_and_next_step() {
    for (failure, code, next) in [
        ("cancelled", 4, "blixard events"),
        ("no_room", 5, "make room on b"),
        ("incompatible", 1, "--restart --to b web"),
        ("not_converging", 1, "--restart --to b web"),
        ("of_a_later_version", 1, "blixard doctor"),
    ] {
        let failed = moved("failed", &format!(r#","failure":"{failure}","reason":"it is so""#));
        let ((found, out, err), _) = with(vec![moved("copying", ""), failed], &["migrate", "web"]);
        assert_eq!((found, out.as_str()), (code, ""), "{err}");
        assert!(err.contains("still on a: it is so") && err.contains(next), "{err}");
    }
}

#[test]
fn an_interrupted_move_is_not_cancelled() {
    let folder = tempfile::tempdir().unwrap();
    let asked = node(folder.path(), vec![moved("copying", ""), SILENCE.into(), moved("failed", "")]);
    let child = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .env("BLIXARD_HOST", folder.path().join("node.sock"))
        .env_remove("BLIXARD_PROJECT")
        .args(["migrate", "web"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    assert_eq!(asked.iter().take(2).count(), 2);
    assert!(Command::new("kill").args(["-INT", &child.id().to_string()]).status().unwrap().success());
    let (code, _, err) = code_out_err(&child.wait_with_output().unwrap());
    assert!(
        code == 130 && err.contains("the move continues") && err.contains("web --cancel"),
        "{code} {err}"
    );
    assert_eq!(asked.try_iter().count(), 0);
}

#[test]
fn the_move_of_a_volume_or_disk_is_cancelled_by_its_id() {
    let copying = moved("copying", "");
    let page = format!(r#"{{"items":[{}],"revision":1}}"#, copying.split_once("\r\n\r\n").unwrap().1);
    let volume = format!(
        r#"{{"id":"{ID}","project":"default","name":"data","size_mib":16,"generation":1,"created_at_ms":1,
        "exists":true}}"#
    );
    for (given, found) in [(ID.to_string(), volume), (format!("vm:{ID}"), vm("running", ""))] {
        let answers = vec![answer("200 OK", &page), answer("200 OK", &found), moved("failed", "")];
        let ((code, _, err), asked) = with(answers, &["volume", "move", &given, "--cancel"]);
        assert_eq!(code, 0, "{err}");
        assert_eq!(asked.last().unwrap(), &format!("POST /v1/projects/default/moves/{ID}:cancel"));
    }
}

#[test]
fn a_cancellation_fails_without_the_list_of_moves() {
    let answers = vec![refusal("403 Forbidden", "denied"), refusal("409 Conflict", "conflict")];
    let ((code, _, err), asked) = with(answers, &["volume", "move", "data", "--cancel"]);
    assert_eq!((code, asked.len()), (7, 1), "{err}");
}

#[test]
fn lists_show_how_far_a_move_is_and_which_vms_sleep_or_move() {
    let page = |item: &str| answer("200 OK", &format!(r#"{{"items":[{item}],"revision":1}}"#));
    let copying = moved("copying", "");
    let ((_, out, _), _) =
        with(vec![page(copying.split_once("\r\n\r\n").unwrap().1)], &["migrate", "--list"]);
    assert!(
        out.contains("disks 1 MiB of 1 MiB, memory 2 MiB of 4 MiB, round 3, guest slowed by 20%"),
        "{out}"
    );
    let migration = format!(r#","migration":{{"id":"{ID}","to":"b","method":"live","phase":"copying"}}"#);
    for (more, filter, shown) in [
        (r#","asleep":true"#, "status=asleep", "running (sleeping)"),
        (&migration, "status=moving", "running (moving to b)"),
    ] {
        let ((_, out, _), _) =
            with(vec![page(&[vm("running", more), vm("running", "")].join(","))], &["ps", "-f", filter]);
        assert!(out.contains(shown) && out.lines().count() == 2, "{out}");
    }
}

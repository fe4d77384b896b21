//! Storages, and how `volume move` follows the cluster.

use std::process::{Command, Stdio};

use super::{ID, SILENCE, answer, blixard, code_out_err, node, with};

const MOVE: [&str; 5] = ["volume", "move", "data", "--storage", "ceph"];
const MOVING: &str = r#","moving":{"storage":"ceph","started_at_ms":1}"#;

fn volume(more: &str) -> String {
    let body = format!(
        r#"{{"id":"{ID}","project":"default","name":"data","size_mib":16,"generation":1,"created_at_ms":1,
        "exists":true{more}}}"#
    );
    answer("200 OK", &body)
}

#[test]
fn a_storage_becomes_the_default_after_its_check_and_nodes_with_problems_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let added =
        r#"{"name":"ceph","state":"ready","nodes":[{"node":"b","state":"unusable","reason":"no key"}]}"#;
    let asked = node(folder.path(), vec![answer("200 OK", added), answer("200 OK", "{}")]);
    let words = ["storage", "add", "ceph", "--pool", "vms", "--user", "client.vms", "--default"];
    let (code, out, err) = code_out_err(&blixard(folder.path(), &words));
    assert_eq!((code, out.as_str(), err.contains("b cannot use ceph: no key")), (0, "ceph\n", true), "{err}");
    let [add, default] = asked.try_iter().collect::<Vec<_>>().try_into().unwrap();
    assert!(
        add.starts_with("PUT /v1/storages/ceph ") && add.ends_with(r#"{"pool":"vms","user":"vms"}"#),
        "{add}"
    );
    assert!(default.starts_with("PUT /v1/cluster/defaults/storage "), "{default}");
}

#[test]
fn a_move_succeeds_only_if_the_volume_has_arrived() {
    let stuck = MOVING.replace('}', r#","problem":"the pool is full"}"#);
    for (last, code, text) in
        [(r#","storage":"ceph""#, 0, ""), ("", 4, "still on local"), (&stuck, 1, "the pool is full")]
    {
        let ((got, _, err), asked) = with(vec![volume(MOVING), volume(MOVING), volume(last)], &MOVE);
        assert!(got == code && err.contains(text), "{got} {err}");
        assert_eq!(asked.last().unwrap(), "GET /v1/projects/default/volumes/data");
    }
    let ((code, out, _), asked) = with(vec![volume(MOVING)], &[&MOVE[..], &["-d"]].concat());
    assert_eq!((code, out.as_str(), asked.len()), (0, "data\n", 1));
}

#[test]
fn an_interrupted_move_is_not_cancelled() {
    let folder = tempfile::tempdir().unwrap();
    let asked = node(folder.path(), vec![volume(MOVING), SILENCE.into(), volume("")]);
    let child = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .env("BLIXARD_HOST", folder.path().join("node.sock"))
        .env_remove("BLIXARD_PROJECT")
        .args(MOVE)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    assert_eq!(asked.iter().take(2).count(), 2);
    assert!(Command::new("kill").args(["-INT", &child.id().to_string()]).status().unwrap().success());
    let (code, _, err) = code_out_err(&child.wait_with_output().unwrap());
    assert!(code == 130 && err.contains("the move continues") && err.contains("--cancel"), "{code} {err}");
    assert_eq!(asked.try_iter().count(), 0);
}

//! The places of backup targets, and how commands follow a backup.

use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::{ID, SILENCE, answer, code_out_err, node, refusal, with};

const KEYS: &str = "AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=hunter2";

/// Runs `backup target add` in a shell. Returns the body of its request, or its error.
fn add(before: &str, arguments: &str) -> Result<Value, String> {
    let folder = tempfile::tempdir().unwrap();
    let asked =
        node(folder.path(), vec![answer("200 OK", r#"{"name":"t","default":true,"created_at_ms":1}"#)]);
    let mut shell = Command::new("/bin/sh");
    shell.args([
        "-c",
        &format!("{before} \"$0\" backup target add t {arguments}"),
        env!("CARGO_BIN_EXE_blixard"),
    ]);
    shell.env_clear().env("BLIXARD_HOST", folder.path().join("node.sock")).current_dir(&folder);
    let (code, _, err) = code_out_err(&shell.output().unwrap());
    assert!(!err.contains("hunter2"), "{err}");
    let body = |request: String| serde_json::from_str(request.split_once("\r\n\r\n").unwrap().1).unwrap();
    let sent = asked.try_recv().map(body);
    assert_eq!(code == 0, sent.is_ok(), "{err}");
    sent.map_err(|_| err)
}

#[test]
fn a_bucket_is_named_as_for_restic_or_for_the_aws_tools() {
    let amazon = |region: &str| format!("https://s3.{region}.amazonaws.com");
    for (variables, place, endpoint, prefix, region) in [
        ("", "s3://b", amazon("us-east-1"), "", "us-east-1"),
        ("AWS_REGION=eu-west-1", "s3://b/x/y/", amazon("eu-west-1"), "x/y", "eu-west-1"),
        ("AWS_DEFAULT_REGION=r1", "s3:s3.amazonaws.com/b", amazon("r1"), "", "r1"),
        ("AWS_REGION=r1", "s3:s3.eu-west-2.amazonaws.com/b/x", amazon("eu-west-2"), "x", "eu-west-2"),
        ("AWS_ENDPOINT_URL=e AWS_ENDPOINT_URL_S3=f", "s3://b", "https://f".into(), "", "us-east-1"),
        ("AWS_ENDPOINT_URL=http://e/", "s3://b --region r2", "http://e".into(), "", "r2"),
        ("AWS_ENDPOINT_URL=http://e", "s3://b --endpoint f:9000", "https://f:9000".into(), "", "us-east-1"),
        ("AWS_ENDPOINT_URL=http://e", "s3:http://[::1]:90/b/x", "http://[::1]:90".into(), "x", "us-east-1"),
    ] {
        let body = add(&format!("{variables} {KEYS}"), place).unwrap();
        let field = |name: &str| body["place"]["bucket"][name].as_str().unwrap_or_default();
        let found = ["endpoint", "name", "prefix", "region", "access_key"].map(field);
        assert_eq!(found, [&endpoint, "b", prefix, region, "id"], "{place}");
        assert_eq!(body["secret_key"], "hunter2");
    }
}

#[test]
fn secrets_come_from_files_and_a_folder_ignores_the_variables() {
    let body = add(&format!(r"printf '\357\273\277key\r\n' >f; {KEYS}"), "/mnt//nas/ --default --key-file f")
        .unwrap();
    assert_eq!(body, json!({"place": {"folder": "/mnt/nas"}, "recovery_key": "key", "default": true}));
    let body = add(&format!("echo piped | {KEYS}"), "s3://b --access-key own --secret-key-file -").unwrap();
    assert_eq!([&body["place"]["bucket"]["access_key"], &body["secret_key"]], ["own", "piped"]);
    for (before, arguments, words) in [
        ("", "nas", "absolute path"),
        ("", "https://id:hunter2@host/b", "s3:https://"),
        ("", "/mnt/nas --region r", "for a bucket"),
        ("", "s3://b", "--preserve-env=AWS_ACCESS_KEY_ID,AWS_SECRET_ACCESS_KEY"),
        (KEYS, "s3:host", "names no bucket"),
        (KEYS, "s3:https://id:hunter2@host/b", "cannot contain credentials"),
        (KEYS, "s3:host/b --endpoint other", "already names a server"),
        (KEYS, "s3://b --secret-key-file hunter2", "cannot read"),
        (KEYS, "s3://b --secret-key-file - --key-file -", "only one file"),
        (KEYS, "s3://b --key-file /dev/null", "is empty"),
        (&format!("AWS_SESSION_TOKEN=t {KEYS}"), "s3://b", "does not expire"),
    ] {
        let error = add(before, arguments).unwrap_err();
        assert!(error.contains(words), "{arguments}: {error}");
    }
}

fn view(phase: &str, more: &str) -> String {
    format!(
        r#"{{"id":"{ID}","project":"default","subject":{{"kind":"vm","name":"db"}},"target":"nas",
        "phase":"{phase}","created_at_ms":1,"progress":{{"done":1,"total":4}},"added_bytes":0{more}}}"#
    )
}

fn backup(phase: &str, more: &str) -> String {
    answer("200 OK", &view(phase, more))
}

#[test]
fn only_a_complete_backup_and_a_check_without_damage_succeed() {
    let (create, verify) = (["backup", "create", "vm:db"], ["backup", "verify", "5fav"]);
    let ended = r#","check":{"ended_at_ms":2}"#;
    for (command, last, code, words) in [
        (create, backup("complete", ""), 0, ""),
        (create, backup("failed", r#","problem":"it is full""#), 1, "has failed: it is full"),
        (create, backup("incomplete", r#","problem":"n3 is down""#), 1, "is incomplete: n3 is down"),
        (create, refusal("404 Not Found", "not_found"), 4, "was removed"),
        (verify, backup("complete", ended), 0, ""),
        (verify, backup("complete", &format!(r#"{ended},"damage":"1 MiB""#)), 1, "is damaged: 1 MiB"),
        (verify, backup("complete", r#","check":{"ended_at_ms":2,"problem":"away"}"#), 1, "cannot verify"),
    ] {
        let running = || backup("running", r#","check":{}"#);
        // The empty reply is that of a node that restarts.
        let ((found, out, err), _) = with(vec![running(), running(), String::new(), last], &command);
        assert_eq!((found, out.trim().len()), (code, if code == 0 { ID.len() } else { 0 }), "{err}");
        assert!(err.contains(words), "{err}");
    }
}

#[test]
fn a_removal_waits_until_the_backup_is_gone_or_has_a_problem() {
    for (last, code, printed) in
        [(refusal("404 Not Found", "not_found"), 0, ID), (backup("deleting", r#","problem":"away""#), 1, "")]
    {
        let answers = vec![backup("complete", ""), answer("200 OK", "{}"), backup("deleting", ""), last];
        let ((found, out, err), asked) = with(answers, &["backup", "rm", "5fav"]);
        assert_eq!((found, out.trim(), err.contains("keeps trying: away")), (code, printed, code == 1));
        assert!(asked.len() == 4 && asked[1].starts_with("DELETE") && asked[1].contains(ID), "{asked:?}");
    }
}

#[test]
fn adding_or_syncing_a_target_shows_its_problem() {
    for command in [&["add", "t", "/mnt/nas"][..], &["sync", "t"]] {
        let view =
            answer("200 OK", r#"{"name":"t","default":true,"created_at_ms":1,"problem":"2 are lost"}"#);
        let ((code, out, err), _) = with(vec![view], &[&["backup", "target"], command].concat());
        assert!(code == 0 && out == "t\n" && err.contains("t: 2 are lost"), "{err}");
    }
}

#[test]
fn a_subject_is_not_taken_for_an_id() {
    for command in ["inspect", "verify", "rm"] {
        let ((code, _, err), _) = with(vec![], &["backup", command, "volume:data"]);
        assert!(code == 2 && err.contains("takes an id from `blixard backup ls`"), "{err}");
    }
}

#[test]
fn a_list_shows_damage_and_can_be_narrowed() {
    let items = [view("complete", r#","damage":"1 MiB is lost""#), view("running", "").replace("db", "web")];
    let list = |name| {
        let page = format!(r#"{{"items":[{}],"revision":1}}"#, items.join(","));
        with(vec![answer("200 OK", &page)], &["backup", "ls", name]).0
    };
    let (_, out, err) = list("db");
    assert!(out.contains("damaged") && !out.contains("web") && err.contains("1 MiB is lost"), "{out}{err}");
    assert!(list("vm:web").1.contains("running 25%"));
    assert_eq!(list("volume:db").1.lines().count(), 1);
}

#[test]
fn after_ctrl_c_the_backup_continues() {
    let folder = tempfile::tempdir().unwrap();
    let asked = node(folder.path(), vec![backup("running", ""), SILENCE.into()]);
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    command.env("BLIXARD_HOST", folder.path().join("node.sock")).args(["backup", "create", "project"]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    asked.iter().nth(1).unwrap();
    kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), Signal::SIGINT).unwrap();
    let (code, out, err) = code_out_err(&child.wait_with_output().unwrap());
    assert!(code == 130 && out.is_empty() && err.contains("continues in the cluster"), "{err}");
}

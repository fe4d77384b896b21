//! `doctor` with replaced programs and a fake node.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use super::{answer, code_out_err, node, with};

/// Runs `doctor -o json` on a host whose only other program is this `nft`.
fn doctor(folder: &Path, nft: &str) -> (i32, Vec<serde_json::Value>) {
    install(folder, "nft", nft);
    let (code, out, err) = run(folder, &["-o", "json"]);
    (code, serde_json::from_str(&out).unwrap_or_else(|e| panic!("{e}: {out} {err}")))
}

fn install(folder: &Path, name: &str, script: &str) {
    let program = folder.join(name);
    std::fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
}

fn run(folder: &Path, options: &[&str]) -> (i32, String, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .env("BLIXARD_HOST", folder.join("node.sock"))
        .env("PATH", folder)
        .args(["doctor", "--bin-dir"])
        .arg(folder)
        .args(options)
        .env("BLIXARD_TOKEN", "PLANTED")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    code_out_err(&output)
}

fn of<'a>(findings: &'a [serde_json::Value], check: &str) -> &'a serde_json::Value {
    findings.iter().find(|f| f["check"] == check).unwrap_or_else(|| panic!("{check}: {findings:?}"))
}

#[test]
fn doctor_fails_if_nft_cannot_read_the_ruleset_or_the_node_reports_a_problem() {
    let folder = tempfile::tempdir().unwrap();
    let body = r#"[{"check":"swap","state":"bad","found":"full","fix":"rm"}]"#;
    let asked = node(folder.path(), vec![answer("200 OK", body)]);
    let (code, findings) = doctor(folder.path(), "echo 'nftables v1.0.2 (Lester Gooch)'");
    assert_eq!(code, 1);
    let nft = of(&findings, "nft");
    assert_eq!(nft["state"], "bad");
    assert!(nft["found"].as_str().unwrap().contains("1.0.2") && nft["fix"].is_string(), "{nft}");
    assert_eq!(of(&findings, "swap")["found"], "full");
    assert!(asked.recv().unwrap().starts_with("GET /v1/doctor "));
    let (_, findings) = doctor(folder.path(), "echo 'nftables v1.1.0 (Commodore Bullmoose)'");
    assert_eq!(of(&findings, "nft")["state"], "ok");
}

#[test]
fn doctor_checks_each_node_and_names_those_that_do_not_respond() {
    let of = |name: &str, id: u8| {
        format!(
            r#"{{"name":"{name}","id":{id},"role":"voter","labels":{{}},"cordoned":false,"version":"1",
            "feature_level":10,"vms":0}}"#
        )
    };
    let nodes = format!(r#"{{"items":[{}],"revision":1}}"#, of("a", 1));
    let found = r#"[{"check":"node","state":"bad","found":"is down"}]"#;
    let answers = vec![answer("200 OK", &nodes), answer("200 OK", found)];
    let ((code, out, err), asked) = with(answers, &["doctor", "--cluster"]);
    assert_eq!((code, asked.last().map(String::as_str)), (1, Some("GET /v1/nodes/a/doctor")), "{out}{err}");
    assert!(out.lines().any(|line| line.split_whitespace().eq(["a", "node", "bad", "is", "down"])), "{out}");
}

#[test]
fn another_kernel_is_advised_only_if_the_kernel_refuses_the_packet_filter() {
    if !blixard_needs::root() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    install(folder.path(), "blixard-netd", "echo rules");
    for (error, advice) in
        [("datatype mismatch", "upgrade Blixard"), ("Could not process rule: No such file", "use a kernel")]
    {
        let nft = format!(
            "echo nftables v1.1.3; printf '/dev/stdin:9:3-7: Error: {error}\n\tip6 saddr set\n ^^^\n' >&2; exit 1"
        );
        let (_, findings) = doctor(folder.path(), &nft);
        let [found, fix] = ["found", "fix"].map(|key| of(&findings, "nft")[key].as_str().unwrap());
        assert!(
            found.contains("1.1.3") && found.ends_with(&format!("{error}, in: ip6 saddr set")),
            "{found}"
        );
        assert!(fix.starts_with(advice), "{fix}");
    }
}

#[test]
fn a_user_is_advised_to_update_the_kernel_if_kvm_refuses_its_own_features() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::set_permissions(folder.path(), PermissionsExt::from_mode(0o755)).unwrap();
    for (lacks, advice) in [("features", "update the host's kernel"), ("system_calls", "use a machine")] {
        let probe =
            format!(r#"echo '{{"guests":"small_guests_only","lacks":"{lacks}","reason":"a fault"}}'"#);
        install(folder.path(), "blixard-vmm", &probe);
        // Root would ask the agent. Another user may be unable to reach the program by its full path.
        let mut command = Command::new("setpriv");
        if nix::unistd::geteuid().is_root() {
            command.arg("--reuid=65534");
        }
        command.current_dir(Path::new(env!("CARGO_BIN_EXE_blixard")).parent().unwrap());
        command.args(["./blixard", "doctor", "-o", "json", "--bin-dir"]).arg(folder.path());
        command.env("HOME", folder.path()).env("BLIXARD_HOST", folder.path().join("node.sock"));
        let (_, out, err) = code_out_err(&command.output().unwrap());
        let findings: Vec<_> = serde_json::from_str(&out).unwrap_or_else(|e| panic!("{e}: {out} {err}"));
        assert!(of(&findings, "guests")["fix"].as_str().unwrap().starts_with(advice), "{out}");
    }
}

const JOURNAL: &str = r#"
NOW  WARN blixard_netd::server: refused problem=nft: datatype mismatch
NOW  WARN blixard_node::hooks: a hook reports a failure hook="a" text="x reason=PLANTED"
NOW ERROR blixard_node::api::error: cannot pull: the registry says PLANTED
NOW  INFO blixard_agent::exit: start ended start=1 fault=Some("the guest reported: cannot run PLANTED")
NOW  INFO blixard_agent::future: planned vms=1 env={"A": "b reason=PLANTED"}
NOW DEBUG blixard_agent::server: PLANTED
NOW ERROR blixard_daemon::log: cannot join with PLANTEDaGVsbG8_d29ybGQ-aGVsbG8gd29ybGQ
NOW ERROR blixard_daemon::log: cannot reach https://hooks.example/PLANTED through me:PLANTED@proxy
{"timestamp":"NOW","level":"WARN","message":"step failed","reason":"no space","target":"blixard_agent"}
{"timestamp":"NOW","level":"WARN","message":"no answer","reason":"PLANTED","target":"blixard_node::hooks"}
blixard-node.service: Ignoring invalid environment assignment export A=PLANTED
blixard-node.service: Main process exited, code=killed, status=9/KILL
  labels = "PLANTED"
"#;

#[test]
fn a_report_without_a_node_has_versions_checks_and_logs_but_no_planted_secret() {
    let folder = tempfile::tempdir().unwrap();
    let journal = JOURNAL.replace("NOW", "2030-01-01T03:00:00.123456Z");
    install(folder.path(), "journalctl", &format!("printf %s '{journal}'"));
    install(folder.path(), "nft", "echo nftables v1.1.3");
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    for format in ["table", "json", "yaml"] {
        let (code, out, err) = run(folder.path(), &["--report", "--try", "-o", format]);
        assert!(code == 1 && !out.contains("PLANTED") && err.is_empty(), "{out}{err}");
        for part in [
            kernel.trim(),
            "nftables v1.1.3",
            " sse2 ",
            "try node",
            "refused problem=nft: datatype mismatch",
            "a hook reports a failure <hidden>",
            "no space",
            "status=9/KILL",
        ] {
            assert!(out.contains(part), "{part}: {out}");
        }
    }
}

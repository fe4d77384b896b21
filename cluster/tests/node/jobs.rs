//! Jobs through the API, with a simulated agent.

use blixard_agent_api::Phase;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_vmm_api::ExitReason;
use blixard_vmm_api::guest::WorkloadExit;
use serde_json::{Value, json};

use crate::common::{Node, VMS, id, image, kernel, tar};

pub const JOBS: &str = "/v1/projects/default/jobs";

fn job(number: u128, name: &str, settings: Value) -> Value {
    json!({"id": id(number), "name": name, "spec": {"image": "img"}, "settings": settings})
}

/// Waits for the VM of a run, lets its workload write `output`, and end with this code.
pub fn finish(node: &Node, agent: &SimAgent, vm: &str, output: &str, code: u8) {
    let path = format!("{VMS}/{vm}");
    node.until("the VM of the run exists", || node.get(&path).status == 200);
    let view = node.get(&format!("{path}?wait=running&timeout_ms=20000")).json();
    let vm = view["id"].as_str().unwrap().parse().unwrap();
    let mut log = tempfile::tempfile().unwrap();
    std::io::Write::write_all(&mut log, output.as_bytes()).unwrap();
    agent.set_log(vm, log);
    assert!(agent.happen(vm, |report| {
        (report.phase, report.guest_ready) = (Phase::Stopped, false);
        report.exit = Some(ExitReason::PowerOff);
        report.workload = Some(WorkloadExit::Code(code));
    }));
}

fn phase(node: &Node, name: &str) -> Value {
    node.get(&format!("{JOBS}/{name}")).json()["runs"][0]["phase"].clone()
}

#[test]
fn a_job_runs_and_its_result_and_output_stay_after_its_vm_and_a_restart() {
    let (mut node, agent) = Node::with_agent(Manner::Prompt);
    let made = node.post(JOBS, &job(1, "migrate", json!({})));
    assert_eq!(made.status, 201, "{}", made.text());
    assert_eq!(node.post(JOBS, &job(1, "migrate", json!({}))).json()["runs"].as_array().unwrap().len(), 1);
    assert_eq!(node.post(JOBS, &job(2, "migrate", json!({}))).status, 409);
    finish(&node, &agent, "migrate-1", "done: 7 tables\n", 0);
    node.until("it has succeeded", || phase(&node, "migrate") == "succeeded");
    let gone = node.get(&format!("{VMS}/migrate-1?wait=gone&timeout_ms=20000"));
    assert_eq!(gone.status, 404, "{}", gone.text());
    let output = |node: &Node| node.get(&format!("{JOBS}/migrate:logs")).json();
    assert_eq!(output(&node), json!({"run": 1, "text": "done: 7 tables\n"}));

    let again = node.ask("POST", &format!("{JOBS}/migrate:run"), &[], b"");
    assert_eq!(again.json()["runs"][0]["number"], 2, "{}", again.text());
    finish(&node, &agent, "migrate-2", "oops\n", 3);
    node.until("it has failed", || phase(&node, "migrate") == "failed");
    let metrics = node.get("/metrics").text();
    assert!(metrics.contains("blixard_job_runs{result=\"failed\"} 1"), "{metrics}");
    assert_eq!(metrics.matches("blixard_job_failed{name=").count(), 1, "{metrics}");

    assert!(node.terminate());
    node.start();
    let view = node.get(&format!("{JOBS}/migrate")).json();
    assert_eq!((&view["runs"][0]["exit_code"], &view["runs"][1]["exit_code"]), (&json!(3), &json!(0)));
    assert_eq!(output(&node)["text"], "oops\n");
    assert_eq!(node.delete(&format!("{JOBS}/migrate")).status, 200);
    assert_eq!(node.get(&format!("{JOBS}/migrate")).status, 404);
}

#[test]
fn a_schedule_has_a_next_time_until_it_is_paused_and_can_be_replaced() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let settings = json!({"schedule": "0 3 * * *", "timezone": "Europe/Berlin"});
    let made = node.post(JOBS, &job(1, "nightly", settings.clone()));
    assert_eq!(made.status, 201, "{}", made.text());
    assert!(made.json()["next_ms"].is_u64() && made.json()["runs"] == json!([]));
    let act = |verb: &str| node.ask("POST", &format!("{JOBS}/nightly:{verb}"), &[], b"").json();
    let paused = act("pause");
    assert_eq!((&paused["paused"], &paused["next_ms"]), (&json!(true), &Value::Null));
    assert_eq!(act("resume")["next_ms"], made.json()["next_ms"]);
    let body = job(2, "nightly", json!({"schedule": "@monthly", "retries": 2})).to_string();
    let put = node.ask("PUT", &format!("{JOBS}/nightly"), &[], body.as_bytes());
    assert_eq!((put.status, &put.json()["id"]), (200, &json!(id(1))), "{}", put.text());
    assert_eq!(node.get(JOBS).json()["items"][0]["settings"]["schedule"], "@monthly");
    assert_eq!(node.get("/v1/projects/other/jobs").json()["items"], json!([]));
    assert_eq!(node.get(&format!("{JOBS}/nightly:logs")).status, 404);
}

#[test]
fn schedules_follow_the_zone_files_of_the_host_without_a_restart() {
    if !blixard_needs::program("/usr/sbin/zic") {
        return;
    }
    let zones = tempfile::tempdir().unwrap();
    let compile = |rules: &str| {
        let source = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&source, rules).unwrap();
        let mut zic = std::process::Command::new("/usr/sbin/zic");
        assert!(zic.arg("-d").arg(zones.path()).arg(source.path()).status().unwrap().success());
    };
    compile("Zone Asia/Tokyo 9 - JST\n");
    let node = Node::named("one", &["env", &format!("TZDIR={}", zones.path().display())], &[]);
    let _agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    node.add_content();
    let create = |number: u128, zone: &str| {
        let settings = json!({"schedule": "0 3 15 1 *", "timezone": zone});
        assert_eq!(node.post(JOBS, &job(number, &format!("j{number}"), settings)).status, 201);
    };
    let hour = |number: u128| {
        node.get(&format!("{JOBS}/j{number}")).json()["next_ms"].as_u64().unwrap() / 3_600_000 % 24
    };
    // The folder lacks these zones, so the built-in rules apply.
    for (number, zone) in
        (1..).zip(["America/Vancouver", "America/Edmonton", "Africa/Casablanca", "europe/berlin"])
    {
        create(number, zone);
    }
    assert_eq!([1, 2, 3, 4].map(hour), [10, 9, 3, 2]);

    std::fs::create_dir(zones.path().join("America")).unwrap();
    std::fs::write(zones.path().join("America/Edmonton"), "damaged").unwrap();
    compile("Zone America/Vancouver -8 - PST\nZone Europe/Berlin 2 - EET\n");
    node.until("the planned runs have moved", || [1, 2, 3, 4].map(hour) == [11, 9, 3, 1]);
    create(5, "Europe/Berlin");
    create(6, "America/Edmonton");
    assert_eq!([5, 6].map(hour), [1, 9]);
}

#[test]
fn wrong_jobs_are_refused_with_all_wrong_fields() {
    let (node, _agent) = Node::with_agent(Manner::Manual);
    let mut body =
        job(1, "x", json!({"schedule": "at noon", "retries": 1000, "deadline_ms": 1, "keep_runs": 0}));
    body["spec"] = json!({"image": "none", "restart": {"when": "always"}});
    let refused = node.post(JOBS, &body);
    let fields: Vec<String> = refused.details().into_iter().map(|(field, _)| field).collect();
    let settings =
        ["deadline_ms", "keep_runs", "retries", "schedule"].map(|field| format!("settings.{field}"));
    assert_eq!(fields, [settings.as_slice(), &["spec.image".into(), "spec.restart".into()]].concat());
    for (settings, part) in [
        (json!({"schedule": "@daily", "timezone": "Mars"}), "Europe/Berlin"),
        (json!({"timezone": "UTC"}), "needs a schedule"),
        (json!({"schedule": "0 0 31 2 *"}), "never comes"),
    ] {
        let refused = node.post(JOBS, &job(1, "x", settings));
        assert!(refused.status == 422 && refused.text().contains(part), "{}", refused.text());
    }
}

/// A tar whose file has more extended attributes than ext4 can store.
fn image_for_erofs_only() -> Vec<u8> {
    let record = format!("5026 SCHILY.xattr.user.a={}\n", "x".repeat(5000));
    let mut archive = tar(&[("attributes", record.as_bytes())]);
    archive.truncate(archive.len() - 1024);
    // The type of an extended header, and the new checksum.
    let sum = u32::from_str_radix(std::str::from_utf8(&archive[148..154]).unwrap(), 8).unwrap();
    let sum = sum + u32::from(b'x' - archive[156]);
    archive[156] = b'x';
    archive[148..154].copy_from_slice(format!("{sum:06o}").as_bytes());
    [archive, image()].concat()
}

#[test]
fn a_run_has_failed_if_its_image_cannot_be_converted_for_its_kernel() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    assert_eq!(node.post(JOBS, &job(1, "nightly", json!({"schedule": "0 3 * * *"}))).status, 201);
    let kernel = kernel();
    let without_erofs = [&kernel[..kernel.len() - 1024], &tar(&[("lacks-erofs", b"")])].concat();
    for (path, archive) in
        [("/v1/kernels?name=default", without_erofs), ("/v1/images?name=img", image_for_erofs_only())]
    {
        let imported = node.ask("POST", path, &[], &archive);
        assert_eq!(imported.status, 201, "{}", imported.text());
    }
    let run = node.ask("POST", &format!("{JOBS}/nightly:run"), &[], b"");
    assert_eq!(run.json()["runs"][0]["phase"], "waiting", "{}", run.text());
    node.until("the run has failed", || phase(&node, "nightly") == "failed");
    let run = node.get(&format!("{JOBS}/nightly")).json()["runs"][0].clone();
    assert!(run["reason"].as_str().unwrap().contains("4 KiB of extended attributes"), "{run}");
    assert_eq!(run["attempts"], 0, "no VM was created");
}

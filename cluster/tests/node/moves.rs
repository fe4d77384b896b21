//! Moves between nodes, and paused, suspended and sleeping VMs: the API, and the command line against it.

use std::io::{BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use blixard_tests::sim_agent::{Manner, Moves, SimAgent};
use serde_json::{Value, json};

use crate::changes::full;
use crate::common::port::{Port, token};
use crate::common::three::{founder_with_agent, join_token, joined};
use crate::common::{Answer, Node, VMS, create, id, read_chunk, read_head};
use crate::rights::put;
use crate::watch_kinds::until;

/// A further node whose agent takes part in moves.
pub fn second(one: &Node, moves: Moves) -> (Node, SimAgent) {
    let two = joined("two", &join_token(one));
    let agent = SimAgent::start(&two.agent_socket(), Manner::Prompt).unwrap();
    agent.offer_moves(moves);
    one.until("its room is known", || one.get("/v1/nodes/two").json()["room"].is_object());
    (two, agent)
}

/// Waits until the cluster knows enough about both agents to move this VM to `two`.
pub fn until_movable(node: &Node, vm: &str) {
    let (path, body) = (format!("{VMS}/{vm}:migrate?dry_run=true"), json!({"id": id(999), "to": "two"}));
    node.until("it can move", || node.post(&path, &body).status == 200);
}

/// The nodes `one` and `two`. The VMs `web` and `db` run on the first, and the latter has `env=prod`.
fn two_nodes(moves: Moves) -> ([Node; 2], [SimAgent; 2]) {
    let (one, agent) = founder_with_agent();
    agent.offer_moves(moves);
    for (number, name, env) in [(1, "web", "test"), (2, "db", "prod")] {
        let mut vm = create(number, name);
        vm["spec"]["labels"] = json!({ "env": env });
        assert_eq!(one.post(VMS, &vm).status, 201);
    }
    let (two, other) = second(&one, moves);
    // A VM can move before the mesh forms, but not while only its own node has joined it.
    let is_in_mesh = |at: usize| one.get("/v1/cluster/mesh").json()["nodes"][at]["in_mesh"] == true;
    one.until("both are in the mesh", || is_in_mesh(0) && is_in_mesh(1));
    until_movable(&one, "web");
    until_movable(&one, "db");
    ([one, two], [agent, other])
}

fn post(node: &Node, path: &str, body: &Value) -> Answer {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    node.ask("POST", &full(path), &[], body.as_bytes())
}

#[track_caller]
pub fn expect(answer: &Answer, status: u16, text: &str) {
    assert!(answer.status == status && answer.text().contains(text), "{} {}", answer.status, answer.text());
}

fn vm(node: &Node, name: &str) -> Value {
    node.get(&format!("{VMS}/{name}?linearizable=true")).json()
}

#[test]
fn a_move_is_checked_begun_once_shown_on_all_nodes_and_cancelled() {
    let ([one, two], _agents) = two_nodes(Moves::Stuck);
    let migrate = |node: &Node, body: Value| post(node, "P/vms/web:migrate", &body);
    expect(&migrate(&one, json!({"id": id(10), "to": "three"})), 404, "blixard node ls");
    expect(&migrate(&one, json!({"id": id(10), "to": "one"})), 409, "one");
    expect(&migrate(&one, json!({"id": id(10), "grace_ms": 1u64 << 40})), 422, "grace_ms");
    let outline = post(&one, "P/vms/web:migrate?dry_run=true", &json!({"id": id(10)})).json();
    assert_eq!([&outline["to"], &outline["method"], &outline["vms"][0]], ["two", "live", "web"]);
    assert_eq!(one.get(&full("P/moves")).json()["items"], json!([]));

    expect(&migrate(&two, json!({"id": id(10)})), 201, r#""phase":"copying""#);
    for repeated in [json!({"id": id(10)}), json!({"id": id(11), "to": "two"})] {
        expect(&migrate(&one, repeated), 200, &id(10));
    }
    expect(&migrate(&one, json!({"id": id(11), "restart": "always"})), 409, "--cancel");
    let shown = json!({"id": id(10), "to": "two", "method": "live", "phase": "copying"});
    assert_eq!((&vm(&two, "web")["migration"], &vm(&two, "db")["migration"]), (&shown, &Value::Null));
    assert_eq!(one.get(&format!("/v1/projects/other/moves/{}", id(10))).status, 404);

    for node in [&two, &one] {
        expect(
            &post(node, &format!("P/moves/{}:cancel", id(10)), &Value::Null),
            200,
            r#""failure":"cancelled""#,
        );
    }
    let web = vm(&one, "web");
    assert_eq!(
        [&web["node"], &web["phase"], &web["migration"]],
        [&json!("one"), &json!("running"), &Value::Null]
    );
    let lines = || one.get(&full("P/audit")).text();
    one.until("both are audited", || lines().contains("move:cancel") && lines().contains("to two, id"));
}

#[test]
fn a_move_needs_the_right_to_see_nodes_and_policies_hide_and_protect_its_vms() {
    let ([one, _two], _agents) = two_nodes(Moves::Stuck);
    let port = Port::of(&one);
    let tenant = token(&one, "tenant", &json!({"role": "operator", "projects": ["default"]}));
    let ci = token(&one, "ci", &json!({"role": "user"}));
    let ask = |token: &str, path: &str, body: Value| port.ask(token, "POST", &full(path), &body.to_string());
    expect(&ask(&tenant, "P/vms/web:migrate", json!({"id": id(10)})), 403, "node:read");
    assert_eq!(port.ask(&tenant, "POST", &full("P/vms/web:suspend"), "").status, 200);
    assert_eq!(one.get(&full("P/vms/web?wait=suspended")).status, 200);
    expect(&ask(&tenant, "P/vms/web:migrate", json!({"id": id(10), "to": "two"})), 403, "node:read");
    expect(&ask(&tenant, "P/vms/web:migrate", json!({"id": id(10)})), 201, r#""method":"idle""#);

    let viewer = token(&one, "viewer", &json!({"role": "viewer"}));
    let cancel = |token: &str| port.ask(token, "POST", &full(&format!("P/moves/{}:cancel", id(10))), "");
    expect(&ask(&viewer, "P/vms/db:migrate", json!({"id": id(11)})), 403, "vm:migrate");
    expect(&cancel(&viewer), 403, "move:cancel");
    expect(&cancel(&tenant), 200, "cancelled");

    let after = one.get(VMS).revision();
    let no_restart = r#"forbid (principal, action == Action::"vm:restart", resource);"#;
    assert_eq!(put(&one, "/v1/policies/p", no_restart).status, 200);
    expect(&ask(&ci, "P/vms/db:migrate", json!({"id": id(11), "restart": "always"})), 403, "vm:restart");
    expect(&ask(&ci, "P/vms/db:migrate", json!({"id": id(11)})), 201, r#""method":"live""#);

    let no_prod = r#"forbid (principal, action, resource)
        when { resource.hasTag("env") && resource.getTag("env") == "prod" };"#;
    assert_eq!(put(&one, "/v1/policies/p", no_prod).status, 200);
    let listed = port.ask(&ci, "GET", &full("P/moves"), "").json();
    assert_eq!((&listed["items"][0]["name"], &listed["items"][1]), (&json!("web"), &Value::Null));
    for (method, verb) in [("GET", ""), ("POST", ":cancel")] {
        assert_eq!(port.ask(&ci, method, &full(&format!("P/moves/{}{verb}", id(11))), "").status, 404);
    }
    assert_eq!(post(&one, "P/networks", &json!({"name": "last"})).status, 201);
    let has_move = |token: &str| {
        let (_, mut watch) =
            port.stream(token, "GET", &format!("/v1/watch?after={after}&kinds=move,network"));
        until(&mut watch, "network last").contains(&format!("updated move {}", id(11)))
    };
    assert!(!has_move(&viewer));
    assert_eq!(one.ask("DELETE", "/v1/policies/p", &[], b"").status, 200);
    assert!(has_move(&viewer));
}

#[test]
fn a_paused_vm_refuses_sessions_and_forks_a_suspended_one_sessions_and_a_sleeping_one_nothing() {
    let ([one, two], [agent, _other]) = two_nodes(Moves::Stuck);
    let session = |kind: &str| {
        let upgrade = [("Connection", "upgrade"), ("Upgrade", blixard_api::UPGRADE)];
        two.ask("POST", &format!("{VMS}/web:{kind}"), &upgrade, b"")
    };
    for (verb, phase, undo) in [("pause", "paused", "unpause"), ("suspend", "suspended", "resume")] {
        for _ in 0..2 {
            expect(
                &post(&two, &format!("P/vms/web:{verb}"), &Value::Null),
                200,
                &format!(r#""inactive":"{phase}""#),
            );
        }
        assert_eq!(two.get(&format!("{VMS}/web?wait={phase}")).status, 200);
        let fork = post(&two, "P/vms/web:fork", &json!({"id": id(3)}));
        assert_eq!(fork.status == 201, verb == "suspend");
        for refused in
            [session("exec"), session("console")].into_iter().chain((verb == "pause").then_some(fork))
        {
            expect(&refused, 409, &format!("blixard {undo} web"));
        }
        for _ in 0..2 {
            assert_eq!(post(&one, &format!("P/vms/web:{undo}"), &Value::Null).status, 200);
        }
        assert_eq!(one.get(&format!("{VMS}/web?wait=ready")).json()["start"], 1);
    }
    assert!(agent.happen(id(1).parse().unwrap(), |vm| vm.asleep = true));
    let asleep = two.get(&format!("{VMS}/web?wait=asleep")).json();
    assert_eq!((&asleep["asleep"], &asleep["phase"]), (&json!(true), &json!("running")));
    assert_eq!(session("exec").status, 101);

    assert_eq!(post(&one, "P/vms/db:stop", &Value::Null).status, 200);
    assert_eq!(one.get(&format!("{VMS}/db?wait=stopped")).status, 200);
    for verb in ["pause", "suspend"] {
        expect(&post(&one, &format!("P/vms/db:{verb}"), &Value::Null), 409, "blixard start db");
    }
}

#[test]
fn the_idle_time_is_checked_and_reaches_the_agent_without_a_restart() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    agent.offer_moves(Moves::Stuck);
    node.create(1, "web");
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    let patch = |attachments: Value| {
        node.ask(
            "PATCH",
            &format!("{VMS}/web"),
            &[],
            json!({ "attachments": attachments }).to_string().as_bytes(),
        )
    };
    expect(&patch(json!({"idle_suspend_ms": 999})), 422, "a second to a year");
    let mut job = create(2, "nightly");
    job["attachments"] = json!({"idle_suspend_ms": 1000});
    expect(&post(&node, "P/jobs", &job), 422, "nothing would wake");
    for time in [Some(60_000), None] {
        let changed = patch(json!({ "idle_suspend_ms": time })).json();
        assert_eq!(
            (&changed["attachments"]["idle_suspend_ms"], &changed["next_start"]),
            (&json!(time), &Value::Null)
        );
        agent.wait_for_plan(|plan| plan.vms[0].idle_suspend_ms == time).unwrap();
    }
}

/// The command line, which belongs to another crate.
pub struct Cli<'a>(pub &'a Node);

impl Cli<'_> {
    fn program() -> std::path::PathBuf {
        Path::new(env!("CARGO_BIN_EXE_blixard-node")).with_file_name("blixard")
    }

    pub fn is_built() -> bool {
        blixard_needs::check(Self::program().exists(), "the program blixard (sh tests/build.sh)")
    }

    /// Checks the exit code of a command. Returns its standard output, and then its standard error.
    #[track_caller]
    pub fn run(&self, words: &str, code: i32) -> String {
        let mut command = Command::new(Self::program());
        command.env("BLIXARD_HOST", self.0.socket()).env_remove("BLIXARD_PROJECT").stdin(Stdio::null());
        let output = command.args(words.split(' ')).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{words}: {text}");
        text
    }

    #[track_caller]
    pub fn says(&self, words: &str, code: i32, part: &str) {
        let text = self.run(words, code);
        assert!(text.contains(part), "{words}: {text}");
    }

    /// Node, phase and start of a VM.
    fn state(&self, name: &str) -> String {
        let vm = vm(self.0, name);
        format!("{} {} {}", vm["node"].as_str().unwrap(), vm["phase"].as_str().unwrap(), vm["start"])
    }
}

#[test]
fn the_command_line_pauses_suspends_and_resumes_and_takes_back_a_failed_suspension() {
    if !Cli::is_built() {
        return;
    }
    let ([one, _two], [agent, _other]) = two_nodes(Moves::Empty);
    let cli = Cli(&one);
    for (verb, phase) in
        [("pause", "paused"), ("unpause", "running"), ("suspend", "suspended"), ("start", "running")]
    {
        for _ in 0..2 {
            assert_eq!(cli.run(&format!("{verb} web db"), 0), "web\ndb\n");
            assert_eq!([cli.state("web"), cli.state("db")], [0, 1].map(|_| format!("one {phase} 1")));
        }
    }
    agent.set_suspension_problem(Some("the disk is full"));
    cli.says("suspend web", 1, "keeps running, because it cannot be suspended: the disk is full");
    assert_eq!(vm(&one, "web")["inactive"], Value::Null);
    agent.set_suspension_problem(None);
    cli.run("suspend web db", 0);
    cli.says("exec web true", 4, "blixard resume web");
    cli.says("ps", 0, "suspended");

    cli.run("resume --on two web", 0);
    assert_eq!(cli.state("web"), "two running 1");
    cli.says("resume --on one web", 4, "blixard migrate --to one web");
    fill(&one, &agent);
    cli.says("resume db", 0, "one had no room for db");
    assert_eq!(cli.state("db"), "two running 1");
}

/// Leaves no memory for a further VM on the first node.
fn fill(one: &Node, agent: &SimAgent) {
    let room = || one.get("/v1/nodes/one").json()["room"].clone();
    let before = room();
    agent.set_memory(64);
    one.until("it is full", || room() != before);
}

#[test]
fn the_command_line_moves_vms_and_volumes_and_forks_on_other_nodes() {
    if !Cli::is_built() {
        return;
    }
    let ([one, _two], [agent, _other]) = two_nodes(Moves::Empty);
    let cli = Cli(&one);
    cli.says("migrate --dry-run web", 0, "web would move live from one to two");
    cli.says("migrate web", 1, "web has not moved to two, and is still on one");
    cli.says("migrate --cancel web", 4, "is not moving");
    cli.says("migrate --restart web", 0, "Moved web with a restart from one to two");
    assert_eq!(cli.state("web"), "two running 2");
    let listed: Value = serde_json::from_str(&cli.run("migrate --list web -o json", 0)).unwrap();
    assert_eq!([&listed[0]["phase"], &listed[1]["phase"]], ["failed", "done"]);

    cli.run("volume create data --size 16M --node one", 0);
    cli.says("volume move data --node two", 0, "Moved data from one to two");
    assert_eq!(one.get(&full("P/volumes/data")).json()["node"], "two");

    cli.says("fork db lost --node three", 3, "blixard node ls");
    assert_eq!(one.get(&format!("{VMS}/lost?wait=gone")).status, 404);
    cli.run("fork db a b --node two", 0);
    fill(&one, &agent);
    cli.run("fork db c d", 0);
    assert_eq!(["a", "b", "c", "d"].map(|name| cli.state(name)), ["two running 1"; 4]);
    assert_eq!(cli.state("db"), "one running 1");
}

#[test]
fn a_followed_log_continues_without_a_gap_or_a_repetition_when_its_vm_has_moved() {
    let ([one, _two], agents) = two_nodes(Moves::Empty);
    let mut logs = agents.each_ref().map(|agent| {
        let mut log = tempfile::tempfile().unwrap();
        log.write_all(b"old\nlast\n").unwrap();
        agent.set_log(id(1).parse().unwrap(), log.try_clone().unwrap());
        log
    });
    let mut followed = BufReader::new(one.open("GET", &format!("{VMS}/web:logs?follow=true&tail=1"), &[], 0));
    assert_eq!(read_head(&mut followed).0, 200);
    assert_eq!(read_chunk(&mut followed).unwrap(), b"last\n");
    logs[1].write_all(b"new\n").unwrap();
    assert_eq!(post(&one, "P/vms/web:suspend", &Value::Null).status, 200);
    assert_eq!(one.get(&full("P/vms/web?wait=suspended")).status, 200);
    expect(&post(&one, "P/vms/web:migrate", &json!({"id": id(10)})), 201, "idle");
    assert_eq!(read_chunk(&mut followed).unwrap(), b"new\n");
    assert_eq!(post(&one, "P/vms/web:stop", &Value::Null).status, 200);
    assert_eq!(read_chunk(&mut followed), None);
}

#[test]
fn a_compose_file_sets_the_idle_time_and_up_lets_paused_services_continue() {
    if !Cli::is_built() {
        return;
    }
    let (node, agent) = founder_with_agent();
    agent.offer_moves(Moves::Stuck);
    let (cli, file) = (Cli(&node), node.folder.path().join("compose.yaml"));
    let compose = |words: &str| cli.run(&format!("compose -f {} {words}", file.display()), 0);
    for (more, ms) in [(", x-blixard: {idle_suspend: 5m}", json!(300_000)), ("", Value::Null)] {
        std::fs::write(&file, format!("name: shop\nservices: {{web: {{image: img{more}}}}}")).unwrap();
        compose("up -d");
        let name = compose("pause").trim().to_owned();
        assert_eq!(vm(&node, &name)["attachments"]["idle_suspend_ms"], ms);
        assert_eq!(cli.state(&name), "one paused 1");
        compose("unpause");
        cli.run(&format!("suspend {name}"), 0);
        compose("up -d");
        assert_eq!(cli.state(&name), "one running 1");
    }
}

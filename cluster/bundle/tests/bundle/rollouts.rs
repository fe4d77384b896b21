//! Rollouts with the real command line and real nodes. The agents are simulated.

use std::time::{Duration, Instant};

use blixard_vmm_api::health::{Health, HealthState};
use serde_json::{Value, json};

use super::host::{Host, three, until};

pub const ROLLOUT: &str = "/v1/projects/default/applications/shop:rollout";
const APPLY: &str = "blixard apply -f shop.yaml";
const ROLLBACK: &str = "blixard apply --rollback=shop";
const STATUS: &str = "blixard rollout status --timeout 120s shop";
/// On a busy machine, a node restarts so slowly that its VMs would be started elsewhere.
const LONG_LEASE: &[&str] = &["--lease", "30000"];

/// Writes the file. The simulated agent reports the state that the health check names.
fn version(host: &Host, command: &str, health: &str, replicas: u32) {
    let app = format!("image: img, replicas: {replicas}, command: {command}, health: {health}");
    host.write("shop.yaml", format!("name: shop\nvms: {{app: {{{app}}}}}"));
}

fn commands(host: &Host) -> Vec<Value> {
    let all = host.get("/v1/projects/default/vms?linearizable=true");
    all["items"].as_array().unwrap().iter().map(|vm| vm["spec"]["command"][0].clone()).collect()
}

fn starts(host: &Host) -> [u64; 2] {
    ["app-1", "app-2"].map(|vm| host.vm(vm)["start"].as_u64().unwrap())
}

fn set_health(host: &Host, vm: &str, state: HealthState) {
    let id = host.vm(vm)["id"].as_str().unwrap().parse().unwrap();
    host.agent.happen(id, |vm| vm.health = Some(Health { state, output: String::new() }));
    until("the node knows the health", || host.vm(vm)["health"]["state"] == json!(state));
}

/// Runs a command until the rollout waits for the health of `app-1`, and kills the client.
fn interrupt(host: &Host, command: &str) {
    let _client = host.spawn(command);
    until("the VM is checked", || host.vm("app-1")["health"]["state"] == "starting");
}

/// Kills client and leader when this many steps have ended, and starts the node again. Returns the number of
/// steps.
fn kill_after(hosts: &mut [Host], command: &str, steps: usize) -> usize {
    let before = hosts[0].get(&format!("{ROLLOUT}?linearizable=true"));
    let leader = loop {
        let name = hosts[0].get("/v1/cluster")["leader"].take();
        if let Some(leader) = hosts.iter().position(|host| name == host.name) {
            break leader;
        }
    };
    let client = hosts[0].spawn(command);
    let mut now = before.clone();
    while now["id"] == before["id"] || now["finished"].as_array().unwrap().len() < steps {
        assert!(now["id"] == before["id"] || now["ended_at_ms"].is_null(), "{now}");
        now = hosts[leader].get(&format!("{ROLLOUT}?after={}", now["version"]));
    }
    drop(client);
    hosts[leader].kill();
    let other = &hosts[(leader + 1) % hosts.len()];
    until("another node leads", || other.get(&format!("{ROLLOUT}?linearizable=true"))["id"].is_u64());
    hosts[leader].start_again();
    until("the rollout ends", || {
        hosts[0].get(&format!("{ROLLOUT}?linearizable=true"))["ended_at_ms"].is_u64()
    });
    hosts[0].get(ROLLOUT)["finished"].as_array().unwrap().len()
}

#[test]
fn a_rollout_and_its_rollback_end_when_client_and_leader_are_killed_at_each_step() {
    let mut hosts = three(LONG_LEASE);
    version(&hosts[0], "one", "healthy", 2);
    hosts[0].good(APPLY);
    version(&hosts[0], "two", "healthy", 3);
    for step in 0..=8 {
        let before = starts(&hosts[0]);
        assert_eq!(kill_after(&mut hosts, APPLY, step), 8);
        assert!(hosts[0].good(STATUS).starts_with("created app-3\nchanged app-1\nchanged app-2\n"));
        assert_eq!(commands(&hosts[0]), ["two"; 3], "step {step}");

        assert_eq!(kill_after(&mut hosts, ROLLBACK, step), 8);
        hosts[0].good(STATUS);
        assert_eq!(commands(&hosts[0]), ["one"; 2], "step {step}");
        assert_eq!(starts(&hosts[0]), before.map(|start| start + 2), "step {step}");
    }
}

#[test]
fn a_bad_version_is_taken_back_when_client_and_leader_are_killed_at_each_step() {
    let mut hosts = three(LONG_LEASE);
    version(&hosts[0], "good", "healthy", 2);
    hosts[0].good(APPLY);
    version(&hosts[0], "bad", "unhealthy", 2);
    for step in 0..=3 {
        assert_eq!(kill_after(&mut hosts, APPLY, step), 3);
        hosts[0].fails(STATUS, "It has its earlier configuration again, and 1 other VM was not changed");
        assert_eq!(commands(&hosts[0]), ["good"; 2], "step {step}");
        assert_eq!(starts(&hosts[0])[1], 1, "step {step}");
        hosts[0].good("blixard wait --for healthy app-1 app-2");
    }
}

#[test]
fn a_change_that_was_already_taken_back_is_not_blamed_on_the_image() {
    let host = Host::first(&[]);
    version(&host, "good", "starting", 1);
    host.good(APPLY);
    set_health(&host, "app-1", HealthState::Healthy);
    version(&host, "bad", "starting", 1);
    interrupt(&host, APPLY);
    until("the change is recorded", || host.get(ROLLOUT)["finished"].as_array().unwrap().len() == 2);
    host.good("blixard update app-1 -- good");
    let id = host.vm("app-1")["id"].as_str().unwrap().parse().unwrap();
    let health = Some(Health { state: HealthState::Unhealthy, output: String::new() });
    host.agent.happen(id, |vm| vm.health = health);
    host.fails(STATUS, "It has its earlier configuration again\n");
}

#[test]
fn a_repeated_rollback_does_not_undo_the_interrupted_one() {
    let host = Host::first(&[]);
    for is_finished in [true, false] {
        version(&host, "good", "starting", 1);
        host.good(&format!("blixard delete -f shop.yaml; {APPLY}"));
        version(&host, "bad", "healthy", 1);
        host.good(APPLY);
        interrupt(&host, ROLLBACK);
        if is_finished {
            set_health(&host, "app-1", HealthState::Healthy);
            host.good(STATUS);
            assert!(host.good(ROLLBACK).contains("repeats an interrupted rollback"));
        } else {
            let (first, client) = (host.get(ROLLOUT)["id"].clone(), host.spawn(ROLLBACK));
            until("it is replaced", || host.get(ROLLOUT)["id"] != first);
            set_health(&host, "app-1", HealthState::Healthy);
            assert_eq!(client.wait(), 0);
        }
        assert_eq!(commands(&host), ["good"]);
        host.good(ROLLBACK);
        assert_eq!(commands(&host), ["bad"]);
    }
}

#[test]
fn a_rollout_that_replaces_another_goes_back_to_the_last_version_that_worked() {
    let host = Host::first(&[]);
    version(&host, "good", "healthy", 2);
    host.good(APPLY);
    version(&host, "unsure", "starting", 2);
    interrupt(&host, APPLY);
    host.fails(&format!("{APPLY} --timeout 1s"), "earlier configuration again");
    assert_eq!(commands(&host), ["good"; 2]);

    host.good("blixard wait --for healthy app-1");
    let first = host.spawn(APPLY);
    until("the VM is checked", || host.vm("app-1")["health"]["state"] == "starting");
    version(&host, "bad", "unhealthy", 2);
    host.fails(APPLY, "earlier configuration again");
    assert_eq!(first.wait(), 4);
    assert_eq!((commands(&host), starts(&host)[1]), (vec![json!("good"); 2], 1));
}

#[test]
fn the_last_healthy_replica_gets_no_version_that_fails_on_another() {
    let host = Host::first(&[]);
    version(&host, "good", "healthy", 2);
    host.good(APPLY);
    set_health(&host, "app-2", HealthState::Unhealthy);
    version(&host, "bad", "unhealthy", 2);
    host.fails(APPLY, "\"app-2\" does not work after the change");
    host.good("blixard wait --for healthy app-2");
    version(&host, "bad", "unhealthy", 3);
    for _ in 0..2 {
        host.fails(APPLY, "\"app-1\" was not changed");
    }
    host.good(ROLLBACK);
    assert_eq!((commands(&host), starts(&host)), (vec![json!("good"); 2], [1, 3]));
}

#[test]
fn apply_compares_the_file_with_what_runs_and_keeps_what_the_file_does_not_say() {
    let host = Host::first(&[]);
    version(&host, "one", "healthy", 1);
    host.good(&format!("{APPLY}; blixard stop app-1; blixard start --rescue app-1"));
    assert_eq!(host.good(APPLY), "changed app-1\n");
    assert_eq!(host.vm("app-1")["rescue"], Value::Null);
    version(&host, "two", "healthy", 1);
    host.good("blixard update app-1 -- two");
    assert_eq!(host.good(APPLY), "changed app-1\n");
    assert_eq!(host.vm("app-1")["next_start"], Value::Null);

    host.good("blixard update --now --on-node-loss wait --priority 900 --cold --cmdline quiet app-1");
    let (mut spec, rollout) = (host.vm("app-1")["spec"].take(), host.get(ROLLOUT));
    assert_eq!(host.good(APPLY), "shop is up to date.\n");
    assert_eq!(host.get(ROLLOUT), rollout, "nothing is written");
    version(&host, "three, stop_grace_period: 1m", "healthy", 1);
    host.good(APPLY);
    (spec["command"], spec["stop_grace_ms"]) = (json!(["three"]), json!(60_000));
    assert_eq!(host.vm("app-1")["spec"], spec);
    version(&host, "three, on_node_loss: restart", "healthy", 1);
    host.good(APPLY);
    assert_eq!(host.vm("app-1")["spec"]["placement"]["on_node_loss"], "restart");

    host.good("blixard stop app-1");
    host.agent.set_manner(blixard_tests::sim_agent::Manner::Manual);
    version(&host, "four", "healthy", 1);
    host.fails(&format!("{APPLY} --timeout 1s"), "was not ready");
    host.good("blixard rm -f --no-wait app-1");
    host.fails(&format!("{APPLY} --timeout 1s"), "still removes the earlier one");
}

#[test]
fn a_removed_replica_comes_back_unless_a_user_has_given_it_up() {
    let host = Host::first(&[]);
    version(&host, "one", "healthy", 3);
    host.good(&format!("{APPLY} -p gone; {APPLY} -p stopped; {APPLY} -p full; {APPLY}; blixard scale app=2"));
    host.good("blixard rm -f -p gone app-1 app-2 app-3; blixard stop -p stopped app-1; blixard rename -p stopped app-2 old");
    host.good("blixard rm -p stopped app-1; blixard rm -f -p full app-1; blixard quota set -p full --vms 2");
    version(&host, "bad", "unhealthy", 2);
    host.fails(APPLY, "earlier configuration again");
    host.good("blixard rm -f app-2");
    until("the replica is back", || host.vm("app-2")["phase"] == "running");
    until("the problem is known", || host.shell(&format!("{STATUS} -p full")).1.contains("quota"));
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(commands(&host), ["one"; 2]);
    assert_eq!(["gone", "stopped"].map(|project| host.list(&format!("ps -a -p {project}")).len()), [0, 2]);
}

#[test]
fn the_replicas_of_a_lost_host_move_together_unless_one_of_their_group_has_data_there() {
    let mut hosts = three(&[]);
    for host in &hosts {
        host.agent.netd(|netd| netd.lacks_wireguard = true);
    }
    until("there is no mesh", || hosts[0].good("blixard -o name cluster mesh").trim().is_empty());
    let file = "services: {web: {image: img, command: a, scale: 2, x-on_node_loss: restart}, \
        worker: {image: img, command: b, x-on_node_loss: restart}}";
    hosts[0].write("compose.yaml", file);
    hosts[0].write("data.yaml", file.replace("command: b, x-on_node_loss: restart", "command: b"));
    hosts[0].good("blixard node cordon n1 n2; blixard compose -f data.yaml -p data up -d");
    hosts[0].good("blixard compose -p shop up -d; blixard node uncordon n1 n2");
    drop(hosts.pop());
    let nodes = |app: &str| {
        ["web-1", "web-2", "worker-1"].map(|vm| hosts[0].vm(&format!("{app}-{vm}"))["node"].take())
    };
    until("they run elsewhere", || nodes("shop").iter().all(|node| node == "n1" || node == "n2"));
    let [first, others @ ..] = nodes("shop");
    assert_eq!(others, [first.clone(), first]);
    assert_eq!(nodes("data")[1..], ["n3"; 2]);
}

#[test]
fn steps_have_the_rights_of_their_author_and_continue_when_its_token_is_revoked() {
    let address = super::host::free_address();
    let host = Host::first(&["--address", &address]);
    host.good("blixard -q token create ci --role user -p default >ci 2>/dev/null");
    host.good("blixard -q token create other --role viewer -p default >other 2>/dev/null");
    let with = |token: &str, command: &str| format!("{command} -H https://{address} --token $(cat {token})");
    host.write("shop.yaml", "name: shop\nquota: {vms: 99}");
    host.fails(&with("ci", APPLY), "quota:set");
    host.fails(&with("other", STATUS), "only administrators");
    version(&host, "good", "healthy", 2);
    host.good(&with("ci", APPLY));
    let audit = host.good("blixard audit");
    assert!(
        audit.lines().any(|line| ["token:ci", "vm:create", "app-2"].iter().all(|part| line.contains(part))),
        "{audit}"
    );

    version(&host, "slow", "starting", 2);
    interrupt(&host, &with("ci", APPLY));
    host.good("blixard token rm ci");
    set_health(&host, "app-1", HealthState::Healthy);
    until("the other VM is checked", || host.vm("app-2")["health"]["state"] == "starting");
    set_health(&host, "app-2", HealthState::Healthy);
    host.good(STATUS);
    assert_eq!(commands(&host), ["slow"; 2]);
}

#[test]
fn a_program_can_roll_out_and_back_with_the_api_alone() {
    let host = Host::first(&[]);
    let order = |command: &str, vms: Value| {
        let spec = json!({ "image": "img", "command": [command], "health": { "command": ["healthy"] } });
        let services = json!([{ "name": "app", "vms": vms, "spec": spec }]);
        json!({ "goal": "apply", "application": { "name": "shop", "services": services } })
    };
    for (wrong, reason) in [
        (order("one", json!(["a", "a"])), "occurs twice"),
        (order("one", json!(["a/b"])), "services[0].vms"),
        (order("one", (0..5000).map(|number| format!("a-{number}")).collect()), "at most 4000"),
        (json!({ "goal": "apply" }), "required"),
        (json!({ "goal": "rollback" }), "kept nothing"),
    ] {
        let refusal = host.request("POST", ROLLOUT, wrong.to_string().as_bytes()).to_string();
        assert!(refusal.contains(reason), "{reason}: {refusal}");
    }
    let back = json!({ "goal": "rollback" });
    for (body, command) in [
        (order("one", json!(["a"])), "one"),
        (order("two", json!(["a"])), "two"),
        (back.clone(), "one"),
        (back, "one"),
    ] {
        assert!(host.request("POST", ROLLOUT, body.to_string().as_bytes())["id"].is_u64());
        host.good(STATUS);
        assert_eq!(commands(&host), [command]);
    }
}

#[test]
fn a_stop_or_a_released_client_ends_a_rollout_before_it_reaches_the_next_replica() {
    let host = Host::first(&[]);
    version(&host, "good", "healthy", 2);
    host.good(APPLY);
    version(&host, "unsure", "starting", 2);
    interrupt(&host, APPLY);
    let revision = |complete| json!({ "content": "{}", "complete": complete }).to_string();
    let path = ROLLOUT.trim_end_matches(":rollout");
    host.request("PUT", path, revision(false).as_bytes());
    host.fails(STATUS, "an older client");
    host.request("PUT", path, revision(true).as_bytes());
    host.good(&format!("{STATUS}; blixard wait --for healthy app-1"));

    interrupt(&host, APPLY);
    host.good("blixard stop app-1");
    host.fails("blixard rollout status --timeout 0s shop", "another command has stopped");
    assert_eq!((commands(&host), starts(&host)[1]), (vec![json!("good"); 2], 1));
    assert_eq!(host.vm("app-1")["desired"], "stopped");
}

#[test]
fn a_rollback_whose_failure_the_user_has_seen_can_be_undone() {
    let host = Host::first(&[]);
    for (command, health) in [("old", "unhealthy"), ("new", "healthy")] {
        version(&host, command, health, 1);
        host.good(APPLY);
    }
    host.fails(ROLLBACK, "earlier configuration again");
    host.good(ROLLBACK);
    assert_eq!(commands(&host), ["new"]);
}

#[test]
fn another_time_to_shut_down_is_stored_and_repeats_no_finished_work() {
    let host = Host::first(&[]);
    version(&host, "migrate", "none", 1);
    host.good(APPLY);
    host.finish("app-1");
    version(&host, "migrate, stop_grace_period: 1m", "none", 1);
    assert_eq!(host.good(&format!("blixard diff -f shop.yaml; {APPLY}")), "shop is up to date.\n");
    let vm = host.vm("app-1");
    assert_eq!([&vm["start"], &vm["spec"]["stop_grace_ms"]], [1, 60_000]);
    host.fails(ROLLBACK, "no earlier revision");
}

#[test]
fn a_user_who_may_not_change_vms_cannot_erase_the_way_back() {
    let address = super::host::free_address();
    let host = Host::first(&["--address", &address]);
    host.good("blixard -q token create weak --role user -p default >weak 2>/dev/null");
    let actions = r#"[Action::"vm:update", Action::"vm:delete"]"#;
    let policy = json!({ "text": format!("forbid(principal, action in {actions}, resource);") });
    assert!(host.request("PUT", "/v1/policies/weak", policy.to_string().as_bytes())["error"].is_null());
    let weak = format!("blixard -H https://{address} --token $(cat weak)");
    version(&host, "good", "healthy", 1);
    host.good(APPLY);
    version(&host, "unsure", "starting", 1);
    interrupt(&host, APPLY);
    version(&host, "bad", "unhealthy", 1);
    host.fails(&format!("{weak} apply -f shop.yaml"), "vm:update");
    host.fails(APPLY, "earlier configuration again");
    assert_eq!(commands(&host), ["good"]);

    // As in version 0.1.0, only the removal fails for this user.
    let _client = host.spawn(&format!("{weak} run --rm --name once img work"));
    until("the VM runs", || host.vm("once")["phase"] == "running");
}

#[test]
fn a_health_check_counts_even_if_the_agent_reports_it_late() {
    let host = Host::first(&[]);
    until("the report comes within the two seconds for a VM without a check", || {
        version(&host, "good", "healthy", 1);
        host.good(APPLY);
        version(&host, "bad", "late", 1);
        let (client, begin) = (host.spawn(&format!("{APPLY} --timeout 3s")), Instant::now());
        until("it runs", || commands(&host) == ["bad"] && host.vm("app-1")["phase"] == "running");
        std::thread::sleep(Duration::from_millis(200));
        set_health(&host, "app-1", HealthState::Starting);
        let is_in_time = begin.elapsed() < Duration::from_secs(2);
        assert!(client.wait() == 6 || !is_in_time);
        is_in_time
    });
    assert_eq!(commands(&host), ["good"]);
}

/// Applies one replica with this port.
fn with_port(host: &Host, port: &str) {
    host.write(
        "shop.yaml",
        format!("name: shop\nvms: {{app: {{image: img, replicas: 1, ports: ['{port}']}}}}"),
    );
    host.good(APPLY);
}

#[test]
fn a_port_passes_to_a_service_and_back_in_one_step_and_keeps_its_scope() {
    let host = Host::first(&[]);
    with_port(&host, "127.0.0.1:18080:80");
    host.fails("blixard scale app=2", "--publish-scope cluster app-1");
    assert!(host.list("service ls").is_empty());
    host.good(&format!("blixard update --publish-scope cluster app-1; blixard scale app=2; {APPLY}"));
    let port = host.vm("app-1")["attachments"]["ports"][0].take();
    assert_eq!((&port["host"], &port["scope"]), (&json!(18080), &json!("cluster")));

    let events = host.list("events");
    let revisions = |name: &str, actions: &[&str]| -> Vec<&Value> {
        let of_it = events.iter().filter(|it| it["name"] == name);
        of_it.filter(|it| actions.iter().any(|one| it["action"] == *one)).map(|it| &it["revision"]).collect()
    };
    assert_eq!(revisions("shop-app", &["created", "changed"]), revisions("app-1", &["changed"])[1..]);
}

#[test]
fn scaling_does_not_take_a_port_past_a_hook() {
    let settings = tempfile::NamedTempFile::new().unwrap();
    let hook = "[[hooks]]\nname = 'ports'\non = ['before-create']\ncommand = ['/bin/sh', '-c', 'true']";
    std::fs::write(&settings, hook).unwrap();
    let host = Host::first(&["--config", settings.path().to_str().unwrap()]);
    with_port(&host, "18080:80");
    host.fails("blixard scale app=2", "before-publish");
    assert!(host.list("service ls").is_empty());
    assert_eq!(host.vm("app-1")["generation"], 1);
}

#[test]
fn a_file_whose_service_would_be_refused_changes_nothing() {
    let host = Host::first(&[]);
    let write = |entry: &str, port: &str| {
        let vms = format!("{entry}: {{image: img, replicas: 2, ports: ['{port}'], env: {{PORT: '{port}'}}}}");
        host.write("shop.yaml", format!("name: shop\nvms: {{{vms}}}"));
    };
    let seen = || json!([host.list("service ls")[1]["spec"], host.vm("app-1")["generation"]]);
    write("app", "18080:80");
    host.good(&format!("{APPLY}; blixard service create other --selector app=other -p 18081:80"));
    let before = seen();
    for entry in ["app", "renamed"] {
        write(entry, "18081:81");
        host.fails(&format!("{APPLY} --prune"), "18081");
        assert_eq!(seen(), before, "{entry}");
    }
    write("renamed", "18080:81");
    host.good("blixard service create shop-renamed --selector app=other");
    host.fails(&format!("{APPLY} --prune"), "shop-renamed");
    assert_eq!(seen(), before);
    host.good("blixard service rm shop-renamed");
    host.good(&format!("{APPLY} --prune"));
    assert_eq!(host.list("service ls")[1]["name"], "shop-renamed");
}

#[test]
fn ports_pass_between_the_entries_of_a_file() {
    let host = Host::first(&[]);
    let apply = |entries: &[(&str, u32, &str)]| {
        let entry = |(name, replicas, port): &(&str, u32, &str)| {
            format!("  {name}: {{image: img, replicas: {replicas}, ports: ['{port}']}}\n")
        };
        host.write(
            "shop.yaml",
            format!("name: shop\nvms:\n{}", entries.iter().map(entry).collect::<String>()),
        );
        host.good(&format!("{APPLY} --prune"));
        let services = host.list("service ls");
        services.iter().map(|it| it["spec"]["ports"][0]["host"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    apply(&[("a", 2, "18090-18091:80-81")]);
    assert_eq!(apply(&[("a", 2, "18090:80"), ("b", 1, "18091:80")]), [18090]);
    assert_eq!(apply(&[("a", 2, "18091:80"), ("b", 2, "18090:80")]), [18091, 18090]);
    assert_eq!(apply(&[("a", 2, "18090:80"), ("b", 2, "18091:80")]), [18090, 18091]);
    // The service comes first, so the VM chooses the next port.
    assert_eq!(apply(&[("c", 1, "18092-18099:80"), ("d", 2, "18092:80")]), [18092]);
}

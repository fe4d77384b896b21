//! Independent services and VMs do not wait for each other, and no list is read for each of them.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex};

use blixard_api::rollout::progress::{Order, Progress};
use blixard_api::{Client, client};
use blixard_tests::sim_agent::Manner;
use blixard_vmm_api::health::{Health, HealthState};
use blixard_workflow::run::Runner;
use serde_json::{Value, json};

use super::host::{Host, until};

const UP: &str = "blixard compose up -d";

/// Writes a compose file with the services `s1` to `sCOUNT`, and further lines. `@` stands for the number.
fn compose(host: &Host, count: usize, fields: &str, more: &str) {
    let service = |number: usize| {
        format!("  s{number}: {{image: img, mem_limit: 64m, {}}}\n", fields.replace('@', &number.to_string()))
    };
    let services: String = (1..=count).map(service).collect();
    host.write("compose.yaml", format!("name: shop\nservices:\n{services}{more}"));
}

fn vms(host: &Host) -> Vec<Value> {
    host.get("/v1/projects/default/vms")["items"].as_array().unwrap().clone()
}

fn count(host: &Host, pointer: &str, value: &str) -> usize {
    vms(host).iter().filter(|vm| vm.pointer(pointer).is_some_and(|it| it == value)).count()
}

fn roomy() -> Host {
    let host = Host::first(&[]);
    host.good("blixard node set n1 --overcommit-cpu 100000 --overcommit-memory 1000 --overcommit-disk 10000");
    host
}

fn set_health(host: &Host, vm: &Value, state: HealthState) {
    let id = vm["id"].as_str().unwrap().parse().unwrap();
    host.agent.happen(id, |vm| vm.health = Some(Health { state, output: String::new() }));
}

/// Lets the agent follow its plan again. It does so when the plan changes.
fn release(host: &Host) {
    host.agent.set_manner(Manner::Prompt);
    host.good("blixard run -d -p other -m 64M img");
}

#[test]
fn twenty_services_change_and_stop_together_and_apart_from_one_that_depends_on_them() {
    let host = roomy();
    let write = |command: &str, health: &str| {
        let check = |health| format!("command: {command}, healthcheck: {{test: [CMD, {health}]}}");
        let front = format!("  front: {{image: img, depends_on: [s1, s20], {}}}", check("healthy"));
        compose(&host, 20, &check(health), &front);
    };
    let addresses = || Vec::from_iter(vms(&host).iter().map(|vm| vm["addresses"][0].clone()));
    write("old", "healthy");
    host.good(UP);
    let before = addresses();

    write("new", "starting");
    let client = host.spawn(UP);
    until("all are checked at once", || count(&host, "/health/state", "starting") == 20);
    assert_eq!(host.vm("shop-front-1")["spec"]["command"], json!(["old"]));
    vms(&host).iter().for_each(|vm| set_health(&host, vm, HealthState::Healthy));
    assert_eq!(client.wait(), 0);
    assert_eq!((count(&host, "/spec/command/0", "new"), addresses()), (21, before));

    // One failure takes back only what has failed, and no later service is touched.
    write("newer", "starting");
    let client = host.spawn(UP);
    until("all are checked again", || count(&host, "/health/state", "starting") == 20);
    for vm in vms(&host) {
        let is_bad = vm["name"] == "shop-s3-1" || vm["name"] == "shop-s4-1";
        set_health(&host, &vm, if is_bad { HealthState::Unhealthy } else { HealthState::Healthy });
    }
    assert_eq!(client.wait(), 1);
    host.fails(
        "blixard rollout status shop",
        "earlier configuration again. These VMs have failed too: shop-s4-1",
    );
    assert_eq!(["new", "newer"].map(|it| count(&host, "/spec/command/0", it)), [3, 18]);

    host.agent.set_manner(Manner::Manual);
    let client = host.spawn("blixard compose down");
    until("the first stop is asked for", || count(&host, "/desired", "stopped") > 0);
    assert_eq!(count(&host, "/desired", "running"), 20);
    host.finish_quietly("shop-front-1");
    until("it is removed", || host.vm("shop-front-1")["desired"] == "gone");
    until("all others stop at once", || {
        host.agent.finish_removals();
        count(&host, "/desired", "stopped") == 20
    });
    release(&host);
    assert_eq!((client.wait(), vms(&host).len()), (0, 0));
}

#[test]
fn a_replaced_vm_does_not_stay_away_until_another_has_shut_down() {
    let host = roomy();
    compose(&host, 2, "command: old, healthcheck: {test: [CMD, healthy]}", "");
    host.good(UP);
    compose(&host, 2, "command: new, healthcheck: {test: [CMD, healthy]}", "");
    host.agent.set_manner(Manner::Manual);
    let client = host.spawn(UP);
    until("both stop", || count(&host, "/desired", "stopped") == 2);
    host.finish_quietly("shop-s2-1");
    until("one is created again", || {
        host.agent.finish_removals();
        count(&host, "/spec/command/0", "new") == 1
    });
    assert_eq!(host.vm("shop-s1-1")["phase"], "running");
    release(&host);
    assert_eq!(client.wait(), 0);
}

#[test]
fn services_that_pass_on_a_port_or_an_address_keep_the_order_of_the_file() {
    let host = roomy();
    let service = |name: &str, fields: &str| {
        format!("  {name}: {{image: img, healthcheck: {{test: [CMD, healthy]}}, {fields}}}\n")
    };
    let write = |services: &[String]| {
        let networks = "networks: {front: {}, back: {}}";
        host.write("compose.yaml", format!("name: shop\n{networks}\nservices:\n{}", services.concat()));
    };
    let of_version = |command: &str, port: &str| {
        vec![
            service("a", &format!("command: {command}, networks: [back], ports: ['{port}:80']")),
            service("b", &format!("command: {command}, networks: {{front: {{priority: 1}}, back: {{}}}}")),
        ]
    };
    write(&of_version("old", "18080"));
    host.good(UP);
    let address = host.vm("shop-a-1")["addresses"][0].clone();
    write(&[of_version("new", "18081"), vec![service("c", "ports: ['18080:80']")]].concat());
    let output = host.good(UP);
    let lines = Vec::from_iter(output.lines().filter(|line| line.ends_with("-1")));
    assert_eq!(lines[..2], ["removed shop-a-1", "created shop-a-1"], "{output}");
    assert_eq!(host.vm("shop-a-1")["addresses"][0], address);
    assert_eq!(host.vm("shop-c-1")["attachments"]["ports"][0]["host"], 18080);
}

#[test]
fn a_rate_limit_only_slows_many_services_down() {
    let settings = tempfile::NamedTempFile::new().unwrap();
    let limits = "[rate-limits]\nburst-seconds = 1\nper-action = {'vm:create' = 2}";
    std::fs::write(&settings, limits).unwrap();
    let address = super::host::free_address();
    let host = Host::first(&["--address", &address, "--config", settings.path().to_str().unwrap()]);
    host.good("blixard -q token create ci --role user -p default >ci 2>/dev/null");
    compose(&host, 10, "cpus: 0.1", "");
    host.good(&format!("{UP} -H https://{address} --token $(cat ci)"));
    assert_eq!(count(&host, "/phase", "running"), 10);
}

#[test]
fn commands_ask_all_their_vms_before_they_wait_for_one() {
    let host = roomy();
    host.write("shop.yaml", "name: shop\nvms: {v: {image: img, memory: 64M, disk: 64M, replicas: 40}}");
    host.good("blixard apply -f shop.yaml");
    for (command, desired) in [("stop", "stopped"), ("start", "running"), ("rm -f", "gone")] {
        host.agent.set_manner(Manner::Manual);
        let client = host.spawn(&format!("blixard -q {command} $(blixard ps -aq) >/dev/null"));
        until(command, || count(&host, "/desired", desired) == 40);
        release(&host);
        assert_eq!(client.wait(), 0, "{command}");
    }
}

/// Passes the connections of the socket `counted` to the node. Returns the first line of each request.
fn counted(host: &Host) -> Arc<Mutex<Vec<String>>> {
    let listener = UnixListener::bind(host.folder.path().join("counted")).unwrap();
    let (node, lines) = (host.folder.path().join("socket"), Arc::new(Mutex::new(vec![])));
    let seen = Arc::clone(&lines);
    std::thread::spawn(move || {
        for mut near in listener.incoming().flatten() {
            let (mut far, mut first) = (UnixStream::connect(&node).unwrap(), [0; 200]);
            let length = near.read(&mut first).unwrap();
            let line = String::from_utf8_lossy(&first[..length]).lines().next().unwrap_or_default().into();
            seen.lock().unwrap().push(line);
            far.write_all(&first[..length]).unwrap();
            for (mut from, mut to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                std::thread::spawn(move || {
                    std::io::copy(&mut from, &mut to).ok();
                    to.shutdown(std::net::Shutdown::Both).ok();
                });
            }
        }
    });
    lines
}

#[test]
fn commands_ask_once_for_what_many_things_share() {
    let host = roomy();
    let seen = counted(&host);
    let requests = |command: &str| {
        host.good(&format!("blixard -H $PWD/counted {command}"));
        std::mem::take(&mut *seen.lock().unwrap())
    };
    let unchanged = [2, 12].map(|services| {
        compose(&host, services, "pull_policy: never", "");
        host.good(UP);
        host.good(&format!("for p in $(seq {services}); do blixard quota set -p p$p --vms 5; done"));
        [requests("compose up -d").len(), requests("ps -Aq").len()]
    });
    assert_eq!(unchanged[0], unchanged[1]);
    let run = requests("run -d -m 64M img");
    assert!(run.len() <= 2 && run[0].starts_with("POST /v1/projects/default/vms"), "{run:?}");
}

fn order(goal: &str, services: usize, command: &str) -> Order {
    let service = |number| {
        let spec = json!({
            "image": "img", "memory_mib": 64, "command": [command], "health": { "command": ["healthy"] },
            "labels": { "blixard.app": "shop", "blixard.service": format!("s{number}") },
        });
        let attachments = json!({ "mounts": [{ "volume": format!("d{number}"), "path": "/data" }] });
        json!({
            "name": format!("s{number}"), "vms": [format!("s{number}")], "spec": spec, "fresh_root": true,
            "attachments": attachments,
        })
    };
    let volumes = Vec::from_iter((0..services).map(|number| json!({ "name": format!("d{number}") })));
    let services = Vec::from_iter((0..services).map(service));
    let application = json!({ "name": "shop", "together": true, "services": services, "volumes": volumes });
    serde_json::from_value(
        json!({ "goal": goal, "application": application, "options": { "volumes": true } }),
    )
    .unwrap()
}

/// Advances a rollout to its end. Returns how often its progress had to be stored.
async fn finish(runner: Runner<'_>, mut progress: Progress) -> usize {
    for stored in 1.. {
        let advance = runner.advance(&progress).await;
        assert_eq!(advance.error, None);
        progress.apply(&advance);
        if advance.has_ended {
            return stored;
        }
    }
    0
}

#[tokio::test]
async fn a_rollout_of_twelve_services_has_the_rounds_and_lists_of_one_with_three() {
    let host = roomy();
    let seen = counted(&host);
    let client = Client::new(client::Host::Unix(host.folder.path().join("counted")));
    let mut costs = vec![];
    for services in [3, 12] {
        for (goal, command) in [("apply", "old"), ("apply", "new"), ("remove", "new")] {
            let order = order(goal, services, command);
            let rounds = finish(Runner::new(&client, "default".into(), &order), Progress::default()).await;
            let is_list = |line: &&String| {
                let path = line.split([' ', '?']).nth(1).unwrap();
                let kinds = ["/vms", "/volumes", "/images", "/nodes", "/kept-disks", "/shop"];
                line.starts_with("GET") && kinds.iter().any(|kind| path.ends_with(kind))
            };
            costs.push((rounds, std::mem::take(&mut *seen.lock().unwrap()).iter().filter(is_list).count()));
        }
        until("the volumes are gone", || host.get("/v1/projects/default/volumes")["items"] == json!([]));
    }
    for ((rounds, lists), many) in costs[..3].iter().zip(&costs[3..]) {
        // A busy node may have a request repeated. A list for each service would add nine.
        assert!(many.0 == *rounds && many.1 < lists + 5, "{costs:?}");
    }
}

#[tokio::test]
async fn stored_steps_that_replace_one_service_after_the_other_still_end() {
    let host = roomy();
    let client = Client::new(client::Host::Unix(host.folder.path().join("socket")));
    let (old, new) = (order("apply", 2, "old"), order("apply", 2, "new"));
    finish(Runner::new(&client, "default".into(), &old), Progress::default()).await;
    let runner = Runner::new(&client, "default".into(), &new);
    // Release 0.2.0 has stored them in this order.
    let mut steps = runner.advance(&Progress::default()).await.steps.unwrap();
    steps.sort_by_key(|step| (step.name != "shop", step.name.clone()));
    steps.iter_mut().for_each(|step| step.parallel = false);
    // Its leader has ended between a removal and the creation that follows it.
    let removal = steps.iter().position(|step| step.view(None).action == "remove_vm").unwrap();
    let mut progress = Progress { steps: Some(steps[..=removal].to_vec()), ..Progress::default() };
    while !progress.remaining().is_empty() {
        progress.apply(&runner.advance(&progress).await);
    }
    finish(runner, Progress { steps: Some(steps), ..progress }).await;
    assert_eq!(count(&host, "/spec/command/0", "new"), 2);
}

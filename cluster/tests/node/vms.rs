//! The life of VMs through the API, with a simulated agent.

use crate::common::{Answer, Node, VMS, create, id};
use blixard_agent_api::{Phase, Run, Start};
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::json;

#[test]
fn a_vm_goes_through_its_whole_life_cycle() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let made = node.post(VMS, &create(1, "web"));
    assert_eq!(made.status, 201, "{}", made.text());
    assert_eq!(node.post(VMS, &create(1, "web")).status, 200, "asked again");
    assert_eq!(made.json()["addresses"][0], "10.88.0.2");

    let ready = node.get(&format!("{VMS}/web?wait=ready&timeout_ms=20000")).json();
    assert_eq!(
        (&ready["phase"], &ready["node"], &ready["start"]),
        (&json!("running"), &json!("one"), &json!(1))
    );
    for moment in ["request_us", "applied_us", "planned_us"] {
        assert!(ready["timing"][moment].is_u64(), "{ready}");
    }
    assert!(ready["timing"]["request_us"].as_u64() <= ready["timing"]["applied_us"].as_u64());
    assert!(ready["timing"]["applied_us"].as_u64() <= ready["timing"]["planned_us"].as_u64());
    assert_eq!(ready["memory_bytes"], 64 << 20);

    let plan = agent.plan();
    assert_eq!((plan.vms.len(), plan.vms[0].start, plan.vms[0].run), (1, Start(1), Run::Running));
    assert_eq!(plan.networks[0].name, "default");
    let nic = plan.vms[0].nic.as_ref().unwrap();
    assert_eq!(nic.addresses[0], ("10.88.0.2".parse().unwrap(), 32));

    assert_eq!(node.delete(&format!("{VMS}/web")).status, 409, "it runs");
    let stopping = node.post(&format!("{VMS}/web:stop"), &json!({"grace_ms": 700}));
    assert_eq!(stopping.json()["desired"], "stopped");
    let stopped = node.get(&format!("{VMS}/web?wait=stopped")).json();
    assert_eq!(stopped["exit"]["kind"], "power_off");
    assert_eq!(agent.plan().vms[0].run, Run::Stopped { grace_ms: 700 });

    assert_eq!(node.ask("POST", &format!("{VMS}/web:start"), &[], b"").json()["start"], 2);
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).json()["phase"], "running");

    assert_eq!(node.delete(&format!("{VMS}/web?force=true")).status, 202);
    assert_eq!(node.get(&format!("{VMS}/web?wait=gone")).status, 404);
    assert!(agent.plan().vms.is_empty());
    node.create(2, "web");
}

#[test]
fn a_long_preparation_becomes_visible_without_a_further_report() {
    let (node, agent) = Node::with_agent(Manner::Manual);
    node.create(1, "web");
    let plan = agent.wait_for_plan(|plan| !plan.vms.is_empty()).unwrap();
    assert!(agent.happen(plan.vms[0].vm, |vm| vm.phase = Phase::Preparing));
    let answer = node.get(&format!("{VMS}/web?wait=preparing&timeout_ms=20000"));
    assert_eq!(answer.json()["phase"], "preparing", "{}", answer.text());
}

#[test]
fn new_name_servers_reach_the_plan_and_running_guests() {
    let mut node = Node::with_arguments(&["--resolver", "192.0.2.1"]);
    let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    node.add_content();
    node.create(1, "web");
    node.get(&format!("{VMS}/web?wait=ready&timeout_ms=20000"));
    let uses = |server: &str| {
        let servers = [server.parse::<std::net::IpAddr>().unwrap()];
        agent.wait_for_plan(|plan| plan.vms.iter().any(|vm| vm.resolvers == servers)).is_some()
    };
    assert!(uses("192.0.2.1"));

    node.configure(&["--resolver", "192.0.2.2"]);
    assert!(node.terminate());
    node.start();
    assert!(uses("192.0.2.2"));
    let told = || String::from_utf8_lossy(&agent.received(id(1).parse().unwrap())).into_owned();
    node.until("the guest is told", || told().contains("nameserver 192.0.2.2\n"));
    let before = told().len();
    let noted = || std::fs::read_to_string(node.folder.path().join("state/resolv.conf")).unwrap_or_default();
    node.until("this is noted", || noted().contains("192.0.2.2"));
    assert!(node.terminate());
    node.start();
    node.create(2, "later");
    node.get(&format!("{VMS}/later?wait=ready&timeout_ms=20000"));
    assert_eq!(told().len(), before, "it is not told again");
}

#[test]
fn a_fork_of_a_running_vm_shows_its_parent() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "web");
    node.get(&format!("{VMS}/web?wait=ready&timeout_ms=20000"));
    let fork = |of: &str, body| node.post(&format!("{VMS}/{of}:fork"), &body);
    let made = fork("web", json!({"id": id(2), "name": "copy"}));
    assert_eq!(made.status, 201, "{}", made.text());
    let view = made.json();
    assert_eq!((&view["name"], &view["forked_from"]), (&json!("copy"), &json!(id(1))));
    assert_ne!(view["addresses"][0], "10.88.0.2");
    assert_eq!(fork("web", json!({"id": id(2), "name": "copy"})).status, 200, "asked again");
    assert!(node.get(&format!("{VMS}/web")).json().get("forked_from").is_none());
    let together = fork(&id(1), json!({"id": id(3), "with": id(2)})).json();
    assert_eq!(together["name"], format!("vm-{}", &id(3)[18..]).to_lowercase());
    let ready = node.get(&format!("{VMS}/{}?wait=ready&timeout_ms=20000", id(3))).json();
    assert!(ready["timing"]["request_us"].as_u64() <= ready["timing"]["applied_us"].as_u64(), "{ready}");
    let planned: Vec<_> =
        agent.plan().vms.iter().map(|vm| vm.fork.map(|fork| fork.snapshot.to_string())).collect();
    assert!(planned[0].is_none() && planned[1].is_some() && planned[1] == planned[2], "{planned:?}");

    assert_eq!(fork("nobody", json!({"id": id(4)})).status, 404);
    let twice = fork("web", json!({"id": id(4), "name": "copy"}));
    assert_eq!(twice.status, 409, "{}", twice.text());
    let wrong = fork("web", json!({"id": "x", "name": "A!", "with": 1}));
    let fields: Vec<String> = wrong.details().into_iter().map(|(field, _)| field).collect();
    assert_eq!((wrong.status, fields), (422, vec!["id".to_owned(), "with".to_owned()]));
    assert_eq!(fork("web", json!({"id": id(4), "name": "A!"})).details()[0].0, "name");
    node.post(&format!("{VMS}/web:stop"), &json!({"grace_ms": 0}));
    let back = node.post(&format!("{VMS}/web:restore"), &json!({"snapshot": "copy"}));
    assert_eq!((back.status, &back.json()["suggestion"]), (409, &json!("blixard snapshot ls web")));
    let stopped = fork("web", json!({"id": id(4)}));
    assert_eq!((stopped.status, &stopped.json()["suggestion"]), (409, &json!("blixard start web")));
}

#[test]
fn a_vm_is_found_by_name_id_and_unambiguous_prefix() {
    let (node, _agent) = Node::with_agent(Manner::Manual);
    node.create(1, "a");
    node.create(2, "b");
    let name = |path: &str| node.get(&format!("{VMS}/{path}")).json()["name"].clone();
    assert_eq!(name("a"), "a");
    assert_eq!(name(&id(2)), "b");
    assert_eq!(name(&id(2).to_lowercase()), "b");
    assert_eq!(node.get(&format!("{VMS}/{}", &id(1)[..20])).status, 409, "both begin like this");
    assert_eq!(node.get(&format!("{VMS}/01K")).status, 404, "too short");
    assert_eq!(node.get(&format!("{VMS}/nobody")).status, 404);
    assert_eq!(node.get("/v1/projects/other/vms/a").status, 404);
}

#[test]
fn a_vm_without_a_name_is_named_after_its_id() {
    let (node, _agent) = Node::with_agent(Manner::Manual);
    let made = node.post(VMS, &json!({"id": id(7), "spec": {"image": "img"}})).json();
    assert_eq!(made["name"], format!("vm-{}", &id(7)[18..]).to_lowercase());
}

#[test]
fn lists_are_paged_in_order_of_name_and_filtered_by_labels() {
    let (node, _agent) = Node::with_agent(Manner::Manual);
    for n in 1..=7u128 {
        let tier = if n % 2 == 0 { "even" } else { "odd" };
        let body = json!({"id": id(n), "name": format!("vm{n}"), "spec": {"image": "img", "labels": {"tier": tier}}});
        assert_eq!(node.post(VMS, &body).status, 201);
    }
    let names = |answer: &Answer| -> Vec<String> {
        let items = answer.json()["items"].as_array().unwrap().clone();
        items.iter().map(|vm| vm["name"].as_str().unwrap().to_owned()).collect()
    };
    let (mut all, mut path) = (vec![], format!("{VMS}?limit=3"));
    loop {
        let page = node.get(&path);
        all.extend(names(&page));
        match page.json()["cursor"].as_str() {
            Some(cursor) => path = format!("{VMS}?limit=3&cursor={cursor}"),
            None => break,
        }
    }
    assert_eq!(all, ["vm1", "vm2", "vm3", "vm4", "vm5", "vm6", "vm7"]);
    assert_eq!(names(&node.get(&format!("{VMS}?label=tier=even"))), ["vm2", "vm4", "vm6"]);
    assert_eq!(names(&node.get("/v1/projects/nobody/vms")), Vec::<String>::new());
}

#[test]
fn a_repeated_request_gets_the_first_response_and_a_reused_key_is_refused() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let key = [("Idempotency-Key", "k1")];
    let body = create(1, "a").to_string();
    let first = node.ask("POST", VMS, &key, body.as_bytes());
    node.get(&format!("{VMS}/a?wait=ready"));
    let again = node.ask("POST", VMS, &key, body.as_bytes());
    assert_eq!((first.status, again.status), (201, 201));
    assert_eq!(first.json()["generation"], again.json()["generation"]);
    assert_eq!(first.revision(), again.revision());
    let other = create(2, "b").to_string();
    assert_eq!(node.ask("POST", VMS, &key, other.as_bytes()).status, 409);
    assert_eq!(node.ask("POST", VMS, &[("Idempotency-Key", "")], other.as_bytes()).status, 422);
}

#[test]
fn a_change_based_on_an_older_generation_is_refused() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "a");
    let stop = format!("{VMS}/a:stop");
    assert_eq!(node.ask("POST", &stop, &[("If-Match", "9")], b"").json()["error"], "generation_mismatch");
    assert_eq!(node.ask("POST", &stop, &[("If-Match", "\"1\"")], b"").status, 200);
    assert_eq!(node.ask("POST", &stop, &[("If-Match", "1")], b"").status, 412);
}

#[test]
fn a_client_reads_what_it_wrote() {
    let (node, _agent) = Node::with_agent(Manner::Manual);
    let made = node.post(VMS, &create(1, "a"));
    let read = node.get(&format!("{VMS}/a?min_revision={}", made.revision()));
    assert_eq!(read.status, 200);
    assert!(read.revision() >= made.revision());
    let early = node.get(&format!("{VMS}/a?min_revision={}&timeout_ms=10", made.revision() + 1000));
    assert_eq!((early.status, &early.json()["retryable"]), (408, &json!(true)));
}

#[test]
fn a_wait_ends_when_its_condition_holds_or_times_out() {
    let (node, agent) = Node::with_agent(Manner::Manual);
    node.create(1, "a");
    let late = node.get(&format!("{VMS}/a?wait=ready&timeout_ms=50"));
    assert_eq!(late.status, 408);
    assert!(late.json()["message"].as_str().unwrap().contains("pending"), "{}", late.text());
    agent.wait_for_plan(|plan| plan.vms.len() == 1).unwrap();
    std::thread::scope(|scope| {
        let wait = scope.spawn(|| node.get(&format!("{VMS}/a?wait=ready,failed&timeout_ms=20000")));
        let vm = agent.plan().vms[0].vm;
        agent.happen(vm, |vm| {
            vm.start = Start(1);
            vm.phase = Phase::Failed;
            vm.reason = Some("no such file: /bin/app".into());
        });
        let failed = wait.join().unwrap().json();
        assert_eq!(
            (&failed["phase"], &failed["reason"]),
            (&json!("failed"), &json!("no such file: /bin/app"))
        );
    });
}

#[test]
fn a_deleted_vm_stays_until_its_agent_has_removed_it() {
    let (node, agent) = Node::with_agent(Manner::Manual);
    node.create(1, "a");
    agent.wait_for_plan(|plan| plan.vms.len() == 1).unwrap();
    node.delete(&format!("{VMS}/a?force=true"));
    agent.wait_for_plan(|plan| plan.vms.is_empty()).unwrap();
    assert_eq!(node.get(&format!("{VMS}/a?wait=gone&timeout_ms=100")).status, 408);
    assert_eq!(node.post(VMS, &create(2, "a")).status, 409, "the name is taken");
    agent.finish_removals();
    assert_eq!(node.get(&format!("{VMS}/a?wait=gone")).status, 404);
}

#[test]
fn a_node_accepts_vms_once_its_agent_has_reported_the_capacity() {
    let node = Node::alone();
    node.add_content();
    assert!(node.get("/v1/nodes/one").json()["room"].is_null());
    let refused = node.post(VMS, &create(1, "a"));
    assert_eq!((refused.status, &refused.json()["error"]), (507, &json!("no_capacity")));
    assert!(refused.text().contains("has not reported"), "{}", refused.text());
    assert!(refused.json()["suggestion"].as_str().unwrap().contains("blixard-agent"));
    std::thread::scope(|scope| {
        let made = scope.spawn(|| node.post(VMS, &create(2, "b")));
        node.tell();
        assert_eq!(made.join().unwrap().status, 201, "a request waits for it a little");
    });
    let used = node.get("/v1/nodes/one").json()["used"].clone();
    assert_eq!((&used["cpu_milli"], &used["memory_mib"]), (&json!(1000), &json!(256)));
}

#[test]
fn without_an_agent_a_vm_is_accepted_and_shows_what_it_waits_for() {
    let node = Node::alone();
    node.add_content();
    node.tell();
    node.create(1, "a");
    node.until("the reason is seen", || {
        let vm = node.get(&format!("{VMS}/a")).json();
        vm["phase"] == "pending" && vm["reason"].as_str().is_some_and(|r| r.starts_with("agent unreachable"))
    });
    let refused = node.get(&format!("{VMS}/a:logs"));
    assert_eq!((refused.status, &refused.json()["error"]), (503, &json!("unavailable")));
    assert!(refused.json()["suggestion"].as_str().unwrap().contains("blixard-agent"));
    let health = node.get("/v1/health");
    assert_eq!((health.status, &health.json()["agent"]), (200, &json!(false)));

    let _agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    assert_eq!(node.get(&format!("{VMS}/a?wait=ready")).json()["phase"], "running");
}

#[test]
fn an_agent_that_was_restarted_is_given_the_plan_again() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "a");
    node.get(&format!("{VMS}/a?wait=ready"));
    drop(agent);
    let agent = SimAgent::start_with(&node.agent_socket(), Manner::Prompt, 2, Default::default()).unwrap();
    assert!(agent.wait_for_plan(|plan| plan.vms.len() == 1).is_some());
}

#[test]
fn an_agent_gets_missing_content() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    agent.want_blobs();
    node.create(1, "a");
    assert!(agent.wait_for_blobs(3), "{:?}", agent.blobs());
    assert_eq!(node.get(&format!("{VMS}/a?wait=ready")).json()["phase"], "running");
}

#[test]
fn a_thousand_vms_each_get_their_own_address() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    std::thread::scope(|scope| {
        for part in 0..8u128 {
            let node = &node;
            scope.spawn(move || {
                (1..=125u128).for_each(|n| {
                    node.create(part * 1000 + n, &format!("vm{part}-{n}"));
                })
            });
        }
    });
    let plan = agent.wait_for_plan(|plan| plan.vms.len() == 1000).unwrap();
    let addresses: std::collections::BTreeSet<_> =
        plan.vms.iter().flat_map(|vm| vm.nic.as_ref().unwrap().spec.addresses.clone()).collect();
    assert_eq!(addresses.len(), 2000);
}

#[test]
fn a_vm_counts_towards_the_quota_until_nothing_of_it_is_left() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let quota = |project: &str, body: &str| {
        node.ask("PUT", &format!("/v1/projects/{project}/quota"), &[], body.as_bytes())
    };
    let set = quota("default", r#"{"vms": 1, "memory_mib": 1024}"#);
    assert_eq!((set.status, set.json()["quota"]["vms"].as_u64()), (200, Some(1)), "{}", set.text());
    node.create(1, "web");
    let refused = node.post(VMS, &create(2, "other"));
    assert_eq!((refused.status, refused.json()["error"].as_str()), (507, Some("no_capacity")));
    assert!(refused.text().contains("may have 1 VMs, with this one there would be 2"), "{}", refused.text());
    let dry = node.post(&format!("{VMS}?dry_run=true"), &create(2, "other"));
    assert_eq!(dry.status, 507, "a dry run says so too");
    let elsewhere = node.post("/v1/projects/other/vms", &create(3, "web"));
    assert_eq!(elsewhere.status, 201, "{}", elsewhere.text());
    assert_eq!(quota("default", r#"{"vms": 0}"#).status, 409, "less than there is");
    assert_eq!(quota("default", r#"{"cpus": 1}"#).status, 422);
    assert_eq!(quota("no_name", "{}").status, 422);
    let all = node.get("/v1/quotas").json();
    let of = |at: usize, key: &str| all["items"][at][key].clone();
    assert_eq!((of(0, "project"), of(0, "used")["vms"].as_u64()), (json!("default"), Some(1)));
    assert_eq!((of(1, "project"), of(1, "quota")), (json!("other"), json!({})));
    assert_eq!(node.delete(&format!("{VMS}/web?force=true")).status, 202);
    assert_eq!(node.get(&format!("{VMS}/web?wait=gone")).status, 404);
    node.create(2, "other");
}

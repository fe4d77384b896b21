//! VMs are placed where there is room, leave a drained node, and are started elsewhere when their node dies.
//! Uses three node processes, each with a simulated agent.

use std::time::{Duration, Instant};

use crate::common::three::{leader_of, without_agents};
use crate::common::{Node, VMS, create, id};
use blixard_agent_api::{Epoch, KeptDisk};
use blixard_api::VmId;
use blixard_tests::patience::Patience;
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};

/// A cluster of three nodes, whose agents report their capacity.
struct Cluster {
    /// One per node, or `None` if the node was killed. They are dropped before the folders that contain their
    /// sockets.
    agents: Vec<Option<SimAgent>>,
    nodes: Vec<Node>,
}

impl Cluster {
    fn new() -> Self {
        // Start without agents, because reports of earlier ones would say nothing about these.
        let nodes = without_agents();
        let agent = |node: &Node| Some(SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap());
        let cluster = Self { agents: nodes.iter().map(agent).collect(), nodes };
        for name in ["one", "two", "three"] {
            cluster.nodes[0].until("its room is known", || cluster.node(0, name)["room"].is_object());
            cluster.nodes[0].until("leases are enforced", || cluster.node(0, name)["leased"] == true);
        }
        // A node waits for minutes for one that it has not heard since its own start. The first renewal may
        // come from a heartbeat that was sent before all nodes voted.
        let leases = || cluster.agents.iter().flatten().map(SimAgent::lease);
        for _ in 0..2 {
            let before: Vec<_> = leases().collect();
            cluster.nodes[0]
                .until("all leases are renewed", || leases().zip(&before).all(|(now, old)| now > *old));
        }
        cluster
    }

    /// How node number `asked` describes a node.
    fn node(&self, asked: usize, name: &str) -> Value {
        self.nodes[asked].get(&format!("/v1/nodes/{name}")).json()
    }

    /// How node number `asked` describes a VM.
    fn vm(&self, asked: usize, name: &str) -> Value {
        self.nodes[asked].get(&format!("{VMS}/{name}")).json()
    }

    /// Six VMs that may be started elsewhere, two on each node, and one on `there` that waits for its node.
    fn fill(&self, there: &str) {
        for number in 1..=6 {
            let mut body = create(number, &format!("v{number}"));
            body["spec"]["placement"] = json!({"anti_affinity": [{"group": "g", "scope": "node", "soft": true}], "on_node_loss": "restart"});
            let answer = self.nodes[0].post(VMS, &body);
            assert_eq!(answer.status, 201, "{}", answer.text());
        }
        let mut waits = create(9, "waits");
        waits["spec"]["placement"] = json!({
            "constraints": [{"key": "node", "op": "equal", "value": there}], "on_node_loss": "wait"
        });
        let answer = self.nodes[0].post(VMS, &waits);
        assert_eq!(answer.status, 201, "{}", answer.text());
        for name in ["v1", "v2", "v3", "v4", "v5", "v6", "waits"] {
            self.nodes[0].until("it runs", || self.vm(0, name)["phase"] == "running");
        }
        for name in ["one", "two", "three"] {
            assert!(
                self.node(0, name)["vms"].as_u64().unwrap() >= 2,
                "they are spread: {}",
                self.node(0, name)
            );
        }
    }

    /// Kills a node and its agent. Returns how long it took until all VMs but the one that waits ran
    /// elsewhere.
    fn lose(&mut self, lost: usize) -> Duration {
        let (name, asked) = (self.nodes[lost].name().to_owned(), (lost + 1) % 3);
        // The agent's VMs die with their host.
        let begin = Instant::now();
        self.nodes[lost].kill();
        self.agents[lost] = None;
        let elsewhere = |number: u128| {
            let vm = self.vm(asked, &format!("v{number}"));
            vm["phase"] == "running" && vm["node"] != *name
        };
        self.nodes[asked].until("all of them run elsewhere", || (1..=6).all(elsewhere));
        begin.elapsed()
    }
}

fn check_moved(cluster: &mut Cluster, lost: usize) {
    let (name, asked) = (cluster.nodes[lost].name().to_owned(), (lost + 1) % 3);
    cluster.fill(&name);
    let before: Vec<Value> = (1..=6).map(|number| cluster.vm(asked, &format!("v{number}"))).collect();
    let mut patience = Patience::new(Duration::from_secs(10));
    let took = cluster.lose(lost);
    eprintln!("{name} died: its VMs ran elsewhere after {} ms", took.as_millis());
    assert!(!patience.is_over(), "{took:?}");
    for vm in before {
        let now = cluster.vm(asked, vm["name"].as_str().unwrap());
        let moved = vm["node"] == *name;
        assert_eq!(now["epoch"].as_u64().unwrap(), if moved { 2 } else { 1 }, "{now}");
    }
    let waits = cluster.vm(asked, "waits");
    assert_eq!((&waits["node"], &waits["epoch"]), (&json!(name), &json!(1)), "it waits for its node");
    assert_eq!(cluster.node(asked, &name)["status"], "down");

    // The node comes back with its old plan. VMs that were placed elsewhere are taken out of it before the
    // node gets a lease.
    cluster.nodes[lost].start();
    let agent = SimAgent::start(&cluster.nodes[lost].agent_socket(), Manner::Prompt).unwrap();
    cluster.nodes[asked].until("it is back", || cluster.node(asked, &name)["status"] == "up");
    let kept = agent.wait_for_plan(|plan| plan.vms.len() == 1).unwrap();
    assert_eq!(kept.vms[0].vm.to_string(), id(9));
    cluster.nodes[asked].until("it has a lease again", || agent.lease().is_some());
}

#[test]
fn vms_of_a_dead_node_run_elsewhere_within_ten_seconds_unless_they_wait_for_it() {
    let mut cluster = Cluster::new();
    let lost = (leader_of(&cluster.nodes) + 1) % 3;
    check_moved(&mut cluster, lost);
}

#[test]
fn vms_of_a_dead_leader_run_elsewhere_as_quickly() {
    let mut cluster = Cluster::new();
    let leader = leader_of(&cluster.nodes);
    check_moved(&mut cluster, leader);
}

#[test]
fn only_an_operator_can_declare_a_second_node_down_within_a_minute() {
    let mut cluster = Cluster::new();
    let leader = leader_of(&cluster.nodes);
    let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.fill(cluster.nodes[first].name());
    cluster.lose(first);
    let (name, back) = (cluster.nodes[second].name().to_owned(), cluster.nodes[first].name().to_owned());
    // There is a majority again, but the limit of a third of the nodes that may be declared down is used up.
    cluster.nodes[first].start();
    cluster.nodes[leader].until("one is back", || cluster.node(leader, &back)["status"] == "up");
    cluster.nodes[second].kill();
    cluster.agents[second] = None;
    let refused = |node: &Node| !node.logged("a silent node is not declared down").is_empty();
    cluster.nodes[leader]
        .until("the refusal is logged", || refused(&cluster.nodes[leader]) || refused(&cluster.nodes[first]));
    assert_eq!(cluster.node(leader, &name)["status"], "suspected");
    let forced = cluster.nodes[leader].post(&format!("/v1/nodes/{name}:down"), &json!({}));
    assert_eq!(forced.json()["status"], "down", "{}", forced.text());
    cluster.nodes[leader].until("its VMs go elsewhere", || {
        (1..=6).all(|number| cluster.vm(leader, &format!("v{number}"))["node"] != *name)
    });
}

#[test]
fn the_only_node_cannot_be_declared_down() {
    let node = Node::alone();
    let path = format!("/v1/nodes/{}", node.name());
    let refused = node.post(&format!("{path}:down"), &json!({}));
    assert_eq!(refused.status, 409, "{}", refused.text());
    assert_eq!(node.get(&path).json()["status"], "up");
    assert_eq!(node.post("/v1/nodes/other:down", &json!({})).status, 404);
}

#[test]
fn a_disposable_vm_leaves_no_kept_disk_and_takes_no_other_along() {
    let mut cluster = Cluster::new();
    cluster.fill("two");
    let agent = cluster.agents[1].take().unwrap();
    let plan = agent.wait_for_plan(|plan| plan.vms.len() >= 2).unwrap();
    let moves = plan.vms.iter().find(|vm| vm.name != "waits").unwrap().vm;
    let waits: VmId = id(9).parse().unwrap();
    let disks = [
        ("unknown", VmId::from_u128(77), "default", 1),
        ("same", waits, "default", 1),
        ("newer", moves, "default", 50),
        ("foreign", moves, "shop", 1),
        ("named", moves, "default", 0),
        // The node goes through the disks in this order, so it has decided about the others before this one.
        ("moved", moves, "default", 1),
    ];
    let keep = |number, (name, vm, project, epoch): (&str, VmId, &str, u64)| {
        agent.keep(KeptDisk {
            id: VmId::from_u128(number),
            vm,
            name: name.into(),
            project: project.into(),
            epoch: Epoch(epoch),
            size_bytes: 1 << 30,
            since_ms: 5,
            went_back: false,
            image: None,
            vm_removed: false,
            diverged: false,
            shared: false,
        });
    };
    let used = || cluster.nodes[0].get("/v1/projects/default/quota").json()["used"]["disk_mib"].as_u64();
    let before = used();
    keep(99, ("earlier", moves, "default", 1));
    let staying = |node: &Node| {
        let list = node.get("/v1/volumes?node=two").json();
        let items = list["items"].as_array().into_iter().flatten();
        items.map(|disk| disk["vm_name"].clone()).collect::<Vec<_>>()
    };
    cluster.nodes[0].until("the state has it", || used() > before);
    cluster.nodes[1].kill();
    cluster.nodes[0].until("its VMs have left", || cluster.node(0, "two")["vms"] == 1);
    cluster.nodes[1].start();
    cluster.nodes[1].until("it is empty", || cluster.node(1, "two")["vms"] == 1);
    (100..).zip(disks).for_each(|(number, disk)| keep(number, disk));
    keep(200, ("last", waits, "default", 1));
    let expected = ["earlier", "unknown", "same", "newer", "foreign", "named", "last"];
    cluster.nodes[1]
        .until("only the disk of the moved VM is deleted", || staying(&cluster.nodes[1]) == expected);
}

#[test]
fn a_drained_node_keeps_only_vms_that_are_bound_to_it_and_accepts_vms_after_uncordon() {
    let cluster = Cluster::new();
    cluster.fill("two");
    let drained = cluster.nodes[0].post("/v1/nodes/two:drain", &json!({"grace_ms": 100}));
    assert_eq!(drained.status, 200, "{}", drained.text());
    assert_eq!((&drained.json()["draining"], &drained.json()["cordoned"]), (&json!(true), &json!(true)));
    cluster.nodes[0].until("it is empty", || cluster.node(0, "two")["vms"] == 1);
    for number in 1..=6 {
        let name = format!("v{number}");
        cluster.nodes[0].until("it runs elsewhere", || {
            let vm = cluster.vm(0, &name);
            vm["phase"] == "running" && vm["node"] != "two"
        });
    }
    assert_eq!(cluster.vm(0, "waits")["node"], "two");
    let plan = cluster.agents[1].as_ref().unwrap().wait_for_plan(|plan| plan.vms.len() == 1).unwrap();
    assert_eq!(plan.vms[0].vm.to_string(), id(9));
    assert_eq!(cluster.nodes[0].post("/v1/nodes/two:uncordon", &json!({})).json()["draining"], false);
    let mut apart = create(10, "v10");
    apart["spec"]["placement"] = json!({"anti_affinity": [{"group": "g", "scope": "node", "soft": true}]});
    assert_eq!(cluster.nodes[0].post(VMS, &apart).json()["node"], "two", "the other VMs have left it");
}

#[test]
fn a_drain_without_a_time_gives_each_vm_its_own() {
    let nodes = without_agents();
    let agent_of = |node: &Node| SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    let (node, agent) = (&nodes[0], agent_of(&nodes[0]));
    node.until("its room is known", || node.get("/v1/nodes/one").json()["room"].is_object());
    let mut own = create(1, "own");
    own["spec"]["stop_grace_ms"] = json!(70_000);
    for mut vm in [own, create(2, "plain")] {
        vm["spec"]["placement"] = json!({"on_node_loss": "restart"});
        assert_eq!(node.post(VMS, &vm).json()["node"], "one");
        let name = vm["name"].as_str().unwrap();
        assert_eq!(node.get(&format!("{VMS}/{name}?wait=ready")).status, 200);
    }
    // This agent stops nothing, so the plan keeps each time.
    agent.set_manner(Manner::Manual);
    let _targets = [agent_of(&nodes[1]), agent_of(&nodes[2])];
    assert_eq!(node.ask("POST", "/v1/nodes/one:drain", &[], b"").status, 200);
    let wanted = [70_000, 30_000].map(|grace_ms| blixard_agent_api::Run::Stopped { grace_ms });
    node.until("both have their times", || agent.plan().vms.iter().map(|vm| &vm.run).eq(&wanted));
}

#[test]
fn a_vm_can_be_placed_on_another_node_which_fetches_the_content() {
    let cluster = Cluster::new();
    cluster.agents.iter().flatten().for_each(SimAgent::want_blobs);
    for node in ["one", "three"] {
        assert_eq!(cluster.nodes[0].post(&format!("/v1/nodes/{node}:cordon"), &json!({})).status, 200);
    }
    // Image and kernel were uploaded to node one.
    let answer = cluster.nodes[0].post(VMS, &create(1, "v1"));
    assert_eq!(answer.status, 201, "{}", answer.text());
    assert_eq!(answer.json()["node"], "two");
    cluster.nodes[0].until("it runs there", || cluster.vm(0, "v1")["phase"] == "running");
    assert!(cluster.agents[1].as_ref().unwrap().plan().vms.iter().any(|vm| vm.vm.to_string() == id(1)));
    assert!(cluster.agents[2].as_ref().unwrap().wait_for_blobs(3), "content is on every node");
}

#[test]
fn a_dry_run_says_where_a_vm_would_go_and_how_many_nodes_each_constraint_refuses() {
    let cluster = Cluster::new();
    assert_eq!(cluster.nodes[0].post("/v1/nodes/three:cordon", &json!({})).status, 200);
    let dry = |constraint: Value| {
        let mut body = create(1, "v1");
        body["spec"]["placement"] = json!({"constraints": [constraint]});
        cluster.nodes[0].post(&format!("{VMS}?dry_run=true"), &body)
    };
    let placed = dry(json!({"key": "zone", "op": "equal", "value": "two"}));
    assert_eq!(placed.status, 200, "{}", placed.text());
    let view = placed.json();
    assert_eq!((&view["node"], &view["nodes"], &view["possible"]), (&json!("two"), &json!(3), &json!(1)));
    let refused = view["refused"].as_array().unwrap();
    let count = |text: &str| {
        let by = refused.iter().find(|by| by["constraint"].as_str().unwrap().contains(text));
        by.unwrap_or_else(|| panic!("{text}: {view}"))["nodes"].clone()
    };
    assert_eq!((count("cordoned"), count("zone")), (json!(1), json!(1)));
    let nowhere = dry(json!({"key": "zone", "op": "equal", "value": "moon"})).json();
    assert_eq!((&nowhere["node"], &nowhere["possible"]), (&Value::Null, &json!(0)));
    assert_eq!(cluster.nodes[0].get(VMS).json()["items"], json!([]), "nothing was created");
    let mut impossible = create(1, "v1");
    impossible["spec"]["placement"] =
        json!({"constraints": [{"key": "zone", "op": "equal", "value": "moon"}]});
    let answer = cluster.nodes[0].post(VMS, &impossible);
    assert_eq!(answer.status, 507, "{}", answer.text());
    assert!(answer.text().contains("zone=moon (2)"), "{}", answer.text());
}

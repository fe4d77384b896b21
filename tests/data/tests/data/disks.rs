//! A VM gives up its disk only if its host is lost or a user asks for that.

use crate::harness::{Case, Cluster, case, stays, until};

pub const ALL: &[Case] = &[
    case!(1, a_drain_without_a_target_leaves_the_vm_running),
    case!(3, a_drain_keeps_a_compose_application_together),
    case!(3, vms_with_files_or_tied_peers_wait_for_a_lost_node).long(),
    case!(2, a_start_fails_and_keeps_the_disk_if_the_port_is_taken),
    case!(3, a_host_that_boots_late_after_a_power_failure_keeps_its_vms),
    case!(1, a_preempted_vm_comes_back_with_its_disk),
    case!(2, a_drain_does_what_it_has_said_and_can_be_interrupted),
    case!(1, only_disposable_vms_and_those_without_data_may_start_elsewhere),
    case!(3, a_vm_has_its_data_after_its_host_was_down),
    case!(3, an_application_returns_after_its_dead_host_is_given_up),
    case!(3, an_operator_can_end_the_wait_for_a_host_after_a_power_failure),
    case!(1, deleting_volumes_keeps_the_disk_with_a_writable_folder),
];

fn deleting_volumes_keeps_the_disk_with_a_writable_folder(c: &Cluster) {
    c.write("a.yaml", "name: a\nvms: {db: {image: img, command: serve, volumes: ['./rows:/rows:copy']}}");
    c.good("mkdir rows; blixard apply -f a.yaml; blixard exec db put /rows/file orders");
    c.says("blixard delete -f a.yaml --volumes 2>&1", "not a volume: the disks of db");
    c.good("blixard apply -f a.yaml; blixard stop db");
    c.good("blixard volume attach $(blixard volume ls --kept -q) db; blixard start db");
    c.has("db", "/rows/file", "orders");
}

fn a_drain_without_a_target_leaves_the_vm_running(c: &Cluster) {
    c.run("--name db img serve");
    c.good("blixard exec db put /file orders; blixard node drain n1");
    stays(3, "db runs", || c.vm("db")["phase"] == "running");
    c.good("blixard node uncordon n1");
    c.has("db", "/file", "orders");
}

fn a_drain_keeps_a_compose_application_together(c: &Cluster) {
    c.without_mesh();
    c.write(
        "compose.yaml",
        "name: shop
services:
  db: {image: img, command: serve}
  web: {image: img, command: serve, depends_on: [db]}",
    );
    c.good("blixard compose up -d; blixard exec shop-web-1 put /file uploads");
    let home = c.host_of("shop-db-1");
    c.good(format!("blixard node drain n{home}"));
    stays(3, "both run", || ["shop-db-1", "shop-web-1"].iter().all(|vm| c.vm(vm)["phase"] == "running"));
    c.good(format!("blixard node uncordon n{home}; blixard compose up -d"));
    assert_eq!(c.host_of("shop-web-1"), c.host_of("shop-db-1"));
    c.has("shop-web-1", "/file", "uploads");
}

fn a_start_fails_and_keeps_the_disk_if_the_port_is_taken(c: &Cluster) {
    c.run("--name db -p 5432:5432 img serve");
    c.good("blixard exec db put /file orders; blixard stop db");
    let other_program = c.listen(c.host_of("db"), 5432);
    c.fails("blixard start db", "5432");
    drop(other_program);
    c.good("blixard start db");
    c.has("db", "/file", "orders");
}

fn a_host_that_boots_late_after_a_power_failure_keeps_its_vms(c: &Cluster) {
    c.good("blixard node cordon n1 n2");
    c.run("--name db img serve");
    c.good("blixard node uncordon n1 n2; blixard exec db put /file orders; blixard exec db sync");
    c.power_off(&[1, 2, 3]);
    c.boot(&[1, 2]);
    c.until("grep -rq --include='*.log' 'missing since an outage' 1 2");
    stays(3, "db waits for n3", || c.vm("db")["node"] == "n3");
    c.boot(&[3]);
    until("db has started again", || c.vm("db")["start"] == 2);
    c.has("db", "/file", "orders");
}

fn a_preempted_vm_comes_back_with_its_disk(c: &Cluster) {
    let run = "blixard run -d --wait ready --pull never -m 3G";
    c.good(format!("{run} --name db img serve; blixard exec db put /file orders"));
    let other = c.in_project("test");
    other.good(format!("{run} --priority 501 --preempt lower-priority --name build img serve"));
    c.says("blixard inspect db", "has preempted it");
    c.restart("agent", 1);
    other.good("blixard rm -f build");
    c.has("db", "/file", "orders");
}

fn a_drain_does_what_it_has_said_and_can_be_interrupted(c: &Cluster) {
    let run = "blixard run -d --wait ready --pull never -m 1500M";
    c.good(format!("{run} --name other --constraint node=n2 img serve; blixard node cordon n2"));
    c.good(format!("{run} --name first img pinned; {run} --name second img serve"));
    c.good("blixard exec first put /file orders; blixard node uncordon n2");
    c.says("blixard node drain --dry-run n1 | grep first", "moves to n2 with its disk; not live");
    c.says("blixard node drain --dry-run n1 | grep second", "no other node can take it");
    c.says("blixard node drain --dry-run n1 n2 | grep first", "no other node can take it");
    c.fails("blixard node drain n1 n9", "n9");
    assert_eq!(c.get("/v1/nodes/n1")["cordoned"], false);

    c.write("1/node/hold-move", "disks");
    assert_eq!(c.good("blixard node drain n1 2>plan"), "n1");
    c.says("cat plan", "moves to n2");
    c.until("[ -e 1/node/hold-move.reached ]");
    c.good("blixard node uncordon n1");
    c.has("first", "/file", "orders");
    assert_eq!(c.host_of("first"), 1);

    c.says("rm 1/node/hold-move; blixard node drain n1 2>&1", "moves to n2");
    until("it has moved", || c.vm("first")["node"] == "n2");
    c.has("first", "/file", "orders");
    assert_eq!((c.host_of("second"), c.vm("second")["start"].take()), (1, 1.into()));
}

fn a_vm_has_its_data_after_its_host_was_down(c: &Cluster) {
    c.good("blixard node cordon n1 n2");
    c.run("--name db img serve");
    c.run("--name cache --on-node-loss restart img serve");
    c.good(
        "blixard node uncordon n1 n2; for vm in db cache; do blixard exec $vm put /file orders + sync; done",
    );
    c.power_off(&[3]);
    until("the disposable VM has moved", || c.vm("cache")["node"] != "n3");
    c.has("cache", "/file", "-");
    assert_eq!(c.host_of("db"), 3);
    c.boot(&[3]);
    until("db has started again", || c.vm("db")["start"] == 2);
    c.has("db", "/file", "orders");
}

fn an_application_returns_after_its_dead_host_is_given_up(c: &Cluster) {
    c.write("a.yaml", "name: a\nvms: {db: {image: img, command: serve, volumes: ['rows:/rows']}}");
    c.good("blixard node cordon n1 n2; blixard apply -f a.yaml; blixard node uncordon n1 n2");
    c.power_off(&[3]);
    c.declare_down(3);
    c.fails("blixard node rm --force n3", "db");
    c.says("blixard rm -f --no-wait db", "blixard node rm --force n3");
    c.good("blixard volume rm rows; blixard node rm --force n3; blixard apply -f a.yaml");
    c.has("db", "/rows/file", "-");
}

fn only_disposable_vms_and_those_without_data_may_start_elsewhere(c: &Cluster) {
    c.write("manifest.json", r#"[{"Config": "config.json", "Layers": ["layer.tar"]}]"#);
    let layer = c.good("mkdir folder; tar -cf layer.tar folder; sha256sum layer.tar | cut -c-64");
    let config = serde_json::json!({
        "architecture": "amd64", "os": "linux", "config": {"Volumes": {"/rows": {}}},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{layer}")]},
    });
    c.write("config.json", config.to_string());
    c.good("tar -c manifest.json config.json layer.tar | blixard image import - --name rows");
    c.run("--name plain --priority 7 img serve");
    c.run("--name chosen --on-node-loss restart rows serve");
    c.run("--name sealed --read-only img serve");
    c.run("--name sealed-image --read-only rows serve");
    c.run("--name sealed-anonymous --read-only -v /rows img serve");
    c.good("blixard create --name created img serve");
    let body = br#"{"id": "01KAJXG0RG000000000000001A", "name": "api", "spec": {"image": "img"}}"#;
    for _ in 0..2 {
        assert_eq!(c.request("POST", "/v1/projects/default/vms", body)["name"], "api");
    }
    let up = |choice: &str| {
        let usual = "image: img, command: serve";
        let services = format!("{{plain: {{{usual}}}, chosen: {{{usual}{choice}}}}}");
        c.write("compose.yaml", format!("name: a\nservices: {services}"));
        c.good("blixard compose up -d");
    };
    let movable = || {
        let vms = c.list("ps -a").into_iter().filter(|vm| vm["spec"]["placement"]["on_node_loss"] != "wait");
        let mut names: Vec<_> = vms.map(|vm| vm["name"].as_str().unwrap().to_owned()).collect();
        names.sort_unstable();
        names
    };
    up(", x-on_node_loss: restart");
    assert_eq!(movable(), ["a-chosen-1", "chosen", "sealed"]);
    c.good("blixard update --priority 8 chosen sealed plain");
    assert_eq!(movable(), ["a-chosen-1", "chosen", "sealed"]);

    let id = c.vm("a-chosen-1")["id"].take();
    up("");
    assert_eq!((c.vm("a-chosen-1")["id"].take(), c.starts("a-chosen-1")), (id, 1));
    c.good("blixard update --image rows sealed");
    c.request("PATCH", "/v1/projects/default/vms/chosen", br#"{"spec": {"placement": null}}"#);
    assert_eq!(movable(), [""; 0]);
}

fn an_operator_can_end_the_wait_for_a_host_after_a_power_failure(c: &Cluster) {
    c.good("blixard node cordon n1 n2");
    c.run("--name web --on-node-loss restart img serve");
    c.good("blixard node uncordon n1 n2");
    c.power_off(&[2, 3]);
    stays(4, "there is no majority", || c.vm("web")["node"] == "n3");
    c.boot(&[2]);
    c.until("grep -rq --include='*.log' 'missing since an outage' 1 2");
    assert_eq!(c.vm("web")["node"], "n3");
    c.good("blixard node down --force n3");
    until("web has moved", || c.vm("web")["node"] != "n3");
}

fn vms_with_files_or_tied_peers_wait_for_a_lost_node(c: &Cluster) {
    c.without_mesh();
    c.good("blixard node cordon n1 n2; mkdir folder; touch folder/file");
    c.run("--name files --on-node-loss restart -v ./folder:/rows:copy img serve");
    for (name, more) in [("free", ", x-on_node_loss: restart"), ("tied", "")] {
        let usual = "image: img, command: serve, mem_limit: 128m";
        let services =
            format!("{{a: {{{usual}, x-on_node_loss: restart}}, b: {{{usual}, depends_on: [a]{more}}}}}");
        c.write("compose.yaml", format!("name: {name}\nservices: {services}"));
        c.good("blixard compose up -d");
    }
    c.good("blixard node uncordon n1 n2");
    c.power_off(&[3]);
    c.declare_down(3);
    let has_moved = |vm| matches!(c.vm(vm)["node"].as_str(), Some("n1" | "n2"));
    until("the group without data has moved", || has_moved("free-a-1") && has_moved("free-b-1"));
    assert_eq!(["files", "tied-a-1", "tied-b-1"].map(has_moved), [false; 3]);
}

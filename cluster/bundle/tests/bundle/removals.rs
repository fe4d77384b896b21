//! Removals by `apply` and `compose`, with the real command line and real nodes. The agents are simulated.

use super::host::{Host, SHOP, free_address};

/// A file of our own format, whose VMs have their data on their disks.
const OWN: &str = "name: shop
vms:
  shop-db: {image: img, command: serve, replicas: 1, volumes: [/rows]}
  shop-web: {image: img, command: serve, replicas: 1, depends_on: [shop-db]}";

/// The command that `output` gives for the disk of a VM, in the line with this beginning.
fn advice<'a>(output: &'a str, vm: &str, purpose: &str) -> &'a str {
    let mut lines = output.lines().skip_while(|line| !line.contains(&format!("disk of {vm} ")));
    lines.find(|line| line.trim().starts_with(purpose)).unwrap().split_once(": ").unwrap().1
}

#[test]
fn down_keeps_disks_and_the_printed_commands_attach_and_delete_them_also_with_two_nodes() {
    let host = Host::first(&["--address", &free_address()]);
    host.write("compose.yaml", OWN);
    let down = host.good("blixard compose up -d; blixard compose down");
    assert_eq!(host.kept(), ["shop-web-1", "shop-db-1"]);
    host.good(advice(&down, "shop-web-1", "Delete"));
    assert_eq!(host.kept(), ["shop-db-1"]);

    // The scheduler would prefer the new node.
    host.good("blixard run -d -m 1G img serve");
    let token = host.good("blixard -q cluster token create 2>/dev/null");
    let _second = Host::start("n2", &["--address", &free_address(), "--join", token.trim()]);
    let up = host.good("blixard compose up -d");
    assert_eq!(advice(&up, "shop-db-1", "Get"), advice(&down, "shop-db-1", "Get"));
    host.good(advice(&down, "shop-db-1", "Get"));
    let db = &host.list("inspect shop-db-1")[0];
    assert_eq!(db["id"], host.agent.attached()[0].1.to_string());
    assert!(db["phase"] == "running" && db["spec"]["placement"]["constraints"][0].is_null(), "{db}");
    host.good("blixard diff -f compose.yaml; blixard compose down -v");
    assert_eq!(host.kept(), [""; 0]);
}

#[test]
fn force_recreate_replaces_only_the_named_services_and_leaves_no_root_layers() {
    let host = Host::first(&[]);
    let ids = || ["shop-web-1", "shop-db-1"].map(|vm| host.list(&format!("inspect {vm}"))[0]["id"].clone());
    host.good("blixard compose up -d");
    let [web, db] = ids();
    host.good("blixard compose up -d --force-recreate web");
    assert!(ids()[0] != web && ids()[1] == db);
    // The folder keeps its volume after the file has replaced it with another one.
    host.write("compose.yaml", SHOP.replace("./pgdata", "rows") + "\nvolumes: {rows: }");
    host.good("blixard compose up -d; blixard volume inspect shop.dir.pgdata");
    host.good("blixard compose up -d --scale web=2; blixard scale web=1");
    assert_eq!(host.kept(), [""; 0]);
    host.refuses("blixard node cordon n1; blixard compose up -d --force-recreate", "cordoned");
}

#[test]
fn no_vm_is_removed_unless_the_rest_of_the_plan_is_possible() {
    let host = Host::first(&[]);
    let apply = |name: &str, fields: &str, of_web: &str| {
        let vms = format!(
            "{name}: {{image: img, command: serve, {fields}}}, web: {{image: img, command: serve, {of_web}}}"
        );
        host.write("a.yaml", format!("name: a\nvolumes: {{rows: 64M, logs: 64M}}\nvms: {{{vms}}}"));
        "blixard apply --prune -f a.yaml"
    };
    let exclusive = "volumes: ['rows:/data'], ports: ['127.0.0.1:1:80']";
    host.good(apply("db", exclusive, "disk: 1G"));
    host.good("blixard quota set --vms 2");
    host.refuses(apply("store", "secrets: [misspelt]", "disk: 1G"), "misspelt");
    host.refuses(apply("store", "replicas: 2", "disk: 1G"), "quota");
    host.refuses(apply("store", exclusive, "disk: 1G, secrets: [unknown]"), "unknown");
    // The new VM needs the volume, the port and the quota of the old one.
    host.good(apply("store", exclusive, "disk: 1G, volumes: ['logs:/logs']"));
    assert_eq!(host.kept(), ["db"]);
    // A machine keeps its data when replicas replace it.
    host.good(apply("store", "replicas: 1", "disk: 1G"));
    assert_eq!(host.kept(), ["db", "store"]);
}

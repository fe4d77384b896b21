//! What may be the only copy of some data is deleted only by a command that names it.

use serde_json::{Value, json};

use crate::harness::{Case, Cluster, User, case, stays, until};

pub const ALL: &[Case] = &[
    case!(0, a_replaced_disk_outlasts_a_full_host),
    case!(1, each_restore_keeps_a_disk_and_one_command_removes_them),
    case!(1, rm_keeps_anonymous_volumes_unless_they_are_named),
    case!(1, kept_disks_are_listed_and_removed_by_project),
    case!(3, only_a_disposable_vm_leaves_no_disk_on_a_lost_host),
    case!(1, join_refuses_to_forget_data),
];

/// The names of the VMs that have left kept disks.
fn kept(user: &User, options: &str) -> Vec<String> {
    let name = |disk: &Value| disk["vm_name"].as_str().unwrap().to_owned();
    let mut names: Vec<_> = user.list(format!("volume ls --kept {options}")).iter().map(name).collect();
    names.sort();
    names
}

fn a_replaced_disk_outlasts_a_full_host(c: &Cluster) {
    c.good("mkdir -p 1/agent; mount -t tmpfs -o size=600M,mode=700 none 1/agent");
    c.form(1);
    c.run("--name db img serve");
    c.good("blixard snapshot db s; blixard exec db put /file orders; blixard restore --stop db s");
    c.good("fallocate -l $(($(df -k --output=avail 1/agent | tail -n 1) - 30000))K 1/agent/other-data");
    // An agent makes room when it starts.
    c.restart("agent", 1);
    c.until_serves(1);
    stays(2, "the disk is kept", || c.is_stored("orders"));
    c.good("rm 1/agent/other-data; blixard stop db");
    c.good("blixard volume attach $(blixard volume ls --kept -q) db; blixard start db");
    c.has("db", "/file", "orders");
}

fn each_restore_keeps_a_disk_and_one_command_removes_them(c: &Cluster) {
    c.run("--name db img serve");
    c.good("blixard snapshot db s; blixard exec db put /file orders");
    c.good("for round in 1 2 3 4 5; do blixard restore --stop db s; done");
    assert_eq!((kept(c, "").len(), c.is_stored("orders")), (5, true));
    c.fails("blixard volume rm --kept </dev/null", "needs confirmation");
    c.fails("blixard volume rm --kept -f db@s", "cannot be used with");
    c.good("blixard volume rm --kept -f --older-than 1d");
    assert_eq!(kept(c, "").len(), 5);
    assert_eq!(c.good("blixard volume rm --kept -f --node n1 --older-than 0s").lines().count(), 5);
    assert_eq!((kept(c, "").len(), c.is_stored("orders")), (0, false));
    c.good("blixard volume inspect db@s");
}

fn rm_keeps_anonymous_volumes_unless_they_are_named(c: &Cluster) {
    let write = |vm: &str, words: &str| {
        c.run(format!("--name {vm} {words} serve"));
        c.good(format!("blixard exec {vm} put /data/file of-{vm} + sync"));
    };
    c.write("manifest.json", r#"[{"Config": "config.json", "Layers": ["layer.tar"]}]"#);
    let layer = c.good("mkdir folder; tar -cf layer.tar folder; sha256sum layer.tar | cut -c-64");
    let config = json!({
        "architecture": "amd64", "os": "linux", "config": {"Volumes": {"/data": {}}},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{layer}")]},
    });
    c.write("config.json", config.to_string());
    c.good("tar -c manifest.json config.json layer.tar | blixard image import - --name declaring");
    for (vm, words, removal) in [
        ("db", "-v /data img", "stop db; blixard rm db"),
        ("declared", "declaring", "rm -f declared"),
        ("covered", "-v rows:/data declaring", "rm -f covered"),
        ("plain", "img", "rm -f plain"),
        ("named", "-v /data img", "rm -f -v named"),
        ("once", "--rm -v /data img", "rm -f once"),
    ] {
        write(vm, words);
        c.good(format!("blixard {removal}"));
    }
    write("api", "-v /data img");
    c.request("DELETE", "/v1/projects/default/vms/api?force=true", &[]);
    until("three disks are kept", || kept(c, "") == ["api", "db", "declared"]);
    assert!(["plain", "named", "once"].iter().all(|vm| !c.is_stored(&format!("of-{vm}"))));

    c.run("--name db -v /data img serve");
    let id = "$(blixard volume ls --kept | awk '$2 == \"db\" { print $1 }')";
    c.good(format!("blixard stop db; blixard volume attach {id} db; blixard start db"));
    c.has("db", "/data/file", "of-db");
}

fn kept_disks_are_listed_and_removed_by_project(c: &Cluster) {
    let (shop, bank) = (c.in_project("shop"), c.in_project("bank"));
    for (user, vm) in [(&shop, "web"), (&bank, "db")] {
        user.run(format!("--name {vm} img serve"));
        user.good(format!("blixard rm -f --keep-disk {vm}"));
    }
    assert_eq!((kept(&shop, ""), kept(&shop, "-A").len()), (vec!["web".to_owned()], 2));
    shop.good("! blixard volume ls | grep -w db; blixard volume ls -A | grep -w db | grep 'bank$'");
    shop.good("blixard volume rm --kept -f");
    assert_eq!(kept(&shop, "-A"), ["db"]);
    shop.good("blixard volume rm --kept -f -A");
    assert!(kept(&bank, "").is_empty());
}

fn only_a_disposable_vm_leaves_no_disk_on_a_lost_host(c: &Cluster) {
    c.good("blixard node cordon n1; blixard node cordon n2");
    for vm in ["cache", "db"] {
        c.run(format!("--name {vm} --on-node-loss restart img serve"));
    }
    // This disk is from before the VM has left, and its user may want it back.
    c.good("blixard snapshot db s; blixard exec db put /file orders; blixard restore --stop db s");
    c.good("blixard snapshot rm db@s; blixard exec cache put /file pages + sync");
    c.good("blixard node uncordon n1; blixard node uncordon n2");
    c.power_off(&[3]);
    until("both run elsewhere", || {
        ["cache", "db"].map(|vm| c.vm(vm)).iter().all(|vm| vm["phase"] == "running" && vm["node"] != "n3")
    });
    c.boot(&[3]);
    until("only the replaced disk is left", || !c.is_stored("pages") && kept(c, "") == ["db"]);
    assert!(c.is_stored("orders"));
}

fn join_refuses_to_forget_data(c: &Cluster) {
    let other = c.add_host_without_address(2);
    let join = format!("blixard join {} --address 127.0.0.1:7442", c.good("blixard -q cluster token create"));
    other.good("blixard volume create --node n2 --size 64M data; echo hunter2 | blixard secret set password");
    other.fails(&join, "volumes (default/data), secrets (default/password)");
    other.good("blixard volume inspect data; blixard secret rm password; blixard volume rm data");
    other.image("own", "own");
    other.fails(&join, "images that were not pulled (default/own)");
    other.good("blixard image rm own");
    other.until(&join);
    c.until_formed(2);

    let third = c.add_host_without_address(3);
    let join = format!("blixard join {} --address 127.0.0.1:7443", c.good("blixard -q cluster token create"));
    third.good("mkdir nas; blixard backup target add nas $PWD/nas");
    third.fails(&join, "backup targets (nas), the recovery key");
}

//! Environment values and cloud-init data are encrypted at rest.

use serde_json::{Value, json};

use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(2, values_are_in_no_file_and_survive_rotations_and_a_restore),
    case!(1, a_backup_has_the_values_but_no_secrets_without_other_keys),
    case!(1, the_variables_of_a_sandbox_from_a_snapshot_are_in_no_file),
    case!(3, a_node_without_keys_recovers_from_the_others),
    case!(2, after_the_loss_of_all_keys_only_the_values_are_lost),
];

/// It repeats after four bytes, so its Base64 contains the same text wherever it begins.
const VALUE: &str = "Zq7xZq7xZq7xZq7xZq7xZq7x";
const FORMS: &str = "-e Zq7xZq7x -e WnE3eFpxN3hacTd4 -e 5a7137785a713778";
const RECOVER: &str = "blixard-node --state $PWD/1/node --force-new-cluster";

/// The files below these paths that contain the value, also if they are compressed.
fn files_with_value(c: &Cluster, paths: &str) -> String {
    c.quietly(format!("find {paths} -type f ! -name blixard.reserve | LC_ALL=C xargs zgrep -laF {FORMS}")).out
}

#[track_caller]
fn assert_hidden(c: &Cluster) {
    assert_ne!(files_with_value(c, "?/agent -size -1024k"), "", "the search finds the plan of an agent");
    assert_eq!(files_with_value(c, "?/node ?/node.log"), "");
}

/// Creates the VM `NAME`, the job `NAME-job`, and two revisions of an application with the VM `NAME-web`.
fn store_values(c: &Cluster, name: &str) {
    c.write("user-data", format!("#cloud-config\npassword: {VALUE}\n"));
    c.run(format!("--name {name} -e A=old{VALUE} --health-cmd true img serve"));
    c.good(format!(
        "blixard update --now -e A={VALUE} {name}; blixard update -e B={VALUE} {name}
        blixard run --name {name}-job --schedule @yearly -m 64M --disk 64M -e A={VALUE} --user-data user-data img work"
    ));
    for prefix in ["", "new"] {
        let service =
            format!("{{image: img, command: serve, memory: 64M, disk: 64M, env: {{A: {prefix}{VALUE}}}}}");
        c.write("app.yaml", format!("name: {name}\nvms:\n  {name}-web: {service}"));
        c.good("blixard apply -f app.yaml");
    }
    c.good("blixard apply --rollback -f app.yaml");
}

#[track_caller]
fn assert_values(c: &Cluster, host: u32, name: &str) {
    for path in [format!("vms/{name}"), format!("vms/{name}-web"), format!("jobs/{name}-job")] {
        until(&format!("n{host} has the value of {path}"), || {
            c.on(host).get(&path)["spec"]["env"]["A"] == VALUE
        });
    }
    assert!(c.on(host).get(format!("applications/{name}")).to_string().contains(VALUE));
}

fn values_are_in_no_file_and_survive_rotations_and_a_restore(c: &Cluster) {
    c.good("echo value | blixard secret set password");
    store_values(c, "db");
    c.good("blixard job run db-job");
    c.kill("node", 1);
    c.start("node", 1);
    c.until_serves(1);
    assert_values(c, 1, "db");
    assert_hidden(c);

    c.good("cp -a 1/node/secret-keys old-keys; blixard secret rotate-key; blixard cluster rotate-authority");
    c.until("ls old-keys >names; ! grep -qFf names ?/node/raft/keyring.json");
    c.good("for key in $(cat names); do rm ?/node/secret-keys/$key; done; cp -a 2/node/secret-keys keys");
    c.back_up();
    assert_eq!(files_with_value(c, "node.tar"), "");
    c.stop("node", 1);
    c.good("rm -r 1/node; tar -C 1 --exclude=value-keys -xf node.tar node; mv 1/node/raft/keyring.json .");
    c.fails(RECOVER, "no key in keyring.json");
    c.good("mv keyring.json 1/node/raft; cp -a old-keys 1/node/secret-keys");
    c.fails(RECOVER, "without the file secret-keys/");
    c.good(format!("cp keys/* 1/node/secret-keys; {RECOVER}"));
    c.start("node", 1);
    c.until_serves(1);
    c.until("test -s 1/node/raft/value-keys");
    // After a restore, a new member gets a snapshot.
    c.add_host(3);
    c.restart("node", 3);
    [1, 3].into_iter().for_each(|host| assert_values(c, host, "db"));
    assert_hidden(c);
}

fn the_variables_of_a_sandbox_from_a_snapshot_are_in_no_file(c: &Cluster) {
    let key = c.member("default", "user").token.unwrap();
    let _gateway = c.spawn("blixard --host https://127.0.0.1:7441 sandbox serve --memory 64M --disk 64M");
    let curl = format!("curl -sS --fail-with-body -m 60 -H 'X-API-Key: {key}' http://127.0.0.1:7450");
    c.until(format!("{curl}/health"));
    let post = |path: &str, body: Value| -> Value {
        serde_json::from_str(&c.good(format!("{curl}{path} --json '{body}'"))).unwrap()
    };
    let create = |template: &str| {
        let made = post("/sandboxes", json!({"templateID": template, "envVars": {"KEY": VALUE}}));
        made["sandboxID"].as_str().unwrap().to_owned()
    };
    post(&format!("/sandboxes/{}/snapshots", create("img")), json!({"name": "prepared"}));
    let second = create("prepared");
    post(&format!("/sandboxes/{second}/snapshots"), json!({"name": "inherited"}));
    c.good("blixard cluster backup create");
    assert_hidden(c);
    c.restart("node", 1);
    c.until_serves(1);
    assert_hidden(c);
    assert!(c.vm(&format!("sandbox-{second}"))["spec"]["annotations"].to_string().contains(VALUE));
}

fn a_backup_has_the_values_but_no_secrets_without_other_keys(c: &Cluster) {
    c.good("echo value | blixard secret set password");
    store_values(c, "early");
    // The rotation adds a data key.
    c.good("blixard secret rotate-key");
    store_values(c, "late");
    assert_eq!(c.good("stat -c %a 1/node/raft/value-keys"), "600");
    c.back_up();
    c.good("cat 1/node/secret-keys/* >keys; ! grep -qaFf keys node.tar");
    c.stop("node", 1);
    c.good(format!("rm -r 1/node; tar -C 1 -xf node.tar node/raft; {RECOVER}"));
    c.start("node", 1);
    c.until_serves(1);
    ["early", "late"].into_iter().for_each(|name| assert_values(c, 1, name));
    c.fails("blixard secret rotate-key", "cannot be decrypted");
    assert_hidden(c);
}

fn a_node_without_keys_recovers_from_the_others(c: &Cluster) {
    store_values(c, "db");
    c.stop("node", 3);
    c.good("rm -r 3/node/secret-keys 3/node/raft/value-keys");
    c.start("node", 3);
    assert_values(c, 3, "db");
    c.good("test ! -e 3/node/raft.damaged");

    // No member has a key of these files, as after a rotation that the node has missed.
    c.stop("node", 3);
    c.good("sed -i s/00000000-/00000009-/g 3/node/raft/keyring.json; rm 3/node/raft/value-keys");
    c.start("node", 3);
    assert_values(c, 3, "db");
    c.good("test -e 3/node/raft.damaged");
    assert_hidden(c);
}

fn after_the_loss_of_all_keys_only_the_values_are_lost(c: &Cluster) {
    c.run("--name plain --constraint node=n2 --on-node-loss wait img serve");
    c.good("blixard node cordon n2");
    store_values(c, "db");
    c.good("blixard exec db put /file orders");
    [2, 1].into_iter().for_each(|host| c.stop("node", host));
    c.good("rm ?/node/raft/value-keys");
    c.good(
        "mv 2/node/secret-keys keys; rm -r 1/node/secret-keys; find 1/node/raft -type f | xargs md5sum >sums",
    );
    c.start("node", 1);
    until("the node refuses", || c.get("vms").to_string().contains("--discard-encrypted-values"));
    c.stop("node", 1);
    c.fails(RECOVER, "--discard-encrypted-values");
    c.good("test ! -e 1/node/secret-keys; touch 1/node/secret-keys");
    c.fails(format!("{RECOVER} --discard-encrypted-values"), "so no value is discarded");
    c.good("md5sum --quiet -c sums; rm 1/node/secret-keys");

    // n2 returns with its keys and its values, and must give the values up.
    c.good(format!("{RECOVER} --discard-encrypted-values; mv keys 2/node/secret-keys"));
    [1, 2].into_iter().for_each(|host| c.start("node", host));
    until("the replicas are equal", || {
        [1, 2].iter().all(|host| c.on(*host).vm("db")["spec"]["env"]["A"] == "\0lost")
    });
    c.until_serves(1);
    c.has("db", "/file", "orders");
    assert_eq!(c.good("blixard exec db env A"), VALUE);
    assert!(c.get("/v1/doctor").to_string().contains("default/db-job"));
    c.fails("blixard restart db", "values of A, B were lost");
    c.fails("blixard update --now -e A=new db", "values of B are lost");
    c.good("blixard job run db-job");
    until("the run says why it waits", || c.get("jobs/db-job").to_string().contains("were lost"));
    c.until("grep -raq environment-values-are-lost --exclude-dir=volumes --exclude=blixard.reserve 1/agent");

    c.good("blixard update --now -e A=new -e B- db; blixard apply -f app.yaml; blixard restart plain");
    c.has("db", "/file", "orders");
    assert_eq!(c.good("blixard exec db env A; blixard exec db-web env A"), format!("new\nnew{VALUE}"));
    assert_hidden(c);
}

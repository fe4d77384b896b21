//! `node losses` says what a host's death costs, and `node rm --lost` does exactly that.

use serde_json::Value;

use crate::backups::add_target;
use crate::harness::{Case, Cluster, case, host_in, until};
use crate::notify::{Webhook, leader};

pub const ALL: &[Case] = &[
    case!(3, a_lost_host_is_removed_without_its_client_and_its_first_leader).long(),
    case!(3, a_failed_restore_keeps_the_node_until_its_user_gives_up).long(),
    case!(3, an_application_comes_back_and_each_vm_runs_as_it_did_at_the_loss).long(),
    case!(3, copies_come_back_and_one_that_is_behind_only_with_the_command).long(),
];

/// Runs VMs on host 3.
fn run_on_third(c: &Cluster, vms: &[&str]) {
    c.good("blixard node cordon n1 n2");
    vms.iter().for_each(|words| c.run(words));
    c.good("blixard node uncordon n1 n2");
}

/// `NAME=FALLBACK` for each VM and volume of host 3.
fn fallbacks(c: &Cluster) -> String {
    let word = |it: &Value| format!("{}={}", it["name"].as_str().unwrap(), it["fallback"].as_str().unwrap());
    c.list("node losses n3").iter().map(word).collect::<Vec<_>>().join(" ").replace("default/", "")
}

fn lose_third(c: &Cluster) {
    c.power_off(&[3]);
    until("the node is down", || c.get("/v1/nodes/n3")["status"] == "down");
}

fn names(c: &Cluster, list: &str) -> String {
    let all = c.list(list);
    all.iter().map(|it| it["name"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
}

fn a_lost_host_is_removed_without_its_client_and_its_first_leader(c: &Cluster) {
    add_target(c);
    run_on_third(
        c,
        &[
            "--name db --constraint node=n3 -v data:/data:size=64M img serve",
            "--name bare -v files:/files:size=64M -v scratch:/scratch:size=64M img serve",
            "--name mail -v spool:/spool:size=64M img serve",
            "--name web --constraint node=n3 --on-node-loss restart img serve",
            "--name idle --on-node-loss restart img serve",
        ],
    );
    c.good(
        "blixard exec db put /own one + put /data/row first + sync; blixard exec web put /own web + sync
        blixard exec bare put /files/a saved + sync; blixard exec mail put /own old + put /spool/a old + sync
        blixard stop idle; blixard backup create vm:db; blixard backup create volume:files
        blixard backup create vm:mail; blixard exec mail put /spool/a newer + sync
        blixard backup create volume:spool; blixard exec db put /data/row second + sync
        blixard run -d --pull never --name tidy --schedule @yearly -v scratch:/scratch img exit 0",
    );
    let address = c.vm("db")["addresses"].clone();
    assert_eq!(
        fallbacks(c),
        "bare=nothing db=backup idle=empty mail=backup web=empty data=backup files=backup scratch=nothing \
         spool=backup"
    );
    c.good(r"blixard node losses | grep -E '^n3 +vm +default/db +backup [0-9A-Z]+ +the last [0-9]+[sm] +no'");
    c.fails("blixard node rm --lost --yes n3", "answers");

    lose_third(c);
    c.fails("blixard node rm n3", "blixard node rm --lost n3");
    c.fails("blixard node rm --lost n3", "--yes");
    let unagreed = c.request("POST", "/v1/nodes/n3:remove-lost", b"{}");
    assert!(unagreed["message"].as_str().unwrap().contains("default/bare"), "{unagreed}");
    assert_eq!(names(c, "ps -a"), "bare db idle mail web");

    let client = c.spawn("blixard node rm --lost --yes n3");
    until("the removal has begun", || c.get("/v1/nodes/n3/removal")["began_at_ms"].is_u64());
    drop(client);
    let next = if leader(c) == "n1" { "n2" } else { "n1" };
    c.good(format!("blixard cluster transfer-leader {next}"));
    assert!(c.get("/v1/nodes/n3/removal")["ended_at_ms"].is_null(), "the first leader has done all");
    until("the removal has ended", || c.get("/v1/nodes/n3/removal")["ended_at_ms"].is_u64());
    let removal = c.get("/v1/nodes/n3/removal");
    assert!(removal["removed"] == true && removal["problems"].is_null(), "{removal}");

    assert_eq!([names(c, "node ls"), names(c, "ps -a")], ["n1 n2", "db idle mail web"]);
    assert_eq!(names(c, "volume ls"), "data files spool");
    c.has("db", "/own /data/row", "one\nfirst");
    assert_eq!(c.vm("db")["addresses"], address);
    c.has("mail", "/own /spool/a", "old\nnewer");
    c.has("web", "/own", "-");
    assert!(c.vm("idle")["phase"] == "stopped" && c.get("jobs/tidy")["paused"] == true);
    c.good("blixard start idle");
    c.run("--name reader -v files:/files img serve");
    c.has("reader", "/files/a", "saved");
}

fn a_failed_restore_keeps_the_node_until_its_user_gives_up(c: &Cluster) {
    add_target(c);
    run_on_third(c, &["--name db img serve"]);
    c.good("blixard exec db put /own one + sync; blixard backup create vm:db; mv nas away");
    // Without this the cluster would declare the node down by itself.
    c.good("blixard node reboot --for 1h n3");
    c.power_off(&[3]);
    until("the node is suspected", || c.get("/v1/nodes/n3")["status"] == "suspected");
    c.fails("blixard node rm --lost --yes n3", "n3 is not removed");
    assert_eq!([names(c, "node ls"), names(c, "ps -a")], ["n1 n2 n3", "db"]);

    c.good("mv away nas; blixard node rm --lost --yes --no-backups n3");
    assert_eq!([names(c, "node ls"), names(c, "ps -a")], ["n1 n2", ""]);
    c.good("blixard backup restore vm:db");
    c.has("db", "/own", "one");
}

fn an_application_comes_back_and_each_vm_runs_as_it_did_at_the_loss(c: &Cluster) {
    add_target(c);
    run_on_third(c, &["--name early img serve", "--name late img serve"]);
    c.write("compose.yaml", "name: shop\nvolumes: {data: {}}\nservices:\n  db: {image: img, command: [serve], container_name: db, pull_policy: never, volumes: ['data:/data']}\n");
    c.good(
        "blixard node cordon n1 n2; blixard compose up -d --wait; blixard node uncordon n1 n2
        blixard exec db put /data/row first + sync; blixard stop late; blixard backup create project
        blixard start late; blixard stop early",
    );
    lose_third(c);
    c.good("blixard node rm --lost --yes n3");
    c.has("db", "/data/row", "first");
    c.until_phase("late", "running");
    assert_eq!(c.vm("early")["phase"], "stopped");
    c.good("blixard compose up -d --wait");
    c.has("db", "/data/row", "first");
}

fn copies_come_back_and_one_that_is_behind_only_with_the_command(c: &Cluster) {
    let webhook = Webhook::start();
    c.good(format!("blixard notify add ops {}", webhook.url("json")));
    run_on_third(c, &["--name db --standby 5s -v data:/data:size=64M img serve"]);
    c.good("blixard exec db put /own one + put /data/row first + sync");
    let lacks_nothing = |it: &Value| it["automatic"] == true && it["age_ms"] == 0;
    until("the copy has everything", || c.list("node losses n3").iter().all(lacks_nothing));
    assert_eq!(fallbacks(c), "db=copy data=copy");

    let standby = host_in(&c.vm("db")["standby"]);
    let user = c.on(3 - standby);
    c.power_off(&[standby]);
    user.until("blixard exec db put /data/row second + sync");
    until("the copy is behind", || user.vm("db")["standby"]["state"] == "behind");
    c.power_off(&[3]);
    c.boot(&[standby]);
    until("the node is not up", || c.get("/v1/nodes/n3?linearizable=true")["status"] != "up");
    c.until(
        "blixard node losses n3 | grep -E 'default/db +copy on n[12] +the last .* no +the copy is behind'",
    );
    // A host that is removed in the moment when it counts as down is not reported any more.
    webhook.expect("host_lost", "node:n3", false);
    assert_eq!(c.host_of("db"), 3);

    c.says("blixard node rm --lost --yes n3", "copy on");
    c.has("db", "/own /data/row", "one\nfirst");
    assert_eq!((c.host_of("db"), names(c, "node ls")), (standby, "n1 n2".into()));
    assert!(webhook.expect("failover", "vm:db", false)["detail"].as_str().unwrap().contains("standby copy"));
    webhook.expect("host_lost", "node:n3", true);
}

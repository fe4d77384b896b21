//! How users ask for standby copies, see them, and start from one that is behind.

use serde_json::Value;

use crate::harness::{Case, Cluster, User, case, until};

pub const ALL: &[Case] = &[
    case!(1, a_standby_needs_three_hosts_and_a_bound_that_can_be_kept),
    case!(3, commands_files_and_defaults_set_the_bound).long(),
    case!(3, a_copy_that_is_behind_is_used_after_a_question_that_shows_its_age).long(),
];

const RUN: &str = "blixard run -d --pull never -m 64M --disk 64M";

fn bound(user: &User, vm: &str) -> Value {
    user.vm(vm)["standby"]["bound_ms"].take()
}

fn a_standby_needs_three_hosts_and_a_bound_that_can_be_kept(c: &Cluster) {
    c.run("--name db -v data:/data img serve");
    for words in ["update --standby 5s db", "volume update --standby 5s data", "defaults set --standby 5s"] {
        c.fails(format!("blixard {words}"), "needs 3 voting nodes");
    }
    c.fails(format!("{RUN} --standby 5s img serve"), "needs 3 voting nodes");
    for time in ["0s", "2s", "2h"] {
        c.fails(format!("{RUN} --standby {time} img serve"), "3 s to 1 h");
    }
    c.fails("blixard start --from-standby --yes db", "has no standby copy");
    assert!(c.vm("db")["standby"].is_null() && !c.good("blixard ps; blixard volume ls").contains("STANDBY"));
}

fn commands_files_and_defaults_set_the_bound(c: &Cluster) {
    c.fails(format!("{RUN} --standby 5s --on-node-loss restart img serve"), "choose one");
    c.fails(format!("{RUN} --standby 5s --constraint node=n1 img serve"), "fewer than two nodes");

    c.good("blixard defaults set --standby 9s");
    c.says("blixard defaults show", "standby");
    c.run("--name usual img serve");
    c.run("--name without --standby off img serve");
    c.run("--name disposable --on-node-loss restart img serve");
    assert_eq!(["usual", "without", "disposable"].map(|vm| bound(c, vm).as_u64()), [Some(9000), None, None]);
    c.good("blixard volume create plain; blixard defaults set --standby none");
    assert_eq!(c.get("volumes/plain")["standby_ms"], 9000);
    c.good("blixard volume update --standby 4s plain");
    c.run("--name follows -v plain:/data img serve");
    assert_eq!(bound(c, "follows"), 4000);
    c.until("blixard ps | grep -E '^follows .* n[123] \\([0-9.]+s\\)'");
    c.until("blixard volume ls | grep -E '^plain .* n[123] \\([0-9.]+s\\)'");

    let own = |vm: &str, volume: &str| {
        let db = format!("image: img, command: serve, memory: 64M, disk: 64M, volumes: ['rows:/data']{vm}");
        c.write(
            "app.yaml",
            format!("name: a\nvms:\n  db: {{{db}}}\nvolumes:\n  rows: {{size: 64M{volume}}}"),
        );
        c.good("blixard apply -f app.yaml");
        (bound(c, "db").as_u64(), c.vm("db")["start"].as_u64().unwrap())
    };
    assert_eq!(own(", standby: 6s", ""), (Some(6000), 1));
    assert_eq!(own("", ""), (Some(6000), 1), "a file that says nothing leaves the copy");
    assert_eq!(own(", standby: off", ", standby: 7s"), (Some(7000), 1));
    assert_eq!(own(", standby: off", ", standby: off"), (None, 1));
    c.says("blixard apply -f app.yaml", "up to date");

    let compose = |command: &str, standby: &str| {
        let more = format!("volumes: ['rows:/data'], x-blixard: {{disk: 64M, standby: {standby}}}");
        let db = format!("image: img, command: {command}, mem_limit: 64m, {more}");
        c.write("compose.yaml", format!("name: s\nvolumes: {{rows: }}\nservices:\n  db: {{{db}}}"));
        c.good("blixard compose up -d");
        (bound(c, "s-db-1").as_u64(), c.vm("s-db-1")["id"].take())
    };
    let (first, second, third) = (compose("serve", "5s"), compose("serve", "8s"), compose("work", "8s"));
    assert_eq!([first.0, second.0, third.0], [Some(5000), Some(8000), Some(8000)]);
    assert!(first.1 == second.1 && second.1 != third.1, "only a new program replaces the VM");
    until("the new VM has a copy", || c.vm("s-db-1")["standby"]["state"] == "current");
    assert_eq!(c.vm("s-db-1")["spec"]["placement"]["constraints"], serde_json::json!([]));
    c.write("app.yaml", "name: a\nvms:\n  db: {image: img, standby: 5s, constraints: [node=n1]}");
    c.fails("blixard apply -f app.yaml", "cannot have a standby");
}

fn a_copy_that_is_behind_is_used_after_a_question_that_shows_its_age(c: &Cluster) {
    c.run("--name db --standby 5s -v data:/data img serve");
    c.good("blixard exec db put /file old + put /data/file rows + sync");
    let copy = |user: &User| user.vm("db")["standby"].take();
    let is_whole = |copy: Value| copy["state"] == "current" && copy["age_ms"] == 0;
    until("the copy lacks nothing", || is_whole(copy(c)));
    c.fails("blixard start --from-standby --yes db", "is not down");
    let (source, standby) =
        (c.host_of("db"), copy(c)["node"].as_str().unwrap().trim_start_matches('n').parse::<u32>().unwrap());
    let user = c.on(6 - source - standby);

    c.power_off(&[standby]);
    user.good("blixard exec db put /file new + sync");
    until("the copy is behind", || copy(&user)["state"] == "behind");
    let metrics = c.good(format!("curl -fsS --unix-socket {source}/api.sock http://localhost/metrics"));
    assert!(
        metrics.contains(r#"blixard_standby_current{kind="vm",name="db",project="default"} 0"#),
        "{metrics}"
    );
    c.power_off(&[source]);
    c.boot(&[standby]);
    user.declare_down(source);

    user.until(format!(
        "blixard ps | grep -E '^db .* n{source} .* n{standby} \\(behind, from [0-9]+s ago\\)'"
    ));
    user.fails("blixard start --from-standby db", "It has the disks as they were at");
    assert_eq!(user.host_of("db"), source);
    user.good("blixard start --from-standby --yes db");
    user.has("db", "/file", "old");
    user.has("db", "/data/file", "rows");
    user.says("blixard events", "failed-over");

    c.boot(&[source]);
    user.until("[ $(blixard volume ls --kept | grep -c 'standby copy has taken over') = 2 ]");
    user.good(
        "blixard volume adopt $(blixard volume ls --kept | awk '$2 == \"data\" { print $1 }') data-old",
    );
    user.run("--name reader -v data-old:/data img serve");
    user.has("reader", "/data/file", "rows");
    until("a third host has a new copy", || is_whole(copy(&user)));
}

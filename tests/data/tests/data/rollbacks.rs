//! A release is the whole application. Scaling is none, and works in every state.

use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(1, a_rollback_takes_jobs_back),
    case!(1, scaling_does_not_hide_the_way_back),
    case!(1, no_form_of_scaling_a_compose_file_adds_a_revision).long(),
    case!(1, a_rollback_takes_back_a_service_that_the_release_before_has_left_out).long(),
    case!(1, scaling_works_after_a_failed_rollout_and_in_a_stopped_application),
    case!(1, scaling_continues_a_rollout_that_is_under_way),
];

const APPLY: &str = "blixard apply -f shop.yaml";
const ROLLBACK: &str = "blixard apply --rollback=shop";
const ROLLOUT: &str = "applications/shop:rollout";

/// Writes an application file. A health check spares each change two seconds.
fn write(c: &Cluster, entries: &[(&str, &str)]) {
    let lines = entries.iter().map(|(name, fields)| {
        let health = if fields.contains("schedule") { "" } else { "health: check, " };
        format!("  {name}: {{memory: 64M, disk: 64M, {health}{fields}}}\n")
    });
    c.write("shop.yaml", format!("name: shop\nvms:\n{}", lines.collect::<String>()));
}

/// What a guest command prints in each VM of a service, in the order of their names.
fn in_each(c: &Cluster, service: &str, command: &str) -> String {
    let names = format!("$(blixard -o name ps -a -l blixard.service={service} | sort)");
    c.good(format!("for vm in {names}; do blixard exec $vm {command} </dev/null; done")).replace('\n', " ")
}

/// Runs a job, and returns the version of its image.
fn job_version(c: &Cluster, job: &str) -> String {
    c.good(format!("blixard job run {job}"));
    let run = || c.get(format!("jobs/{job}"))["runs"][0].take();
    let vm = format!("{job}-{}", run()["number"]);
    c.until_phase(&vm, "running");
    let version = c.good(format!("blixard exec {vm} get /version"));
    c.shell(format!("blixard exec {vm} exit 0"));
    until("the run has ended", || run()["phase"] == "succeeded");
    version
}

fn a_rollback_takes_jobs_back(c: &Cluster) {
    let job = "image: tool, command: [work], schedule: '0 3 1 1 *'";
    let entries = [("web", "image: shop, command: [serve]"), ("bills", job), ("mails", job)];
    for (version, count) in [("1", 2), ("2", 3)] {
        c.image("shop", version);
        c.image("tool", &format!("tool-{version}"));
        write(c, &entries[..count]);
        c.good(APPLY);
    }
    let jobs = || c.good("blixard -o name job ls | sort");
    let bills = jobs().lines().next().unwrap().to_owned();
    c.good(format!("blixard image prune -af; {ROLLBACK}"));
    c.has("web", "/version", "1");
    assert_eq!((jobs(), job_version(c, &bills)), (bills.clone(), "tool-1".into()));
    c.good(ROLLBACK);
    assert_eq!((jobs().lines().count(), job_version(c, &bills)), (2, "tool-2".into()));

    // A new image of a job is a release, although no step is needed for it.
    c.image("tool", "tool-3");
    c.good(format!("{APPLY}; {ROLLBACK}"));
    c.has("web", "/version", "2");
    assert_eq!(job_version(c, &bills), "tool-2");
}

const COMPOSE: &str = "
name: shop
services:
  db: {image: img, command: work, mem_limit: 64M, healthcheck: {test: check}, environment: {V: '${DB:-1}'}}
  web:
    {image: img, command: work, mem_limit: 64M, healthcheck: {test: check}, environment: {V: '${WEB:-1}'},
    depends_on: [db]}
";

fn scaling_does_not_hide_the_way_back(c: &Cluster) {
    c.write("compose.yaml", COMPOSE);
    c.good("blixard compose up -d; export WEB=2; blixard compose up -d; blixard scale web=2");
    c.good("WEB=2 blixard compose scale web=3");
    assert_eq!(in_each(c, "web", "env V"), "2 2 2");
    c.good(ROLLBACK);
    assert_eq!(in_each(c, "web", "env V"), "1");
}

fn no_form_of_scaling_a_compose_file_adds_a_revision(c: &Cluster) {
    c.write("compose.yaml", COMPOSE);
    c.good("blixard compose up -d; export DB=2 WEB=2; blixard compose up -d; blixard scale web=2");
    // Together these are more than the cluster keeps revisions.
    for words in ["scale web=3", "scale --no-deps web=1", "up -d --scale db=2", "scale db=1", "scale web=2"] {
        c.good(format!("DB=2 WEB=2 blixard compose {words}"));
    }
    assert_eq!(in_each(c, "web", "env V"), "2 2");
    assert_eq!(c.get("applications/shop")["revisions"].as_array().unwrap().len(), 2);
    let versions = || ["db", "web"].map(|service| in_each(c, service, "env V"));
    c.good(ROLLBACK);
    assert_eq!(versions(), ["1", "1"]);
    c.good(format!("blixard scale web=0; blixard scale web=1; {ROLLBACK}"));
    assert_eq!(versions(), ["2", "2 2"]);
}

fn a_rollback_takes_back_a_service_that_the_release_before_has_left_out(c: &Cluster) {
    c.write("compose.yaml", COMPOSE);
    c.good("blixard compose up -d; WEB=2 blixard compose up -d --no-deps web; blixard scale db=2");
    assert_eq!(in_each(c, "db", "env V"), "1 1");
    c.good(format!("DB=3 WEB=3 blixard compose up -d; {ROLLBACK}"));
    assert_eq!(["db", "web"].map(|service| in_each(c, service, "env V")), ["1", "2"]);
}

fn scaling_works_after_a_failed_rollout_and_in_a_stopped_application(c: &Cluster) {
    let release = |version: u32, command: &str| {
        let common = format!("image: img, replicas: 1, env: {{V: '{version}'}}");
        let web = format!("{common}, command: [{command}], depends_on: [db]");
        write(c, &[("db", &format!("{common}, command: [work]")), ("web", &web)]);
    };
    release(1, "work");
    c.good(APPLY);
    release(2, "sick");
    c.fails(APPLY, "earlier configuration again");
    c.good("blixard scale db=2; blixard stop db-1; blixard scale web=2; blixard start db-1");
    let versions = || ["db", "web"].map(|service| in_each(c, service, "env V"));
    assert_eq!(versions(), ["2 2", "1 1"]);
    c.good(ROLLBACK);
    assert_eq!(versions(), ["1", "1"]);

    c.says("blixard stop web-1 db-1; blixard scale web=2", "not started");
    assert_eq!(c.good("blixard -o name ps"), "");
    c.good("blixard start db-1 web-1 web-2");
    assert_eq!(versions(), ["1", "1 1"]);
}

fn scaling_continues_a_rollout_that_is_under_way(c: &Cluster) {
    let file = "name: shop\nservices:\n  \
        prepare: {image: img, command: work, mem_limit: 64M, profiles: [prepare]}\n  \
        web: {image: img, command: work, mem_limit: 64M, healthcheck: {test: check}, environment: {V: '1'}}\n";
    c.write("compose.yaml", file);
    c.good("blixard compose up -d");
    let after = "{V: '2'}, depends_on: {prepare: {condition: service_completed_successfully}}";
    c.write("compose.yaml", file.replace(", profiles: [prepare]", "").replace("{V: '1'}", after));
    let mut up = c.spawn("blixard compose up -d");
    let waits = || c.get(ROLLOUT)["current"][0]["action"] == "await_service";
    until("the rollout waits", waits);
    let first = c.get(ROLLOUT)["id"].take();
    let mut scale = c.spawn("blixard scale web=3");
    until("the rollout has the new number", || c.get(ROLLOUT)["id"] != first && waits());
    c.until_phase("shop-prepare-1", "running");
    c.shell("blixard exec shop-prepare-1 exit 0");
    for client in [&mut up, &mut scale] {
        until("the client ends", || client.0.try_wait().unwrap().is_some());
        assert!(client.0.wait().unwrap().success());
    }
    assert_eq!(in_each(c, "web", "env V"), "2 2 2");
    c.good(ROLLBACK);
    assert_eq!(in_each(c, "web", "env V"), "1");
}

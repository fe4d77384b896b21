//! Schedules create backups and snapshots, remove only their own, and `--at` restores all disks of one run.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::backups::add_target;
use crate::compose_data::{DB, UP, VOLUMES, WRITE, sees, write};
use crate::harness::{Case, Cluster, case, stays, until, within};

pub const ALL: &[Case] = &[
    case!(1, a_vm_returns_to_a_time_with_all_its_disks),
    case!(1, no_run_expires_or_begins_while_a_vm_is_restored_disk_by_disk),
    case!(1, retention_removes_only_the_snapshots_of_its_schedule),
    case!(1, backups_expire_and_failed_runs_displace_none).long(),
    case!(1, a_root_volume_and_a_compose_service_return_to_a_time).long(),
    case!(1, wrong_schedules_and_missing_rights_are_refused).long(),
    case!(0, snapshots_by_the_minute_run_on_a_host_with_reflinks).long(),
    case!(0, full_copies_stop_while_their_host_is_short_of_space).long(),
    case!(3, a_due_time_runs_once_when_nodes_fail).long(),
];

/// Options for a schedule that is never due during a test.
const RARELY: &str = "--cron '0 0 29 2 *'";

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis().try_into().unwrap()
}

/// The present time as the option `--at`.
fn at_now() -> String {
    let now_ms = now_ms();
    format!("--at {}.{:03}", now_ms / 1000, now_ms % 1000)
}

fn snapshots(c: &Cluster) -> Vec<String> {
    c.list("snapshot ls").iter().map(|snapshot| snapshot["name"].as_str().unwrap().to_owned()).collect()
}

fn metrics(c: &Cluster) -> String {
    c.good("curl -fsS --unix-socket 1/api.sock http://localhost/metrics | grep -E '^blixard_.*(backup|schedule_)'")
}

fn a_vm_returns_to_a_time_with_all_its_disks(c: &Cluster) {
    c.run("--name db -v db:/data -v logs:/logs img serve");
    c.good(format!("blixard schedule create s --snapshot vm:db {RARELY}"));
    let put = |word: &str| {
        c.good(format!("blixard exec db put /a {word} + put /data/a {word} + put /logs/a {word}"))
    };
    let before = at_now();
    let [(first, at_first), (second, _)] = ["one", "two"].map(|word| {
        put(word);
        (c.good("blixard schedule run s"), at_now())
    });
    let times = ["db@NAME.vm", "db@NAME", "logs@NAME"].map(|name| {
        c.get(format!("volumes/{}", name.replace("NAME", &first)))["created_at_ms"].as_u64().unwrap()
    });
    assert_eq!(times, [times[0]; 3], "the disks are from one instant");
    put("three");
    c.fails(format!("blixard restore --stop db {before}"), "no complete snapshot");
    c.fails("blixard restore --stop db --at 2999-01-01", "in the future");
    c.fails("blixard restore db --at now", "restore --stop db --at 20");
    c.says("blixard restore --stop db --at now", &format!("logs@{second} from"));
    c.has("db", "/a /data/a /logs/a", "two\ntwo\ntwo");

    // Neither a newer snapshot of one disk nor a run that lacks a disk counts.
    c.good(format!("blixard snapshot db own; blixard snapshot rm logs@{second}"));
    c.says("blixard restore --stop db --at now", &format!("db@{first}.vm from"));
    c.has("db", "/a /data/a /logs/a", "one\none\none");
    c.good("blixard stop db; blixard volume restore db --at now; blixard start db");
    c.has("db", "/a /data/a /logs/a", "one\ntwo\none");
    c.good(format!("blixard volume clone db old {at_first}; blixard volume clone vm:db disk --at now"));
    assert_eq!(c.get("volumes/disk")["copy_of"]["volume"], "db@own");
    c.run("--name check -v old:/old img serve");
    c.has("check", "/old/a", "one");
}

fn no_run_expires_or_begins_while_a_vm_is_restored_disk_by_disk(c: &Cluster) {
    c.run("--name db -v data:/data img serve");
    c.good(format!("blixard schedule create s --snapshot vm:db {RARELY} --keep-last 2"));
    let [at_first, _] = ["one", "two"].map(|word| {
        c.good(format!("blixard exec db put /a {word} + put /data/a {word}; blixard schedule run s"));
        at_now()
    });
    c.good("blixard stop db; blixard schedule update s --keep-last 1");
    // The restore of the first disk waits for the agent.
    c.signal("agent", 1, Signal::SIGSTOP);
    let _restore = c.spawn(format!("sh -c 'blixard restore db {at_first} && touch restored'"));
    c.until("curl -fsS --unix-socket 1/api.sock http://localhost/metrics | grep hold_schedule_run");
    // The end of a run applies the retention, also if the run has failed.
    c.fails("blixard schedule run s", "a restore of vm:db to a time has not finished");
    stays(1, "the first run stays", || snapshots(c).len() == 4);
    c.signal("agent", 1, Signal::SIGCONT);
    c.until("test -e restored");
    until("it expires afterwards", || snapshots(c).len() == 2);
    c.good("blixard schedule run s; blixard start db");
    c.has("db", "/a /data/a", "one\none");
}

fn retention_removes_only_the_snapshots_of_its_schedule(c: &Cluster) {
    c.run("--name db -v data:/data img serve");
    let create = format!("blixard schedule create s --snapshot volume:data {RARELY}");
    c.says(&create, "removes none");
    let mut stay = vec![c.good("blixard schedule run s"), c.good("blixard schedule run s")];
    let labels = &c.get(format!("volumes/data@{}", stay[0]))["labels"];
    let id = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
    let copy = json!({ "id": id, "name": "s-1", "snapshot": true, "copy_of": { "volume": "data" }, "labels": labels });
    assert_eq!(c.request("POST", "/v1/projects/default/volumes", copy.to_string().as_bytes())["id"], id);
    c.good(format!("blixard schedule rm s; {create} --keep-last 2"));
    let own = [(); 3].map(|()| c.good("blixard schedule run s"));
    stay.extend(["s-1".to_owned(), own[1].clone(), own[2].clone()]);
    until("one has expired", || snapshots(c).len() == 5);
    let left = snapshots(c);
    assert!(stay.iter().all(|name| left.contains(&format!("data@{name}"))), "{left:?}");
    c.good("blixard schedule update s --keep-last 1");
    stays(1, "new rules wait for the next run", || snapshots(c).len() == 5);
    c.good("blixard schedule run s");
    until("two more have expired", || snapshots(c).len() == 4);
    c.until("test $(ls 1/agent/volumes | wc -l) = 6");
}

fn backups_expire_and_failed_runs_displace_none(c: &Cluster) {
    c.run("--name db -v data:/data:size=128M -v other:/other:size=128M img serve");
    let create = format!("blixard schedule create s --backup volume:data {RARELY} --keep-last 2");
    c.fails(&create, "backup target add");
    add_target(c);
    assert!(c.good("blixard volume ls | head -n 1").ends_with("NOTE"));
    c.good(format!("{create}; blixard exec db fill /data 8 4 1"));
    c.fails("blixard backup target rm nas", "the schedule \"s\"");
    let by_hand = c.good("blixard backup create volume:data");
    let own = [(); 3].map(|()| c.good("blixard schedule run s"));
    let complete = || -> Vec<Value> {
        let all = c.get("backups")["items"].as_array().unwrap().clone();
        all.iter().filter(|backup| backup["phase"] != "failed").map(|backup| backup["id"].clone()).collect()
    };
    let stay = [by_hand.as_str(), &own[1], &own[2]];
    until("the first has expired", || complete() == stay);
    c.good("blixard volume ls >list; grep 'NOTE *LAST BACKUP$' list; grep '^data .*s ago$' list; grep '^other .*-$' list");

    c.good("mv nas away");
    for _ in 0..2 {
        c.fails("blixard schedule run s", "nas");
    }
    c.fails("blixard backup create volume:other", "nas");
    stays(1, "the others stay", || complete() == stay);
    c.says("blixard schedule ls", "failed: ");
    let failures = [
        r#"blixard_schedule_failed{kind="backup",name="s",project="default"} 1"#,
        r#"blixard_backups_failed{project="default"} 1"#,
    ];
    assert_eq!(failures.map(|line| metrics(c).contains(line)), [true; 2]);
    c.good("mv away nas; blixard backup create volume:other");
    let last = c.good("blixard schedule run s");
    assert_eq!(failures.map(|line| metrics(c).contains(line)), [false; 2]);
    until("another has expired", || !complete().contains(&json!(own[1])));
    c.good(
        "pack=$(ls -S nas/projects/default/data/*/* | head -n 1); chmod u+w $pack
        dd if=/dev/urandom of=$pack bs=1 seek=1000000 count=8 conv=notrunc status=none",
    );
    c.fails(format!("blixard backup verify {last}"), "are lost");
    let text = metrics(c);
    for series in [
        r#"blixard_backups_damaged{project="default"}"#,
        r#"blixard_backup_target_problem{target="nas"} 0"#,
        r#"blixard_schedule_last_success_timestamp_seconds{kind="backup",name="s",project="default"}"#,
        r#"blixard_state_backup_age_seconds{place="local"}"#,
        r#"blixard_state_backup_age_seconds{place="target"}"#,
    ] {
        assert!(text.contains(series), "{series}");
    }
    c.good(format!("blixard schedule rm s; blixard backup inspect {last} {}", own[2]));
    c.good("echo junk >nas/projects/default/snapshots/$(printf %064d 1); blixard backup target sync nas");
    let problem = r#"blixard_backup_target_problem{target="nas"} 1"#;
    until("the target has a problem", || metrics(c).contains(problem));
}

fn a_root_volume_and_a_compose_service_return_to_a_time(c: &Cluster) {
    write(c, "db", VOLUMES);
    c.good(format!("{UP}; {WRITE}"));
    c.run("--name box -v files:/ -v extra:/extra img serve");
    c.good("blixard exec box put /a one + put /extra/a one");
    let run = c.good(format!(
        "blixard schedule create s --snapshot project {RARELY} >/dev/null; blixard schedule run s"
    ));
    c.good(format!("blixard exec {DB} put /a new + put /rows/a new + put /cache/a new"));
    c.fails(format!("blixard volume clone vm:{DB} copy --at now"), "would lack its data");
    c.good(format!("blixard restore --stop {DB} {run}"));
    sees(c, DB, "root rows cache");
    c.good(format!("blixard exec {DB} put /a new + put /rows/a new + put /cache/a new"));
    c.good(format!("blixard restore --stop {DB} --at now"));
    sees(c, DB, "root rows cache");

    c.good("blixard exec box put /a two + put /extra/a two; blixard stop box");
    c.run("--name reader -v extra:/extra:ro img serve");
    c.fails("blixard restore box --at now", "nothing was changed: the VM \"reader\"");
    c.good("blixard rm -f reader; blixard restore box --at now --disk-only; blixard start box");
    c.has("box", "/a /extra/a", "one\ntwo");
    c.good("blixard restore --stop box --at now");
    c.has("box", "/a /extra/a", "one\none");
    c.good("blixard stop box; blixard update box -v later:/later");
    c.fails("blixard restore --stop box --at now", "together with its volumes (extra, later)");
}

fn wrong_schedules_and_missing_rights_are_refused(c: &Cluster) {
    c.run("--name db img serve");
    for (options, reason) in [
        ("--snapshot vm:web --cron @daily", "there is no vm:web"),
        ("--snapshot vm:db --cron '0 0 31 2 *'", "never comes"),
        ("--snapshot vm:db --cron daily", "0 3 * * *"),
        ("--snapshot vm:db --cron @daily --timezone Berlin", "Europe/Berlin"),
        ("--snapshot vm:db --cron @daily --keep-within 6m", "30d"),
        ("--snapshot vm:db --cron '*/5 * * * *'", "neither a thin pool nor reflinks"),
        ("--backup vm:db --cron @daily --target nas", "no backup target"),
        ("--backup vm:db --snapshot vm:db --cron @daily", "cannot be used with"),
    ] {
        c.fails(format!("blixard schedule create s {options}"), reason);
    }
    let create = format!("blixard schedule create s --snapshot vm:db {RARELY}");
    let (user, other) = (c.member("default", "user"), c.member("shop", "user"));
    c.member("default", "viewer").fails(&create, "schedule:put");
    let text = r#"forbid (principal == Token::"default-user", action == Action::"volume:delete", resource);"#;
    c.request("PUT", "/v1/policies/keep", json!({ "text": text }).to_string().as_bytes());
    user.fails(format!("{create} --keep-last 1"), "volume:delete");
    user.good(&create);
    user.fails("blixard schedule update s --keep-daily 1", "volume:delete");
    c.fails(&create, "schedule update s");
    assert!(other.list("schedule ls").is_empty());
    other.fails("blixard schedule rm s", "no schedule");

    let url = "--unix-socket 1/api.sock http://localhost/v1/projects/default/schedules/s";
    let tag = c.good(format!("curl -fsS -o /dev/null -w '%header{{etag}}' {url}"));
    let pause = format!("curl -fsS -X POST -H 'If-Match: {tag}' {url}:pause");
    c.good(format!("{pause}; blixard schedule resume s"));
    c.fails(&pause, "412");

    c.signal("agent", 1, Signal::SIGSTOP);
    c.good("blixard schedule run -d s");
    c.fails("blixard schedule run s", "has not ended");
    c.signal("agent", 1, Signal::SIGCONT);
    c.until("blixard schedule ls | grep succeeded");
    c.says("blixard schedule pause s; blixard schedule ls", "paused");
    c.good("blixard schedule resume s; blixard rm -f db");
    c.fails("blixard schedule run s", "there is no vm:db");
    assert_eq!((snapshots(c).len(), &c.get("schedules/s")["failed"]), (1, &json!(1)));
}

fn snapshots_by_the_minute_run_on_a_host_with_reflinks(c: &Cluster) {
    if !blixard_needs::program("mkfs.xfs") {
        return;
    }
    c.good("truncate -s 4G xfs.img; mkfs.xfs -q xfs.img; mkdir -p 1/agent; mount -o loop xfs.img 1/agent");
    c.form(1);
    c.run("--name db -v data:/data img serve");
    c.good("blixard exec db put /a one + put /data/a one");
    c.good("blixard schedule create s --snapshot vm:db --cron '* * * * *' --keep-last 1");
    within(Duration::from_secs(120), "it has run", || c.get("schedules/s")["succeeded"] == 1);
    c.good("blixard schedule pause s; blixard exec db put /a two + put /data/a two");
    c.good("blixard restore --stop db --at now");
    c.has("db", "/a /data/a", "one\none");
}

fn full_copies_stop_while_their_host_is_short_of_space(c: &Cluster) {
    c.good("mkdir -p 1/agent; mount -t tmpfs -o size=900M none 1/agent");
    c.form(1);
    c.run("--name db img serve");
    c.good(format!("blixard schedule create s --snapshot vm:db {RARELY} --keep-last 1"));
    c.good("fallocate -l $(($(df --output=avail -B1 1/agent | tail -n 1) - (140 << 20))) 1/agent/filler");
    c.until("blixard schedule run s 2>&1 | grep 'less than 20 %'");
    c.good("rm 1/agent/filler");
    c.until("blixard schedule run s");
}

fn a_due_time_runs_once_when_nodes_fail(c: &Cluster) {
    c.run("--name db --constraint node=n3 -v data:/data img serve");
    let due_ms = (now_ms() + 10_000).next_multiple_of(60_000);
    let cron = format!("--cron '{} * * * *'", due_ms / 60_000 % 60);
    c.good(format!("blixard schedule create s --snapshot vm:db {cron}"));
    c.good(format!("blixard schedule create paused --snapshot vm:db {cron}; blixard schedule pause paused"));
    // The first leader is away when the time comes, and the others are replaced afterwards.
    within(Duration::from_secs(80), "it is almost due", || now_ms() + 500 > due_ms);
    c.kill("node", 1);
    until("it has run", || c.on(3).get("schedules/s")["succeeded"] == 1);
    c.start("node", 1);
    for host in [2, 3] {
        c.until_formed(3);
        c.restart("node", host);
    }
    c.until_formed(3);
    stays(3, "it has run once", || snapshots(c).len() == 2);
    let schedule = c.get("schedules/s");
    assert_eq!(
        (&schedule["last_run"]["number"], &schedule["next_ms"]),
        (&json!(1), &json!(due_ms + 3_600_000))
    );

    c.power_off(&[3]);
    c.until("blixard node ls | grep 'n3 .*down'");
    c.fails("blixard schedule run s", "n3, which is down");
    assert_eq!(snapshots(c).len(), 2);
}

//! A job runs at most as often as its retries allow, and preempting other projects is a permission.

use crate::harness::{Case, Cluster, case, stays, until};

pub const ALL: &[Case] = &[
    case!(2, a_job_without_retries_runs_once_through_a_drain),
    case!(1, preemption_and_a_power_failure_end_attempts),
    case!(3, only_a_retry_repeats_the_work_of_a_lost_node),
    case!(1, tolerations_need_a_permission),
    case!(1, a_policy_can_forbid_shares),
    case!(1, a_job_reads_a_volume_that_has_a_writer),
    case!(1, a_user_does_not_preempt_other_projects),
];

fn a_job_without_retries_runs_once_through_a_drain(c: &Cluster) {
    c.good("blixard run -d --pull never --name pay --retries 0 --deadline 10m img work");
    c.until_phase("pay-1", "running");
    let home = c.host_of("pay-1");
    c.good(format!("blixard node drain --wait n{home}"));
    assert_eq!((c.host_of("pay-1"), c.starts("pay-1")), (3 - home, 1));
    c.good("blixard exec pay-1 exit 0");
    until("the job has succeeded", || c.get("jobs/pay")["succeeded"] == 1);
    assert_eq!(c.starts("pay-1"), 1);
}

fn begin(c: &Cluster, job: &str, words: &str) {
    c.good(format!("blixard run -d --pull never --name {job} --deadline 10m {words}"));
    c.until(format!("blixard exec {job}-1 sync"));
    until("its start is recorded", || c.starts(&format!("{job}-1")) == 1);
}

fn ends_after_one_start(c: &Cluster, job: &str, result: &str) {
    until(&format!("{job} has {result}"), || c.get(format!("jobs/{job}"))[result] == 1);
    assert_eq!(c.starts(&format!("{job}-1")), 1);
}

fn preemption_and_a_power_failure_end_attempts(c: &Cluster) {
    begin(c, "done", "-m 1500M img work");
    begin(c, "cut", "-m 1500M img serve");
    c.fails("blixard update --restart always cut-1", "belongs to a job");
    c.good("blixard run -d --wait ready --pull never --name big -m 3G --priority 600 --preempt lower-priority img serve");
    c.good("blixard rm -f big");
    ends_after_one_start(c, "done", "succeeded");
    ends_after_one_start(c, "cut", "failed");
    c.says("blixard job ls cut", "higher priority");

    begin(c, "dark", "img work");
    c.power_off(&[1]);
    c.boot(&[1]);
    ends_after_one_start(c, "dark", "failed");
}

fn only_a_retry_repeats_the_work_of_a_lost_node(c: &Cluster) {
    c.good("blixard node cordon n1; blixard node cordon n2");
    begin(c, "once", "img work");
    begin(c, "again", "--retries 1 img work");
    c.good("blixard node uncordon n1");
    c.kill("node", 3);
    ends_after_one_start(c, "once", "failed");
    c.says("blixard job ls once", "n3 was lost");
    c.start("node", 3);
    c.until("blixard exec again-1-2 sync");
    c.good("blixard exec again-1-2 exit 0");
    ends_after_one_start(c, "again", "succeeded");
    c.until("test -z \"$(blixard ps -a -o name)\"");
}

fn tolerations_need_a_permission(c: &Cluster) {
    let admin = c.member("test", "admin");
    c.in_project("test").run("--name old --toleration gpu img serve");
    for words in [
        "run -d --pull never --toleration gpu img",
        "create --pull never --toleration gpu img",
        "run --pull never --schedule @yearly --toleration gpu img",
        "update --toleration secure old",
        "fork old",
    ] {
        admin.fails(format!("blixard {words}"), "vm:tolerate");
    }
    admin.good("blixard update --now -m 128M old");
    c.in_project("test")
        .good("blixard run --pull never --name train --schedule @yearly --toleration gpu img");
    let job = admin.get("jobs/train");
    for (overlap, answer) in [("skip", r#""name":"train""#), ("allow", "vm:tolerate")] {
        let mut changed =
            serde_json::json!({"id": job["id"], "spec": job["spec"], "settings": job["settings"]});
        changed["settings"]["overlap"] = overlap.into();
        admin.write("job", changed.to_string());
        let put = r#"curl -sk -X PUT --data-binary @job -H "Authorization: Bearer $BLIXARD_TOKEN""#;
        admin.says(format!("{put} $BLIXARD_HOST/v1/projects/test/jobs/train"), answer);
    }
    let policy =
        serde_json::json!({"text": r#"permit (principal, action == Action::"vm:tolerate", resource);"#});
    c.request("PUT", "/v1/policies/taints", policy.to_string().as_bytes());
    admin.run("--toleration gpu img serve");
}

fn a_job_reads_a_volume_that_has_a_writer(c: &Cluster) {
    c.write(
        "a.yaml",
        "vms:
  db: {image: img, command: serve, volumes: ['shop-data:/db', 'wal:/wal']}
  backup: {image: img, command: work, schedule: '@yearly', volumes: ['shop-data:/data:ro', 'wal:/wal:ro']}
volumes: {shop-data: 64M, wal: 64M}",
    );
    c.good("blixard apply -f a.yaml; blixard exec db put /db/file orders; blixard job run backup");
    c.has("backup-1", "/data/file", "orders");
    c.good("blixard exec db put /db/file newer; blixard exec db put /wal/file log; blixard restart db");
    c.has("backup-1", "/data/file", "orders");
    c.good("blixard exec backup-1 exit 0; blixard stop db");
    until("the first snapshot is deleted", || !c.is_stored("orders"));

    c.good("blixard job run backup");
    c.has("backup-2", "/data/file", "newer");
    c.has("backup-2", "/wal/file", "log");
    c.good("blixard start db; blixard exec db put /db/file last; blixard exec db sync");
    c.good("blixard job rm backup");
    until("the second snapshot is deleted", || !c.is_stored("newer"));
    c.has("db", "/db/file", "last");
}

fn a_user_does_not_preempt_other_projects(c: &Cluster) {
    let run = "blixard run -d --wait ready --pull never -m 3G";
    c.good(format!("{run} --name db img serve; blixard exec db put /file orders"));
    let (user, urgent) = (c.member("test", "user"), "--priority 501 --preempt lower-priority");
    user.fails(format!("{run} {urgent} img serve"), "not enough memory");
    // The leader places the VM of a job, also after an update.
    user.good(format!("blixard run -d --pull never -m 3G --name later --deadline 10m {urgent} img work"));
    user.until("blixard update --priority 900 --preempt cost-aware later-1");
    stays(2, "db runs", || c.vm("db")["phase"] == "running");
    c.has("db", "/file", "orders");
    assert_eq!(c.starts("db"), 1);

    c.in_project("test").good("blixard update --preempt lower-priority later-1");
    user.until_phase("later-1", "running");
    user.good(format!("{run} --priority 901 --preempt lower-priority img serve"));
}

fn a_policy_can_forbid_shares(c: &Cluster) {
    let admin = c.member("test", "admin");
    admin.run("--name old img serve");
    let forbid = r#"forbid (principal, action == Action::"share:mount", resource);"#;
    c.request("PUT", "/v1/policies/shares", serde_json::json!({ "text": forbid }).to_string().as_bytes());
    for words in [
        "run -d --pull never --share site:/site img",
        "run --pull never --schedule @yearly --share site:/site img",
        "update --share site:/site old",
    ] {
        admin.fails(format!("blixard {words}"), "share:mount");
        c.in_project("test").fails(format!("blixard {words}"), "sudo blixard share add");
    }
}

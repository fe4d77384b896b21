//! A job runs at most as often as its retries allow, and preempting other projects is a permission.

use crate::harness::{Case, Cluster, case, stays, until};

pub const ALL: &[Case] = &[
    case!(2, a_job_without_retries_runs_once_through_a_drain),
    case!(1, a_job_reads_a_volume_that_has_a_writer),
    case!(1, a_user_does_not_preempt_other_projects),
];

fn a_job_without_retries_runs_once_through_a_drain(c: &Cluster) {
    c.good("blixard run -d --pull never --name pay --retries 0 --deadline 10m img work");
    c.until_phase("pay-1", "running");
    c.good(format!("blixard node drain n{}", c.host_of("pay-1")));
    stays(3, "it has started once", || c.starts("pay-1") == 1);
    c.good("blixard exec pay-1 exit 0");
    until("the job has succeeded", || c.get("jobs/pay")["succeeded"] == 1);
    assert_eq!(c.starts("pay-1"), 1);
}

fn a_job_reads_a_volume_that_has_a_writer(c: &Cluster) {
    c.write(
        "a.yaml",
        "vms:
  db: {image: img, command: serve, volumes: ['shop-data:/db']}
  backup: {image: img, command: work, schedule: '@yearly', volumes: ['shop-data:/data:ro']}
volumes: {shop-data: 64M}",
    );
    c.good("blixard apply -f a.yaml; blixard exec db put /db/file orders; blixard job run backup");
    c.has("backup-1", "/data/file", "orders");
    c.good("blixard stop db; blixard start db");
}

fn a_user_does_not_preempt_other_projects(c: &Cluster) {
    let run = "blixard run -d --wait ready --pull never -m 3G";
    c.good(format!("{run} --name db img serve; blixard exec db put /file orders"));
    c.member("test", "user").fails(format!("{run} --priority 501 --preempt lower-priority img serve"), "");
    c.has("db", "/file", "orders");
    assert_eq!(c.starts("db"), 1);
}

//! A cluster that was restored from a backup asks before it acts.

use std::time::Duration;

use crate::harness::{Case, Cluster, case, stays, within};

pub const ALL: &[Case] = &[
    case!(2, a_vm_that_was_restarted_since_the_backup_is_thawed),
    case!(1, a_vm_that_went_back_to_a_snapshot_since_the_backup_obeys),
    case!(1, a_vm_does_not_go_back_to_a_volume_that_was_replaced),
    case!(1, a_restore_repeats_no_job_and_revives_no_token).long(),
    case!(1, a_backup_has_the_images_and_a_restore_deletes_no_newer_ones).long(),
];

fn a_vm_that_was_restarted_since_the_backup_is_thawed(c: &Cluster) {
    c.run("--name other --constraint node=n2 img serve");
    c.run("--name web --constraint node=n1 img serve");
    c.back_up();
    c.good("blixard restart web; blixard exec web put /file orders");
    // Without cgroups, the agent freezes a VMM with SIGSTOP.
    let vmm = c.good(r"sed -n 's/.*VMM started.* pid=\([0-9]*\).*/\1/p' 1/agent.log | tail -n 1");
    c.restore_backup(|| c.until(format!("grep 'State:.T' /proc/{vmm}/status")));
    c.until(format!("grep 'State:.S' /proc/{vmm}/status"));
    c.has("web", "/file", "orders");
}

fn a_vm_that_went_back_to_a_snapshot_since_the_backup_obeys(c: &Cluster) {
    c.run("--name web img serve");
    c.good("blixard exec web put /file orders; blixard snapshot --memory web warm");
    c.back_up();
    c.good("blixard restore --stop web warm");
    c.restore_backup(|| ());
    c.good("blixard stop --timeout 60s web; blixard restart --timeout 60s web");
    c.has("web", "/file", "orders");
}

fn a_vm_does_not_go_back_to_a_volume_that_was_replaced(c: &Cluster) {
    c.run("--name db -v data:/data img serve");
    c.good("blixard volume snapshot data good");
    c.back_up();
    c.good("blixard exec db put /data/file damaged; blixard stop db; blixard volume restore data good");
    c.good("blixard start db; blixard exec db put /data/file newest");
    c.restore_backup(|| ());
    c.good("blixard restart --timeout 60s db");
    c.has("db", "/data/file", "newest");
}

fn a_restore_repeats_no_job_and_revives_no_token(c: &Cluster) {
    let former = c.member("default", "user");
    let monthly = c.good("date -u -d '+75 sec' '+%-M %-H %-d * *'");
    c.good(format!("blixard run --pull never --name invoices --schedule '{monthly}' img exit 0"));
    c.back_up();
    c.good("blixard token rm default-user");
    within(Duration::from_secs(120), "the job has run", || c.get("jobs/invoices")["succeeded"] == 1);
    c.restore_backup(|| ());
    stays(10, "the job has run once", || c.starts("invoices-1") == 1);
    former.fails("blixard ps", "token");
}

fn a_backup_has_the_images_and_a_restore_deletes_no_newer_ones(c: &Cluster) {
    let digest = |vm| c.vm(vm)["image_digest"].as_str().unwrap().replace("sha256:", "");
    c.image("app:1", "one");
    c.run("--name web app:1 serve");
    c.back_up();
    c.says("tar -tf node.tar", &digest("web"));
    c.image("new", "new");
    c.run("--name newer new serve");
    c.image("app:2", "two");
    c.good("blixard update --now --pull never --image app:2 web; blixard image rm app:1");
    let both = format!("cd 1/agent/blobs; ls {} {}", digest("newer"), digest("web"));
    c.restore_backup(|| ());
    // The agent deletes unneeded content after ten minutes.
    stays(760, "the newer images exist", || c.quietly(&both).is_good);
    c.good("blixard restart web");
    c.has("web", "/version", "two");
}

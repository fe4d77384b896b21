//! A cluster that was restored from a backup asks before it acts.

use std::time::Duration;

use crate::compose_data::{DB, UP, write};
use crate::harness::{Case, Cluster, case, stays, until, within};

pub const ALL: &[Case] = &[
    case!(2, a_vm_that_was_restarted_since_the_backup_is_thawed),
    case!(1, a_vm_that_went_back_to_a_snapshot_since_the_backup_obeys),
    case!(1, a_vm_does_not_go_back_to_a_volume_that_was_replaced),
    case!(1, newer_vms_volumes_and_networks_are_adopted_each_time),
    case!(1, a_restore_ends_only_when_each_decision_is_made),
    case!(1, a_restore_does_not_end_with_a_removed_service_unless_asked_to),
    case!(2, a_host_that_answers_after_the_end_is_adopted_too),
    case!(2, a_vm_that_has_moved_to_a_removed_node_runs_once),
    case!(2, a_job_that_is_newer_than_the_backup_is_not_started_again),
    case!(0, a_backup_of_the_first_release_adopts_what_the_host_runs),
    case!(3, a_service_that_has_moved_keeps_its_newer_anonymous_volume).long(),
    case!(1, paused_work_continues_after_the_end).long(),
    case!(1, a_restore_repeats_no_job).long(),
    case!(1, a_backup_has_the_images_and_a_restore_deletes_no_newer_ones).long(),
    case!(1, snapshots_of_a_service_keep_their_volumes).long(),
];

fn a_vm_that_was_restarted_since_the_backup_is_thawed(c: &Cluster) {
    c.run("--name other --constraint node=n2 img serve");
    c.run("--name web --on-node-loss restart --constraint node=n1 img serve");
    c.back_up();
    c.good("blixard restart web; blixard exec web put /file orders");
    until("the second start is logged", || c.starts("web") == 2);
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

fn a_restore_repeats_no_job(c: &Cluster) {
    let monthly = c.good("date -u -d '+75 sec' '+%-M %-H %-d * *'");
    c.good(format!("blixard run --pull never --name invoices --schedule '{monthly}' img exit 0"));
    c.back_up();
    within(Duration::from_secs(120), "the job has run", || c.get("jobs/invoices")["succeeded"] == 1);
    c.restore_backup(|| ());
    let starts = || c.good("grep -c 'VMM started' 1/agent.log");
    stays(10, "the job has run once", || starts() == "1");
    c.good("blixard cluster restore finish");
    until("the run is skipped", || c.get("jobs/invoices")["skipped"] == 1);
    assert_eq!(starts(), "1");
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

fn until_compared(c: &Cluster, host: &str) {
    until("the host is compared", || {
        let status = c.json("cluster restore status");
        status["unheard_hosts"].as_array().unwrap().iter().all(|unheard| unheard["name"] != host)
    });
}

fn a_restore_does_not_end_with_a_removed_service_unless_asked_to(c: &Cluster) {
    c.run("--name web -l app=web img serve");
    c.good("for name in one two; do blixard service create $name --selector app=web; done");
    c.back_up();
    c.good("blixard service rm one; blixard service rm two; blixard restart web");
    c.restore_backup(|| ());
    until_compared(c, "n1");
    c.fails("blixard cluster restore finish", "service one");
    c.good("blixard service rm one");
    c.fails("blixard cluster restore finish", "service two");
    c.says("blixard cluster restore status", "--keep-services");
    c.good("blixard cluster restore finish --keep-services");
    assert_eq!(c.good("blixard -o name service ls"), "two");
}

fn newer_vms_volumes_and_networks_are_adopted_each_time(c: &Cluster) {
    let shop = c.in_project("shop");
    c.run("--name web -e MODE=old img serve");
    c.run("--name idle img serve");
    c.back_up();
    c.good("blixard snapshot web first");
    let first = c.vm("web")["image_digest"].clone();
    c.image("app:2", "two");
    c.good("blixard update --now --pull never --image app:2 -e MODE=new -m 96M web; blixard stop idle");
    shop.run("--name db -v data:/data --publish 8080:80 img serve");
    shop.good("blixard exec db put /data/file good; blixard volume snapshot data good");
    let address = shop.vm("db")["addresses"].clone();
    for starts in 1..=2 {
        c.restore_backup(|| ());
        until_compared(c, "n1");
        c.good("blixard restart web");
        c.has("web", "/version", "two");
        c.says("blixard exec web env MODE", "new");
        assert_eq!(c.vm("web")["spec"]["memory_mib"], 96);
        assert_eq!((c.starts("idle"), c.starts("db")), (1, starts));
        assert_eq!(shop.vm("db")["addresses"], address);
        shop.good("blixard exec db put /data/file bad; blixard stop db; blixard volume restore data good");
        shop.good("blixard start db");
        shop.has("db", "/data/file", "good");
        c.good("blixard cluster restore finish");
    }
    c.good("blixard update --now -e OTHER=1 web");
    c.says("blixard exec web env MODE", "new");
    c.good("blixard restore --stop web first");
    assert_eq!(c.vm("web")["image_digest"], first);
}

fn a_restore_ends_only_when_each_decision_is_made(c: &Cluster) {
    c.run("--name gone -v old:/data -v shared:/shared img serve");
    c.back_up();
    c.good("blixard rm -f gone; blixard volume rm old");
    c.image("unused", "unused");
    c.run("--name newer -v shared:/shared img serve");
    c.restore_backup(|| ());
    until_compared(c, "n1");
    c.says("blixard cluster status", "paused");
    c.says("blixard doctor || true", "cluster restore status");
    c.good("blixard restart newer");
    c.fails("blixard cluster restore finish", "vm gone");
    c.fails("blixard cluster restore finish --forget-missing", "image sha256:");
    c.fails("blixard cluster restore finish --without n9", "n9");
    c.good("grep -q '\"keeps_all\":true' 1/agent/plan.json");
    c.good("blixard cluster restore finish --forget-missing --delete-images; blixard cluster restore finish");
    until("only the newer VM is left", || c.list("ps -a").len() == 1 && c.list("volume ls").len() == 1);
    assert_eq!((c.starts("gone"), c.starts("newer")), (1, 2));
}

fn a_job_that_is_newer_than_the_backup_is_not_started_again(c: &Cluster) {
    c.run("--name old --constraint node=n2 -v data:/data img serve");
    c.back_up();
    c.good("blixard run -d --pull never --name pay --retries 0 img work; blixard rm -f old");
    c.run("--name new -v data:/data img serve");
    c.until_phase("pay-1", "running");
    c.restore_backup(|| ());
    c.until_formed(2);
    ["n1", "n2"].into_iter().for_each(|host| until_compared(c, host));
    // That the missing VM has lost its volume needs no second decision.
    c.good("blixard cluster restore finish --forget-missing");
    assert_eq!(c.vm("pay-1")["spec"]["placement"]["on_node_loss"], "wait");
    let home = c.host_of("pay-1");
    c.until(format!("blixard node drain --dry-run n{home} | grep 'pay-1 .* live '"));
    c.good(format!("blixard node drain n{home}"));
    until("it has moved", || c.host_of("pay-1") != home);
    assert_eq!(c.starts("pay-1"), 1);
}

fn a_host_that_answers_after_the_end_is_adopted_too(c: &Cluster) {
    c.run("--name db --constraint node=n2 -v data:/data img serve");
    c.good("blixard volume snapshot data empty");
    c.back_up();
    c.good("blixard stop db; blixard volume restore data empty; blixard start db");
    c.good("blixard exec db put /data/file newest");
    c.stop("node", 2);
    c.restore_backup(|| ());
    until_compared(c, "n1");
    c.fails("blixard update -m 96M db", "no host has confirmed");
    c.fails("blixard cluster restore finish", "host n2");
    c.good("blixard cluster restore finish --without n2");
    c.start("node", 2);
    until_compared(c, "n2");
    c.says("blixard cluster restore status", "the newer volume");
    c.until("blixard restart db");
    c.has("db", "/data/file", "newest");
}

fn a_vm_that_has_moved_to_a_removed_node_runs_once(c: &Cluster) {
    c.good("blixard node cordon n2");
    c.run("--name web img serve");
    c.back_up();
    c.good("blixard node uncordon n2; blixard node drain --wait n1");
    c.good("blixard exec web put /file moved");
    c.stop("node", 2);
    c.restore_backup(|| ());
    until_compared(c, "n1");
    c.fails("blixard start web", "may have moved to n2");
    let token = c.good("mv 2/node 2/node.old; blixard -q cluster token create");
    c.start_with("node", 2, &format!("--join {token}"));
    until_compared(c, "n2");
    c.until("blixard exec web get /file | grep moved");
    c.good("blixard cluster restore finish");
    assert_eq!((c.host_of("web"), c.starts("web")), (2, 1));
}

fn a_service_that_has_moved_keeps_its_newer_anonymous_volume(c: &Cluster) {
    write(c, "db", "volumes: [/rows]");
    c.good(format!("blixard node cordon n2 n3; {UP}; blixard update --now --on-node-loss restart {DB}"));
    // On a busy machine the backup outlasts the lease, and the VM must not move yet.
    c.back_up();
    c.until(format!("blixard exec {DB} put /rows/file stale"));
    c.good(format!("blixard restart {DB}; blixard node uncordon n2"));
    c.power_off(&[1]);
    let second = c.on(2);
    second.declare_down(1);
    second.until(format!("blixard exec {DB} put /rows/file newest + sync"));
    c.stop("node", 2);
    c.stop("node", 3);
    c.power_on(1);
    c.restore_backup(|| ());
    until_compared(c, "n1");
    let token = c.good("mv 2/node 2/node.old; blixard -q cluster token create");
    c.start_with("node", 2, &format!("--join {token}"));
    until_compared(c, "n2");
    c.says("blixard cluster restore status", "had an older copy");
    c.until(format!("blixard start {DB}"));
    c.has(DB, "/rows/file", "newest");
    assert_eq!(c.get(format!("volumes/{DB}.anonymous"))["node"], "n2");
}

fn snapshots_of_a_service_keep_their_volumes(c: &Cluster) {
    write(c, "db", "volumes: ['./rows:/rows:copy']");
    c.good(format!("{UP}; blixard exec {DB} put /rows/file orders + sync"));
    c.good(format!("blixard fork --suspended {DB} early late"));
    c.back_up();
    c.good(format!("blixard start early; blixard fork --suspended {DB} newer; blixard snapshot {DB} disk"));
    c.has("early", "/rows/file", "orders");
    c.unpack_backup();
    c.stop("agent", 1);
    c.start("node", 1);
    c.until("blixard start --wait none late");
    c.start("agent", 1);
    until_compared(c, "n1");
    c.good("blixard stop early; blixard start early; blixard fork early copy");
    for vm in ["early", "late", "copy"] {
        c.has(vm, "/rows/file", "orders");
    }
    c.fails("blixard start newer", "volumes that the cluster does not know");
    c.fails(format!("blixard volume export {DB}@disk -o disk"), "would lack its data");
}

fn restored_metric(c: &Cluster) -> String {
    c.good("curl -sS --unix-socket 1/api.sock http://node/metrics | sed -n 's/^blixard_cluster_restored //p'")
}

fn paused_work_continues_after_the_end(c: &Cluster) {
    let service = "{image: img, command: serve, memory: 64M, disk: 64M, replicas: 2}";
    c.write("app.yaml", format!("name: site\nvms:\n  site: {service}"));
    c.good("blixard apply -f app.yaml; blixard run -d --pull never --name pay --retries 1 img work");
    c.run("--name once --rm img serve");
    c.until("blixard exec pay-1 sync");
    c.back_up();
    c.restore_backup(|| ());
    until_compared(c, "n1");
    c.good("blixard exec pay-1 exit 1; blixard exec once exit 0; blixard rm -f site-2");
    let existing = || ["once", "site-2", "pay-1-2"].map(|vm| c.vm(vm)["name"] == vm);
    // A replica is replaced after at most 14 seconds.
    stays(16, "the work is paused", || existing() == [true, false, false]);
    c.good("blixard cluster restore finish");
    until("the work is done", || existing() == [false, true, true]);
    c.until("blixard exec site-2 sync; blixard exec pay-1-2 sync");
    assert_eq!((c.starts("site-1"), c.starts("pay-1")), (1, 1));
}

const RECOVER: &str = "blixard-node --state $PWD/1/node --force-new-cluster";

fn a_backup_of_the_first_release_adopts_what_the_host_runs(c: &Cluster) {
    c.write("release.tar.gz", include_bytes!("../../../release/dc91829f/node.tar.gz"));
    c.good("mkdir 1; tar -xf release.tar.gz ./state; mv state 1/node; tar -C 1 -cf node.tar node/raft");
    c.form(1);
    c.run("--name newer -e KEY=Zq7xZq7x -v fresh:/data img serve");
    c.until("blixard exec newer put /file one + put /data/file two + sync");
    // A second run must not hide that the host is ahead.
    c.restore_backup(|| drop(c.good(RECOVER)));
    until_compared(c, "n1");
    assert_eq!(restored_metric(c), "1");
    c.good("blixard cluster restore finish --forget-missing --accept-vms --old-secrets");
    assert_eq!(restored_metric(c), "0");
    c.has("newer", "/file /data/file", "one\ntwo");
    assert_eq!(c.starts("newer"), 1);
    c.until("! grep -rq Zq7xZq7x 1/node/raft");
    c.restart("node", 1);
    assert_eq!(c.vm("newer")["spec"]["env"]["KEY"], "Zq7xZq7x");
}

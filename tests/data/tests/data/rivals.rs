//! Two clients or two clusters that work on the same thing neither overwrite nor double it.

use serde_json::json;

use crate::backups::add_target;
use crate::compose_data::{DB, UP, write};
use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(1, a_trial_restore_starts_no_vm_until_it_is_finished).long(),
    case!(1, a_user_who_cannot_see_volumes_starts_no_service_beside_its_data),
    case!(1, a_snapshot_without_its_folders_is_not_exported_after_a_recovery),
];

fn a_trial_restore_starts_no_vm_until_it_is_finished(c: &Cluster) {
    add_target(c);
    for name in ["db", "mail", "web"] {
        c.run(format!("--name {name} img serve"));
    }
    c.good("blixard exec db put /file orders + sync; blixard backup create project");
    c.good("blixard -q backup key >key; blixard cluster backup create");
    let trial = c.add_cluster(2);
    trial.says("blixard cluster restore from $PWD/nas --key-file key", "VMs that ran (3) are not started");
    let starts = || ["db", "mail", "web"].map(|name| trial.vm(name)["start"].as_u64().unwrap_or(0));
    assert_eq!(starts(), [0, 0, 0]);
    trial.good("blixard start db; blixard stop mail");
    trial.has("db", "/file", "orders");
    assert_eq!(starts(), [1, 0, 0]);
    trial.good("blixard cluster restore finish");
    assert_eq!(starts(), [1, 0, 1]);
    trial.until_phase("web", "running");
}

fn a_user_who_cannot_see_volumes_starts_no_service_beside_its_data(c: &Cluster) {
    write(c, "db", "volumes: ['./rows:/rows:copy']");
    c.good(format!("{UP}; blixard exec {DB} put /rows/a orders; blixard compose down"));
    let user = c.member("default", "user");
    let rule = r#"forbid (principal == Token::"default-user", action == Action::"volume:list", resource);"#;
    let text = format!("{rule}{}", rule.replace("list", "read"));
    c.request("PUT", "/v1/policies/blind", json!({ "text": text }).to_string().as_bytes());
    // The volume would have to become a shared one.
    write(c, "db", "volumes: ['./rows:/rows:copy'], deploy: {replicas: 2}");
    user.fails(UP, "nothing was changed");
    assert_eq!(c.list("ps -a").len(), 0);
}

fn a_snapshot_without_its_folders_is_not_exported_after_a_recovery(c: &Cluster) {
    write(c, "db", "volumes: ['./rows:/rows:copy']");
    c.good(UP);
    c.back_up();
    c.good(format!("blixard snapshot --disk-only {DB} bare"));
    c.restore_backup(|| ());
    until("the snapshot is adopted", || c.quietly(format!("blixard volume inspect {DB}@bare")).is_good);
    c.fails(format!("blixard volume export {DB}@bare -o disk"), "would lack its data");
}

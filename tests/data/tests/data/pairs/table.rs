//! For each feature and each event: the tests that show the right result or a refusal before any change.

use std::collections::BTreeSet;

use libtest_mimic::Trial;

use self::Proof::{Apart, By};
use crate::harness::Case;

const FEATURES: [&str; 10] = [
    "volume",
    "snapshot",
    "suspension",
    "job",
    "application",
    "sandbox",
    "service",
    "address",
    "share",
    "backup",
];
const EVENTS: [&str; 8] = ["drain", "move", "rollback", "scale", "restore", "copy", "rename", "loss"];

enum Proof {
    /// The name of a test.
    By(&'static str),
    /// Why the event cannot touch the feature.
    Apart(&'static str),
}

/// Each row has an event, and the features for which its proof holds.
const TABLE: &[(&str, &str, Proof)] = &[
    (
        "drain",
        "volume snapshot suspension job application sandbox service address share backup",
        By("pairs::everything_but_a_share_leaves_a_drained_host"),
    ),
    (
        "drain",
        "volume suspension",
        By("moves::drains::a_drain_leaves_nothing_on_a_host_and_restarts_only_what_it_must"),
    ),
    (
        "drain",
        "job application",
        By("ties::a_drain_keeps_the_volumes_of_a_job_and_of_an_application_that_is_down_together"),
    ),
    ("drain", "job", By("jobs::a_job_without_retries_runs_once_through_a_drain")),
    ("drain", "application", By("spread::an_application_spreads_unless_it_shares_files")),
    (
        "move",
        "volume snapshot suspension job application sandbox service address share backup",
        By("pairs::everything_but_a_share_moves_on_request"),
    ),
    (
        "move",
        "volume snapshot",
        By("moves::a_stopped_vm_moves_with_its_volume_its_snapshots_and_their_holes"),
    ),
    ("move", "application", By("pairs::an_application_is_not_split_by_a_preemption_and_heals_after_a_move")),
    ("move", "sandbox", By("moves::full_hosts::sandboxes_resume_and_fork_on_another_host_if_theirs_is_full")),
    ("move", "suspension", By("moves::paused_and_suspended_vms_move_with_their_memory")),
    (
        "rollback",
        "volume snapshot suspension job application service address share backup",
        By("pairs::a_rollback_changes_the_program_and_keeps_the_data"),
    ),
    ("rollback", "service", By("services::replicas_keep_their_port_through_scaling_updates_and_a_rollback")),
    ("rollback", "job", By("rollbacks::a_rollback_takes_jobs_back")),
    ("rollback", "sandbox", Apart("a rollback changes only an application, and no file describes a sandbox")),
    (
        "scale",
        "volume snapshot suspension job application service address share backup",
        By("pairs::scaling_touches_only_the_replicas_that_come_and_go"),
    ),
    ("scale", "service", By("services::replicas_keep_their_port_through_scaling_updates_and_a_rollback")),
    ("scale", "application", By("rollbacks::scaling_does_not_hide_the_way_back")),
    ("scale", "sandbox", Apart("only the replicas of an application are scaled, and a sandbox is none")),
    (
        "restore",
        "volume snapshot suspension job application sandbox service address share backup",
        By("pairs::a_restore_in_place_keeps_what_refers_to_its_vms"),
    ),
    ("restore", "volume snapshot", By("verbs::a_restore_takes_all_volumes_back_or_changes_nothing")),
    ("restore", "sandbox", By("restored_owners::sandboxes_come_back_to_their_clients_with_their_ids")),
    ("restore", "job", By("recovery::a_restore_repeats_no_job")),
    ("restore", "backup", By("backups::a_restored_state_does_not_repeat_a_backup_with_newer_data")),
    (
        "copy",
        "volume snapshot suspension job application sandbox service address share backup",
        By("pairs::a_copy_has_the_data_and_takes_nothing_from_its_original"),
    ),
    ("copy", "volume", By("sites::a_vm_goes_to_another_cluster_and_back_with_all_its_data")),
    ("copy", "application", By("scripts::forks_of_a_service_get_copies_of_its_folders")),
    (
        "rename",
        "volume snapshot suspension job application sandbox service address share backup",
        By("pairs::a_renamed_vm_keeps_all_that_it_has"),
    ),
    ("rename", "application", By("compose_guards::a_renamed_folder_vm_or_application_does_not_begin_empty")),
    (
        "loss",
        "volume snapshot suspension job application sandbox service address share backup",
        By("pairs::everything_waits_for_a_lost_host_and_returns_with_it"),
    ),
    ("loss", "job", By("jobs::only_a_retry_repeats_the_work_of_a_lost_node")),
    ("loss", "application", By("disks::an_application_returns_after_its_dead_host_is_given_up")),
    ("loss", "volume backup", By("backup_restores::the_vm_of_a_lost_host_comes_back_on_another_one")),
];

/// The test of the table itself, which needs no cluster.
pub fn trial<'a>(cases: impl Iterator<Item = &'a Case>) -> Trial {
    let tests: BTreeSet<String> = cases.map(|case| case.name().to_owned()).collect();
    Trial::test("pairs::each_pair_has_a_test_or_a_reason", move || {
        let mut open: BTreeSet<_> = EVENTS.into_iter().flat_map(|it| FEATURES.map(|of| (it, of))).collect();
        for (event, features, proof) in TABLE {
            match proof {
                By(test) => assert!(tests.contains(*test), "there is no test {test}"),
                Apart(reason) => assert!(!reason.is_empty(), "{event} and {features} need a reason"),
            }
            for feature in features.split(' ') {
                assert!(EVENTS.contains(event) && FEATURES.contains(&feature), "unknown: {event}, {feature}");
                open.remove(&(*event, feature));
            }
        }
        assert!(open.is_empty(), "these pairs have neither a test nor a reason: {open:?}");
        Ok(())
    })
}

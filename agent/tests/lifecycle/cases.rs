//! The test cases, with a real agent process.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Write};
use std::time::Duration;

use blixard_agent::plan_file;
use blixard_agent::system::boottime_ms;
use blixard_agent_api::plan::OnLeaseEnd;
use blixard_agent_api::{AgentError, Generation, Phase, ProblemKind, Run, Start, VmPlan, VmReport};
use blixard_tests::patience::Patience;
use blixard_vmm_api::ExitReason;
use nix::fcntl::{OFlag, open as open_with};
use nix::sys::stat::Mode;

use super::agent::{Agent, blob, files, of, plan, removed, vm, with_content};
use super::{
    captures, changes, doubts, forks, kept, lost, moved_disks, moved_files, moved_live_disks, network,
    obstacles, offers, orphans, projects, removals, replies, reports, sharing, shutdown, spares, standbys,
    start_queue, templates, volumes,
};

pub const ALL: &[(&str, fn())] = &[
    ("standby_periods_outlast_a_clean_stop_growth_and_a_reboot", standbys::periods),
    ("standby_periods_end_with_anything_that_may_have_changed_a_disk", standbys::doubts),
    ("standby_vmms_wake_armed_freeze_and_are_disarmed_by_the_plan", standbys::arming),
    ("standby_copies_are_created_grown_and_deleted_and_no_vm_takes_one", standbys::copies),
    ("standby_copies_become_disks_although_the_agent_is_killed", standbys::promotion),
    ("standby_disks_that_have_diverged_are_kept_and_return_only_on_request", standbys::diverged),
    ("standby_disks_that_have_lost_writes_stay_closed_until_the_log_knows_it", standbys::damage),
    ("standby_copies_that_a_restored_cluster_does_not_know_are_kept_at_their_cut", standbys::restored),
    ("standby_copies_and_disks_swap_their_roles_in_a_move", standbys::swap),
    (
        "moved_disks_and_snapshots_are_equal_keep_their_holes_and_start_on_the_target",
        moved_disks::whole_group,
    ),
    ("moved_disks_are_on_one_host_whichever_agent_is_killed_at_any_step", moved_disks::killed),
    ("moved_disks_of_a_failed_move_are_deleted_although_its_plan_is_missed", moved_disks::failed),
    ("moved_disks_that_were_handed_over_or_left_earlier_are_kept", moved_disks::never_deleted),
    ("moved_disks_of_forks_with_one_snapshot_start_without_their_parent", moved_disks::forks),
    ("moved_disks_on_a_storage_are_joined_first_and_taken_over_later", moved_live_disks::local_and_stored),
    ("changes_of_the_report_have_only_the_vms_that_have_changed", changes::reports),
    ("changes_of_the_plan_survive_the_death_of_the_agent", changes::restarts),
    ("changes_of_the_plan_take_a_bounded_room_on_the_disk", changes::long_journal),
    ("changes_never_add_up_to_more_than_the_largest_plan", changes::too_large),
    ("changes_that_do_not_fit_the_stored_plan_are_refused", changes::refusals),
    ("moved_disks_are_never_shared_whatever_the_plan_says", moved_files::foreign_blocks),
    ("moved_files_of_a_shared_volume_keep_all_that_a_guest_can_set", moved_files::whole),
    ("moved_files_stay_inside_their_volume_whatever_the_archive_says", moved_files::wrong_archives),
    ("moved_files_that_cannot_be_read_fail_the_move_with_the_reason", moved_files::unreadable),
    ("moved_files_get_as_much_room_as_they_had_in_a_grown_volume", moved_files::grown),
    ("moved_files_have_one_helper_that_ends_with_their_move", moved_files::helpers),
    ("moved_disks_cannot_be_opened_once_the_move_has_other_members", moved_files::other_members),
    ("moved_disks_are_refused_if_the_manifest_does_not_fit_the_plan", moved_disks::wrong_manifests),
    ("a_shared_volume_is_one_file_system_for_all_vms_and_agents", sharing::one_file_system),
    ("the_host_mounts_no_volume_whose_blocks_others_wrote_whatever_the_plan_says", sharing::foreign_blocks),
    ("the_declaration_of_a_share_counts_and_not_the_plan", sharing::declarations),
    ("an_offer_is_served_with_the_present_rights_of_its_user", offers::rights),
    ("an_offer_needs_a_member_who_can_use_the_path", offers::callers),
    ("an_offer_gives_a_plan_only_what_its_user_has_offered_to_the_project", offers::plans),
    ("an_offer_follows_a_replaced_folder_but_no_link", offers::replaced),
    ("an_offer_is_dropped_when_it_is_long_unused_or_one_too_many", offers::cleaning),
    ("an_offer_is_not_served_beside_a_guest_whose_locks_exclude_nobody", offers::beside_the_last_release),
    ("a_planned_vm_waits_for_its_content_then_runs_and_leaves_nothing", runs_and_leaves_nothing),
    ("a_jailed_process_has_what_it_was_handed_and_nothing_else", jail),
    ("guests_boot_with_the_init_that_the_agent_found_at_its_start", init),
    ("no_two_vmms_share_a_namespace", namespaces),
    ("files_of_a_vmm_are_limited_to_the_size_of_its_volume_or_memory", file_limit),
    ("a_vm_whose_log_or_exit_record_is_too_large_is_ended_and_the_file_is_emptied", oversized),
    ("a_killed_agent_adopts_its_vms_and_starts_none_twice", adopts),
    ("twenty_vms_start_at_once_each_with_its_own_user", twenty),
    ("a_start_runs_once_and_the_next_one_again", starts),
    ("a_guest_that_does_not_stop_is_killed_when_its_time_is_over", stubborn),
    ("a_removal_or_kill_lets_the_guest_flush_the_disks_that_outlive_it", removals::flushes),
    ("a_removal_waits_for_a_stuck_guest_for_a_limited_time_and_delays_no_other", removals::stuck),
    ("a_removal_gives_no_time_to_a_vm_that_is_frozen_or_may_run_elsewhere", removals::fenced),
    ("a_removal_keeps_each_disk_on_request", removals::keeps),
    ("a_vmm_that_ends_without_a_record_is_a_failure_with_its_last_words", silent),
    ("a_missing_or_cut_off_volume_is_a_failure_and_never_replaced", missing_volumes),
    ("a_volume_without_room_waits_with_a_clear_reason", no_room),
    ("content_that_is_not_what_was_announced_is_refused", content),
    ("old_plans_and_impossible_ones_are_refused_with_the_field", plans),
    ("a_vm_removed_while_the_agent_was_dead_leaves_nothing", removed_while_dead),
    ("at_the_end_of_the_lease_what_may_run_elsewhere_is_frozen_until_it_is_renewed", lease),
    ("vms_start_from_the_template_of_their_shape_unless_they_must_boot", templates::used),
    ("an_image_that_is_used_again_gets_a_template_for_its_project", templates::of_an_image),
    ("templates_of_recent_shapes_are_made_after_a_restart_and_for_a_new_kernel", templates::made_ahead),
    ("warm_vms_get_the_working_set_of_a_trial_start_and_also_run_without_one", templates::working_set),
    ("a_start_whose_template_does_not_work_boots_and_runs_once", templates::spoiled),
    ("all_of_a_hundred_vms_run_although_their_template_is_damaged_meanwhile", templates::damaged),
    ("templates_make_room_on_a_full_disk_and_vms_boot", templates::full_disk),
    ("the_guest_of_a_template_delays_no_start_and_ends_with_its_agent", templates::hangs),
    ("a_reload_turns_templates_on_and_removes_those_that_no_longer_fit", templates::reloaded),
    ("a_vm_takes_over_a_spare_vmm_with_its_user_id_and_outlives_the_agent", spares::taken_over),
    ("a_vm_whose_spare_vmm_fails_starts_warm_in_a_new_one_and_runs_once", spares::failing),
    ("a_spare_vmm_ends_with_its_template_or_when_spares_are_turned_off", spares::ended),
    ("projects_share_no_template_and_no_spare_vmm", spares::of_one_project),
    ("a_blank_vmm_runs_one_vm_of_any_project_and_ends_with_the_agent", spares::blanks),
    ("a_vm_that_fails_in_a_blank_vmm_gets_a_new_one_and_others_keep_theirs", spares::failing_blanks),
    ("a_start_whose_plan_was_lost_waits_for_that_plan_and_runs_once", changes::lost_change),
    ("spare_vmms_take_a_fiftieth_of_the_memory_and_give_way_to_vms", spares::memory),
    ("a_spare_vmm_gives_the_last_user_id_to_a_vm", spares::last_user_id),
    ("a_growing_volume_never_lowers_the_file_size_limit_of_its_vmm", volumes::grown_beside_a_larger_disk),
    ("spare_disks_are_made_only_when_starts_leave_a_processor_free", spares::disks),
    ("the_progress_of_a_start_is_reported_without_another_change", reports::progress_arrives_by_itself),
    ("starts_beyond_the_limit_wait_until_others_are_ready_or_stopped", start_queue::limited),
    ("forks_continue_from_one_moment_of_a_running_vm", forks::same_moment),
    ("a_suspended_vm_needs_neither_the_one_it_comes_from_nor_a_living_agent", forks::suspended),
    ("a_forgotten_suspended_vm_shows_its_disks_and_stays_until_one_is_used", orphans::listed),
    ("a_forgotten_suspended_vm_keeps_its_memory_when_room_is_short", orphans::no_room),
    ("the_next_agent_keeps_the_disks_of_a_snapshot_that_was_being_given_up", orphans::interrupted),
    ("a_suspended_vm_that_a_user_removed_leaves_no_disks", orphans::removed),
    ("a_suspended_vm_that_got_another_disk_leaves_its_disks_too", orphans::replaced),
    ("the_disk_of_a_vm_is_kept_although_an_older_ledger_says_that_it_never_ran", orphans::older_ledger),
    ("a_stopped_vm_continues_from_a_suspended_fork_of_itself", forks::back),
    ("a_vm_that_was_being_copied_when_the_agent_died_continues", forks::interrupted),
    ("a_vm_whose_vmm_did_not_reply_after_its_copy_was_made_continues", forks::deaf),
    ("a_vm_continues_from_a_snapshot_with_memory_and_named_volumes", volumes::with_memory),
    ("a_restored_vm_waits_for_its_volumes_even_if_its_snapshot_is_removed", volumes::restore_fails),
    ("an_interrupted_launch_with_restored_volumes_is_not_repeated", volumes::restore_interrupted),
    ("a_named_volume_outlives_its_vms_of_which_one_writes_to_it", volumes::outlives),
    ("copies_of_disks_are_from_one_moment_and_take_the_place_of_others", volumes::copied),
    ("a_lost_named_volume_is_reported_and_never_replaced", volumes::lost),
    ("the_disk_of_a_vm_that_leaves_this_host_is_copied_too", volumes::copied_late),
    ("a_volume_that_was_being_created_for_no_plan_leaves_nothing", volumes::unfinished),
    ("a_capture_names_only_changed_segments_after_restarts_and_growth", captures::incremental),
    ("a_capture_has_all_disks_of_a_writing_vm_from_one_instant", captures::one_instant),
    ("a_capture_of_a_large_volume_reads_only_what_has_changed", captures::large),
    ("a_capture_that_fails_says_why_and_loses_no_changes", captures::failures),
    ("a_capture_of_wrong_disks_is_refused_and_tracks_nothing", captures::wrong_requests),
    ("a_capture_is_whole_after_a_crash_of_the_vmm_the_host_or_a_capturing_agent", doubts::crashes),
    ("a_capture_is_whole_if_the_vmm_is_old_or_reports_nonsense", doubts::vmms),
    ("a_capture_is_whole_after_others_have_changed_the_history_or_the_disk", doubts::files),
    ("a_capture_is_whole_after_an_older_agent_or_a_restore_of_the_state_folder", doubts::older_agent),
    ("a_capture_is_whole_after_its_id_has_got_another_disk", doubts::other_disks),
    ("a_capture_of_a_shared_volume_is_whole_and_has_its_newest_files", sharing::captured),
    ("copies_beside_a_writing_guest_are_equal_on_xfs_btrfs_and_ext4", super::fragmented::equal),
    ("copies_of_100_000_extents_hold_no_write_for_long_on_xfs", super::fragmented::on_xfs),
    ("copies_of_100_000_extents_hold_no_write_for_long_on_btrfs", super::fragmented::on_btrfs),
    ("an_imported_disk_replaces_that_of_a_stopped_vm_unless_it_fails", captures::imports),
    ("a_disk_is_copied_whole_although_its_vmm_misbehaves_or_ends", super::copy_faults::disks),
    ("a_snapshot_whose_state_is_too_large_is_refused_and_leaves_nothing", super::copy_faults::large_state),
    ("impossible_requests_for_volumes_are_refused_with_the_reason", super::copy_faults::requests),
    ("a_removed_volume_stays_while_it_is_in_use_and_a_lost_one_is_forgotten", super::copy_faults::removal),
    (
        "the_volume_of_a_vm_that_no_user_removed_is_kept_and_only_its_own_placement_gets_it_back",
        kept::returned,
    ),
    ("a_stopped_vm_gets_a_kept_volume_and_its_own_is_kept", kept::attached),
    ("a_vm_of_another_project_gets_an_empty_disk_and_the_old_one_stays_kept", projects::vms),
    ("a_named_volume_returns_only_to_its_project_unless_it_is_assigned", projects::volumes),
    ("the_id_of_a_kept_or_leaving_disk_gives_no_access_to_it", projects::ids),
    ("another_project_neither_sees_nor_deletes_what_is_still_leaving", projects::leaving),
    ("another_project_does_not_delete_the_snapshot_of_a_suspended_vm", projects::snapshots),
    ("a_removal_deletes_only_disks_of_its_project_even_if_the_agent_missed_plans", projects::missed_plans),
    ("a_plan_that_was_not_stored_starts_no_vm_in_another_project", projects::not_stored),
    ("a_vm_and_a_volume_with_one_id_get_their_own_disks_after_a_restart", projects::shared_id),
    ("a_volume_that_was_never_created_does_not_delete_the_disk_of_a_vm_with_its_id", projects::never_created),
    ("the_plan_after_one_that_was_not_stored_is_stored_whole", projects::stored_after_failure),
    ("a_kept_volume_that_was_set_to_expire_outlasts_a_full_host", kept::outlasts),
    ("a_disk_is_kept_if_the_ledger_has_an_older_placement", kept::older_placement),
    ("disks_without_records_are_listed_attached_adopted_removed_and_given_back", kept::strays),
    ("the_disk_of_a_removed_vm_goes_also_when_the_agent_has_lost_its_records", lost::ledger),
    ("a_plan_of_another_cluster_ends_nothing_until_root_says_that_the_old_one_is_over", lost::cluster),
    ("an_agent_that_lost_its_state_makes_no_empty_disks_and_waits_for_leases", lost::state),
    ("a_paused_vm_stays_paused_when_it_is_copied_or_its_agent_restarts", super::resting::paused),
    ("a_vm_with_saved_memory_continues_in_the_same_start_after_a_reboot", super::resting::continues),
    ("a_fork_of_a_suspended_vm_continues_without_it", super::resting::forked_while_suspended),
    ("a_vm_with_saved_memory_shuts_down_or_gives_it_up_only_when_asked", super::resting::ends),
    ("a_vm_that_cannot_get_saved_memory_keeps_running_and_says_why", super::resting::refused),
    ("a_vm_whose_saved_memory_is_unfinished_runs_on_with_the_next_agent", super::resting::interrupted),
    ("the_disks_of_a_vm_with_saved_memory_stay_as_they_are", super::resting::disks),
    ("changes_for_backups_are_tracked_across_saved_memory", super::resting::tracked),
    ("an_idle_vm_sleeps_until_a_request_needs_its_guest", super::sleeping::requests),
    ("an_idle_vm_wakes_for_its_first_packet_also_after_restarts", super::sleeping::packets),
    (
        "a_live_move_runs_the_guest_on_one_host_at_a_time_also_if_agents_restart",
        super::migrating::there_and_back,
    ),
    ("a_live_move_is_cancelled_only_by_a_plan_and_leaves_nothing_on_its_target", super::migrating::cancelled),
    ("a_live_move_whose_receiver_has_ended_never_boots_the_same_start", super::migrating::receiver_ends),
    ("a_live_move_resumes_neither_a_paused_guest_nor_one_without_a_lease", super::migrating::waits),
    ("a_live_move_wakes_a_sleeping_vm_and_a_suspended_one_moves_as_it_is", super::migrating::resting),
    ("a_live_move_publishes_ports_on_its_target_only_after_the_handover", super::migrating::ports),
    ("the_cpu_baseline_of_the_host_is_reported_and_that_of_the_plan_is_used", super::migrating::baseline),
    ("a_caller_that_is_not_the_node_is_cut_off", wrong_caller),
    ("a_running_vm_has_its_network_back_soon_after_another_program_has_removed_it", network::damaged),
    ("a_vm_whose_port_is_taken_is_refused_by_the_host", network::port_taken),
    ("a_change_of_ports_does_not_bring_back_the_nic_of_a_removed_vm", network::removed_during_update),
    ("a_vm_waits_for_netd_with_that_reason_and_its_frames_are_counted_at_the_tap", network::late_netd),
    ("a_start_that_finds_its_network_gone_has_it_created_again", network::lost),
    ("vms_boot_if_no_template_can_be_made_and_the_log_says_why", templates::not_made),
    ("a_failed_warm_start_reveals_a_template_that_the_disk_has_damaged", templates::decayed),
    ("the_node_reads_stored_content_and_learns_if_the_host_cannot_store_more", replies::content),
    ("console_and_output_of_a_vm_open_or_are_refused_with_the_reason", replies::streams),
    ("metrics_come_from_a_vmm_that_runs_and_understands_the_request", replies::metrics),
    ("the_findings_of_an_agent_count_kept_disks", replies::findings),
    ("a_wrong_request_is_refused_and_has_no_effect", replies::wrong_requests),
    ("a_plan_that_is_too_large_or_contradicts_itself_is_not_stored", replies::wrong_plans),
    ("a_failed_launch_is_repeated_and_its_start_runs_once", obstacles::launch),
    ("an_older_placement_does_not_replace_a_running_vm", obstacles::older_placement),
    ("a_vmm_that_cannot_be_asked_to_stop_is_killed", obstacles::no_control_socket),
    ("a_shutdown_stops_a_vm_gracefully_although_it_cannot_note_that", obstacles::shutdown),
    ("the_vmm_of_a_vm_with_limits_has_them_for_each_disk_and_both_directions", network::limited),
    (
        "when_the_host_shuts_down_all_vms_end_in_good_order_and_are_reported_as_interrupted_later",
        shutdown::ends_all,
    ),
];

/// Waits until a process is stopped (`proc_pid_stat(5)`, field 3). On a busy machine it runs on for a moment
/// after the signal.
fn until_stopped(pid: i32) {
    let mut patience = Patience::new(Duration::from_secs(20));
    let is_stopped = || std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap().contains(") T ");
    while !is_stopped() {
        assert!(!patience.is_over(), "the process {pid} still runs");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn lease() {
    let mut agent = Agent::new();
    with_content(&agent);
    let freeze = OnLeaseEnd::Freeze;
    let a = VmPlan { on_lease_end: freeze, ..vm(1, "a") };
    let (b, c) = (vm(2, "b"), VmPlan { on_lease_end: freeze, ..vm(3, "c") });
    agent.client.apply(plan(1, &[a.clone(), b.clone()])).unwrap();
    let first = agent.until_phase(a.vm, Phase::Running);
    agent.until_phase(b.vm, Phase::Running);
    assert!(!agent.client.observe(0, 0, 0).unwrap().leased);

    let older = agent.client.renew(Some(boottime_ms() + 300), Generation(2));
    assert!(matches!(older, Err(AgentError::Refused(p)) if p.kind == ProblemKind::NotNow));
    let long = agent.client.renew(Some(u64::MAX), Generation(1));
    assert!(matches!(long, Err(AgentError::Refused(p)) if p.kind == ProblemKind::Invalid));
    assert!(!agent.client.observe(0, 0, 0).unwrap().leased);
    agent.client.renew(Some(boottime_ms() + 300), Generation(1)).unwrap();
    let frozen = agent.until_phase(a.vm, Phase::Paused);
    assert!(frozen.reason.unwrap().contains("lease"));
    until_stopped(first.vmm_pid.unwrap());
    assert_eq!(agent.until_phase(b.vm, Phase::Running).phase, Phase::Running, "it waits");

    // A new agent freezes the VM again, and starts nothing that may run elsewhere.
    agent.client.apply(plan(2, &[a.clone(), b.clone(), c.clone()])).unwrap();
    agent.restart();
    agent.until_phase(a.vm, Phase::Paused);
    assert_eq!(agent.vmms().len(), 2);
    agent.client.renew(Some(boottime_ms() + 600_000), Generation(2)).unwrap();
    assert_eq!(agent.until_phase(a.vm, Phase::Running).vmm_pid, first.vmm_pid, "thawed, not started again");
    agent.until_phase(c.vm, Phase::Running);

    // A reboot loses the end of the lease, but not the fact that there are leases.
    agent.kill();
    std::fs::remove_file(agent.folder.path().join("run/lease.json")).unwrap();
    agent.start();
    agent.until_phase(a.vm, Phase::Paused);
    until_stopped(first.vmm_pid.unwrap());
    assert!(agent.client.observe(0, 0, 0).unwrap().leased);
    agent.client.renew(Some(boottime_ms() + 600_000), Generation(2)).unwrap();
    agent.until_phase(a.vm, Phase::Running);

    // A VM that was placed elsewhere meanwhile is ended without being thawed.
    agent.client.renew(None, Generation(2)).unwrap();
    agent.client.renew(Some(1), Generation(2)).unwrap();
    agent.until_phase(a.vm, Phase::Paused);
    agent.client.apply(plan(3, std::slice::from_ref(&b))).unwrap();
    agent.until("only the one that waits", |report| report.vms.len() == 1);
    assert_eq!(agent.vmms().len(), 1);
}

fn runs_and_leaves_nothing() {
    let agent = Agent::new();
    let a = vm(1, "a");
    let report = agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    assert_eq!(report.missing.len(), 3);
    // A VM that waits for a worker is preparing too, without a reason.
    let names_the_image = |vm: &VmReport| vm.reason.as_ref().is_some_and(|reason| reason.contains("image"));
    let waiting = agent.until("waiting for the image", |report| report.vms.iter().any(names_the_image));
    assert_eq!(waiting.vms[0].phase, Phase::Preparing);
    with_content(&agent);
    // A guest may be ready before the end of the launch step is recorded.
    let report = agent.until("running, with the times of its steps", |report| {
        report.vms.first().is_some_and(|vm| vm.phase == Phase::Running && vm.steps.len() == 5)
    });
    let running = &report.vms[0];
    assert_eq!(running.start, Start(1));
    assert_eq!(agent.vmms(), [running.vmm_pid.unwrap()]);
    let steps: Vec<&str> = running.steps.iter().map(|s| s.step.as_str()).collect();
    assert_eq!(steps, ["blobs", "volume", "folders", "cgroup", "launch"]);
    assert!(running.boot.process_start_us.is_some());

    let mut log = String::new();
    File::from(agent.client.open_log(a.vm).unwrap()).read_to_string(&mut log).unwrap();
    assert_eq!(log, "a runs\n");

    agent.client.apply(removed(2, &[&a])).unwrap();
    agent.until("gone", |report| report.vms.is_empty());
    assert!(agent.vmms().is_empty());
    assert_eq!(files(&agent), BTreeSet::new());
}

fn jail() {
    let agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "a");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    let mut text = String::new();
    File::from(agent.client.open_exec(a.vm).unwrap()).read_to_string(&mut text).unwrap();
    let seen: BTreeMap<&str, &str> = text.lines().map(|line| line.split_once('=').unwrap()).collect();
    assert_eq!(seen["files in /"], "0");
    assert_eq!(seen["a new file"], "read-only filesystem or storage medium");
    assert_eq!(seen["pid"], "1");
    assert_eq!((seen["uid"], seen["gid"], seen["groups"]), ("700000", "700000", "0"));
    assert_eq!((seen["capabilities"], seen["bounding set"]), ("0", "0"));
    assert_eq!((seen["no new privileges"], seen["dumpable"]), ("true", "false"));
    assert_eq!(seen["own session"], "true");
    assert_eq!(seen["interfaces"], "lo");
    assert_eq!(seen["host name"], "vm");
    // Standard streams, eleven resources, the configuration.
    assert_eq!(seen["descriptors"], "0,1,2,3,4,5,6,7,8,9,10,11,12,13,14");
}

fn init() {
    let mut agent = Agent::new();
    with_content(&agent);
    let start = |agent: &Agent, number: u8, phase| {
        let planned = vm(number.into(), "initiated");
        agent.client.apply(plan(number.into(), std::slice::from_ref(&planned))).unwrap();
        (agent.until_phase(planned.vm, phase), planned)
    };
    let boots_with = |agent: &Agent, number, init: &str| {
        let (_, planned) = start(agent, number, Phase::Running);
        assert_eq!(templates::console(agent, &planned), format!("initiated runs\n{init}"));
    };
    std::fs::write(agent.path("init"), "the next init").unwrap();
    boots_with(&agent, 1, "an init");
    agent.restart();
    boots_with(&agent, 2, "the next init");

    std::fs::remove_file(agent.path("init")).unwrap();
    agent.restart();
    let (failed, _) = start(&agent, 3, Phase::Failed);
    assert!(failed.refused && failed.reason.unwrap().contains("install blixard-init beside blixard-agent"));
}

fn namespaces() {
    let agent = Agent::new();
    with_content(&agent);
    let (mut vms, mut processes) = (vec![], vec![agent.pid().to_string()]);
    // There are more starts than the agent has workers, so some come from the same thread.
    for number in 1..=33 {
        let planned = vm(number.into(), "a");
        vms.push(planned.clone());
        agent.client.apply(plan(number, &vms)).unwrap();
        processes.push(agent.until_phase(planned.vm, Phase::Running).vmm_pid.unwrap().to_string());
    }
    for kind in ["cgroup", "ipc", "mnt", "net", "pid", "uts"] {
        let namespace = |pid| std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap();
        assert_eq!(processes.iter().map(namespace).collect::<BTreeSet<_>>().len(), 34, "{kind}");
    }
}

fn file_limit() {
    let agent = Agent::new();
    with_content(&agent);
    let mut vms = [vm(1, "more-memory"), vm(2, "larger-volume")];
    vms[1].volume.size_bytes = 192 << 20;
    agent.client.apply(plan(1, &vms)).unwrap();
    // Each limit has 16 MiB more, for the console log.
    for (planned, mib) in vms.iter().zip([128_u64 + 16, 192 + 16]) {
        let pid = agent.until_phase(planned.vm, Phase::Running).vmm_pid.unwrap();
        let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
        let line = limits.lines().find_map(|line| line.strip_prefix("Max file size")).unwrap();
        let bytes = (mib << 20).to_string();
        assert_eq!(line.split_whitespace().collect::<Vec<_>>(), [bytes.as_str(), bytes.as_str(), "bytes"]);
    }
}

fn oversized() {
    let mut agent = Agent::new();
    with_content(&agent);
    let vms = [1, 2, 3, 4].map(|number| vm(number, "a"));
    agent.client.apply(plan(1, &vms)).unwrap();
    let [.., healthy] = vms.each_ref().map(|planned| agent.until_phase(planned.vm, Phase::Running));
    let folder = agent.path("state/vm");
    let path = |planned: &VmPlan, name: &str| folder.join(format!("{}/{name}", planned.vm));
    let names = ["console.log", "output.log", "exit.json"];
    for (planned, name) in vms.iter().zip(names) {
        File::create(path(planned, name)).unwrap().set_len(17 << 20).unwrap();
    }
    File::create(path(&vms[3], "output.log")).unwrap().set_len(16 << 20).unwrap();
    // An agent checks the files when it starts, and then every minute.
    agent.restart();
    for (planned, name) in vms.iter().zip(names) {
        let reason = agent.until_phase(planned.vm, Phase::Failed).reason.unwrap();
        assert!(reason.contains(&format!("{name} larger than")), "{reason}");
        assert_eq!(std::fs::metadata(path(planned, name)).unwrap().len(), 0);
    }
    assert_eq!(agent.vmms(), [healthy.vmm_pid.unwrap()]);
}

fn adopts() {
    let mut agent = Agent::new();
    with_content(&agent);
    let (a, b) = (vm(1, "a"), vm(2, "b"));
    agent.client.apply(plan(1, &[a.clone(), b.clone()])).unwrap();
    let before = [agent.until_phase(a.vm, Phase::Running), agent.until_phase(b.vm, Phase::Running)];
    agent.kill();
    // One VMM ends while no agent runs.
    let pid = nix::unistd::Pid::from_raw(before[1].vmm_pid.unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    agent.start();
    let after = agent.until_phase(a.vm, Phase::Running);
    assert_eq!((after.vmm_pid, after.started_at_ms), (before[0].vmm_pid, before[0].started_at_ms));
    assert!(agent.until_phase(b.vm, Phase::Failed).reason.unwrap().contains("without a record"));
    assert_eq!(agent.vmms(), [before[0].vmm_pid.unwrap()]);

    // The adopted VM stops gracefully, and its end stays recorded.
    let stopped = blixard_agent_api::VmPlan { run: Run::Stopped { grace_ms: 20_000 }, ..a.clone() };
    agent.client.apply(plan(2, &[stopped, b])).unwrap();
    assert_eq!(agent.until_phase(a.vm, Phase::Stopped).exit, Some(ExitReason::PowerOff));
    agent.restart();
    assert_eq!(agent.until_phase(a.vm, Phase::Stopped).exit, Some(ExitReason::PowerOff));
}

fn twenty() {
    let mut agent = Agent::new();
    with_content(&agent);
    let vms: Vec<_> = (0..20).map(|n| vm(n, &format!("v{n}"))).collect();
    agent.client.apply(plan(1, &vms)).unwrap();
    // Restart in the middle: the new agent continues what was begun.
    agent.restart();
    let all = |report: &blixard_agent_api::HostReport| {
        report.vms.len() == 20 && report.vms.iter().all(|v| v.phase == Phase::Running)
    };
    agent.until("twenty running", all);
    let vmms = agent.vmms();
    assert_eq!(vmms.len(), 20);
    let owners: BTreeSet<u32> = vmms.iter().map(|pid| uid(*pid)).collect();
    assert_eq!(owners.len(), 20);
    agent.client.apply(removed(2, &vms.iter().collect::<Vec<_>>())).unwrap();
    agent.until("gone", |report| report.vms.is_empty());
    assert_eq!(files(&agent), BTreeSet::new());
}

fn uid(pid: i32) -> u32 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("Uid:")).unwrap();
    line.split_ascii_whitespace().nth(1).unwrap().parse().unwrap()
}

fn starts() {
    let mut agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "short");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    let ended = agent.until_phase(a.vm, Phase::Stopped);
    assert_eq!((ended.start, ended.exit), (Start(1), Some(ExitReason::PowerOff)));
    agent.restart();
    agent.client.apply(plan(2, std::slice::from_ref(&a))).unwrap();
    assert_eq!(agent.until_phase(a.vm, Phase::Stopped).ended_at_ms, ended.ended_at_ms);
    let again = blixard_agent_api::VmPlan { start: Start(2), name: "a".into(), ..a };
    agent.client.apply(plan(3, std::slice::from_ref(&again))).unwrap();
    assert_eq!(agent.until_phase(again.vm, Phase::Running).start, Start(2));
    // A newer start replaces one that still runs.
    let third = blixard_agent_api::VmPlan { start: Start(3), ..again };
    agent.client.apply(plan(4, std::slice::from_ref(&third))).unwrap();
    agent.until("third start", |r| {
        of(r, third.vm).is_some_and(|v| v.start == Start(3) && v.phase == Phase::Running)
    });
    assert_eq!(agent.vmms().len(), 1);
}

fn stubborn() {
    let agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "stubborn");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    let stopped = blixard_agent_api::VmPlan { run: Run::Stopped { grace_ms: 1 }, ..a.clone() };
    agent.client.apply(plan(2, std::slice::from_ref(&stopped))).unwrap();
    assert_eq!(agent.until_phase(a.vm, Phase::Stopped).exit, Some(ExitReason::Killed));
    assert!(agent.vmms().is_empty());
}

fn silent() {
    let agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "silent");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    let reason = agent.until_phase(a.vm, Phase::Failed).reason.unwrap();
    assert!(reason.contains("exit code 9") && reason.contains("I have my reasons"), "{reason}");
}

fn missing_volumes() {
    let agent = Agent::new();
    with_content(&agent);
    let (a, b) = (vm(1, "short"), vm(2, "short"));
    agent.client.apply(plan(1, &[a.clone(), b.clone()])).unwrap();
    agent.until_phase(a.vm, Phase::Stopped);
    agent.until_phase(b.vm, Phase::Stopped);
    let path = |vm| agent.path(&format!("state/volumes/{vm}.img"));
    std::fs::remove_file(path(a.vm)).unwrap();
    File::options().write(true).open(path(b.vm)).unwrap().set_len(1 << 20).unwrap();
    let mut agent = agent;
    agent.restart();
    let again = |vm: &blixard_agent_api::VmPlan| blixard_agent_api::VmPlan { start: Start(2), ..vm.clone() };
    agent.client.apply(plan(2, &[again(&a), again(&b)])).unwrap();
    assert!(agent.until_phase(a.vm, Phase::Failed).reason.unwrap().contains("missing"));
    assert!(agent.until_phase(b.vm, Phase::Failed).reason.unwrap().contains("1048576 bytes"));
    assert!(!agent.path(&format!("state/volumes/{}.img", a.vm)).exists());
}

fn no_room() {
    let agent = Agent::new();
    with_content(&agent);
    let place = agent.path("state/volumes");
    let options = Some("size=64k");
    nix::mount::mount(Some("tmpfs"), &place, Some("tmpfs"), nix::mount::MsFlags::empty(), options).unwrap();
    let a = vm(1, "a");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    let told = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let full =
            |v: &blixard_agent_api::VmReport| v.reason.as_ref().is_some_and(|r| r.contains("no space left"));
        agent.until("no space", |report| of(report, a.vm).is_some_and(full));
        // The agent tries again and again, and there is an unfinished volume each time.
        let is_empty = || std::fs::read_dir(&place).unwrap().next().is_none();
        agent.until("the unfinished volume is removed", |_| is_empty());
    }));
    nix::mount::umount(&place).unwrap();
    assert!(told.is_ok());
    // Once there is space, the start continues by itself.
    agent.until_phase(a.vm, Phase::Running);
}

fn content() {
    let agent = Agent::new();
    let refused = |blob, file: &File| match agent.client.put_blob(blob, file) {
        Err(AgentError::Refused(problem)) => {
            assert_eq!(problem.kind, ProblemKind::Invalid);
            problem.message
        }
        other => panic!("{other:?}"),
    };
    let path = agent.path("content");
    std::fs::write(&path, b"something").unwrap();
    let open = || File::open(&path).unwrap();
    assert!(refused(blob(b"different"), &open()).contains("is not sha256:"));
    assert!(refused(blob(b"longer than it"), &open()).contains("9 bytes"));
    let writer = File::options().write(true).open(&path).unwrap();
    assert!(refused(blob(b"something"), &writer).contains("regular file"));
    let folder = File::open(agent.folder.path()).unwrap();
    assert!(refused(blob(b"something"), &folder).contains("regular file"));
    let only_a_name = open_with(&path, OFlag::O_PATH, Mode::empty()).unwrap();
    assert!(refused(blob(b"something"), &File::from(only_a_name)).contains("regular file"));
    let (pipe, mut end) = std::io::pipe().unwrap();
    end.write_all(b"something").unwrap();
    assert!(
        refused(blob(b"something"), &File::from(std::os::fd::OwnedFd::from(pipe))).contains("regular file")
    );
    assert_eq!(std::fs::read_dir(agent.path("state/blobs/incoming")).unwrap().count(), 0);

    // Holes and data are stored unchanged.
    let mut sparse = vec![0; 3 << 20];
    sparse[1 << 20] = 7;
    let stored = agent.put(&sparse);
    let file = agent.path("state/blobs").join(stored.digest.hex());
    assert_eq!(std::fs::read(file).unwrap(), sparse);
    assert_eq!(agent.client.observe(0, 0, 0).unwrap().blobs, [stored]);
}

fn plans() {
    let agent = Agent::new();
    agent.client.apply(plan(5, &[])).unwrap();
    let refused = |plan| match agent.client.apply(plan) {
        Err(AgentError::Refused(problem)) => (problem.kind, problem.message),
        other => panic!("{other:?}"),
    };
    assert_eq!(refused(plan(4, &[])).0, ProblemKind::Stale);
    let wrong = |field: &str, change: fn(&mut blixard_agent_api::VmPlan)| {
        let mut vm = vm(1, "a");
        change(&mut vm);
        let (kind, message) = refused(plan(6, &[vm]));
        assert!(kind == ProblemKind::Invalid && message.contains(field), "{message}");
    };
    wrong("vcpus", |v| v.vcpus = 0);
    wrong("memory_mib", |v| v.memory_mib = 1);
    wrong("volume.size_bytes", |v| v.volume.size_bytes = 5);
    wrong("hostname", |v| v.name = "no name".into());
    wrong("cmdline", |v| v.cmdline = "a\nb".into());
    wrong("image_fs", |v| v.image_fs = "ntfs".into());
    let twice = [vm(1, "a"), vm(1, "a")];
    assert!(refused(plan(6, &twice)).1.contains("planned twice"));

    with_content(&agent);
    let large = blixard_agent_api::VmPlan { memory_mib: 1 << 20, ..vm(2, "large") };
    agent.client.apply(plan(7, std::slice::from_ref(&large))).unwrap();
    assert!(agent.until_phase(large.vm, Phase::Failed).reason.unwrap().contains("the host has"));
    let missing = agent.client.open_log(vm(9, "a").vm).unwrap_err();
    assert!(matches!(missing, AgentError::Refused(p) if p.kind == ProblemKind::NotFound));
}

fn removed_while_dead() {
    let mut agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "a");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    agent.kill();
    let (state, without) = (agent.path("state"), removed(2, &[&a]));
    plan_file::store(&state, &without, &BTreeMap::new()).unwrap();
    agent.start();
    agent.until("gone", |report| report.vms.is_empty());
    assert!(agent.vmms().is_empty());
    assert_eq!(files(&agent), BTreeSet::new());
}

fn wrong_caller() {
    let mut agent = Agent::new();
    agent.options = vec!["--node-uid".into(), "12345".into()];
    agent.restart_without_waiting();
    agent.wait_for_log("serving");
    // Root may open the socket, but is not the node.
    assert!(matches!(agent.client.observe(0, 0, 0), Err(AgentError::Unreachable(_))));
    agent.wait_for_log("not the node's");
}

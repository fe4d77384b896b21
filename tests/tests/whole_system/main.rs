//! The whole system on one host: stock kernel, real images, every process, as a user would drive it.
//!
//! Needs root, a `/dev/kvm` that runs Linux, cgroup v2 and our programs. `make test-rig` provides all of that
//! in the rig and sets `BLIXARD_WHOLE_SYSTEM`. Programs are in `/opt/blixard`, guest images in `/opt/images`;
//! the guest kernel is the host's cloud kernel. After `BLIXARD_SECONDS` no further test begins, except for
//! the first. `BLIXARD_REVERSE=1` reverses their order, to find a test that depends on an earlier one. With
//! `BLIXARD_AGENT_TEMPLATES=0` all VMs boot, and the tests of templates are left out.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, clippy::print_stdout)]

mod control_plane;
mod disks;
mod emulator;
mod files;
mod guest;
mod secrets;
mod warm;
mod websocket;
mod workload;

use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use blixard_tests::host::{Host, traces};
use blixard_tests::patience::Patience;
use libtest_mimic::{Arguments, Completion, Failed, Trial};

const PROGRAMS: &str = "/opt/blixard";
/// The tests that need templates.
const WARM_IDENTITY: &str = "warm_vms_of_different_projects_share_no_identity_and_no_random_numbers";
const DAMAGED_TEMPLATE: &str = "a_vm_boots_if_its_template_is_damaged";
const SPARE: &str = "a_spare_vmm_saves_most_page_faults_and_runs_its_vm_in_the_cgroup_of_that_vm";
static HOST: OnceLock<Host> = OnceLock::new();

fn main() -> std::process::ExitCode {
    let arguments = Arguments::from_args();
    if std::env::var_os("BLIXARD_WHOLE_SYSTEM").is_none() && !arguments.list {
        println!("skipped: whole system: runs in the rig (make test-rig)");
        return std::process::ExitCode::SUCCESS;
    }
    let mut tests: Vec<(&str, fn())> = vec![
        ("a_vm_boots_runs_exec_fetches_a_page_and_is_removed_completely", control_plane::first_five_minutes),
        (WARM_IDENTITY, warm::identity),
        (SPARE, warm::spare),
        ("doctor_reports_no_errors_on_a_working_host", control_plane::healthy),
        ("a_guest_has_the_configured_vcpus_and_memory", guest::sizes),
        ("a_guest_can_reboot_and_a_kernel_panic_ends_the_vm_with_the_reason", guest::resets),
        ("a_debian_image_runs_and_keeps_its_disk_across_a_restart", disks::debian_root),
        ("forks_continue_from_a_running_vm_with_their_own_name_address_and_disk", disks::fork),
        ("secrets_reach_the_guest_and_are_nowhere_on_the_host", secrets::secrets),
        ("a_lost_volume_is_reported_by_name_and_not_replaced", disks::lost_volume),
        ("one_mebibyte_through_exec_arrives_intact", workload::exec_pipe),
        ("files_can_be_copied_to_and_from_running_and_stopped_vms", files::copy),
        ("folders_of_the_user_are_copied_before_the_workload_starts", files::folders),
        ("health_is_shown_and_an_unhealthy_vm_restarts", workload::health),
        ("exit_codes_and_signals_of_a_workload_are_reported", workload::exit_codes),
        ("a_waiting_run_fails_if_its_vm_is_stopped_during_the_boot", workload::stopped_during_boot),
        ("run_without_a_terminal_works_as_a_pipe_and_records_the_output", workload::run_pipe),
        ("programs_have_the_same_environment_as_in_docker", workload::surroundings),
        ("kernel_modules_are_loaded_on_demand", guest::modules),
        ("a_guest_returns_freed_memory_and_its_clock_follows_the_host", guest::memory_and_clock),
        ("twenty_vms_run_at_once", control_plane::twenty),
        ("invalid_input_is_refused_with_a_reason_and_leaves_nothing_behind", control_plane::bad_input),
        // These come last, because the host must create its templates again after each of them.
        (DAMAGED_TEMPLATE, warm::damaged),
        ("a_vm_keeps_running_when_agent_node_and_netd_are_killed", control_plane::outlives_control_plane),
        ("a_start_leads_to_one_running_vm_even_if_the_agent_is_killed", control_plane::killed_at_any_moment),
        ("a_thin_pool_keeps_old_disks_takes_new_ones_and_pauses_guests_when_full", disks::pool),
    ];
    if warm::is_off() {
        tests.retain(|(name, _)| ![WARM_IDENTITY, SPARE, DAMAGED_TEMPLATE].contains(name));
    }
    if std::env::var("BLIXARD_REVERSE").is_ok_and(|value| value == "1") {
        tests.reverse();
    }
    let seconds = std::env::var("BLIXARD_SECONDS").ok().and_then(|seconds| seconds.parse().ok());
    let until = seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let trials = tests.into_iter().map(|(name, test)| {
        Trial::ignorable_test(name, move || {
            if HOST.get().is_some() && until.is_some_and(|until| Instant::now() > until) {
                return Ok(Completion::ignored_with("no time is left"));
            }
            let mut result = std::panic::catch_unwind(test);
            if result.is_err() && emulator::has_hung_a_guest() {
                println!("a guest hangs with interrupts disabled, which QEMU can cause: trying once more");
                tidy();
                result = std::panic::catch_unwind(test);
            }
            result.map(|()| Completion::Completed).map_err(|e| {
                tidy();
                let text = e.downcast_ref::<String>().cloned();
                Failed::from(
                    text.or_else(|| e.downcast_ref::<&str>().map(|s| (*s).into())).unwrap_or_default(),
                )
            })
        })
    });
    let conclusion = libtest_mimic::run(&arguments, trials.collect());
    if let Some(host) = HOST.get().filter(|_| conclusion.has_failed()) {
        let log = host.log();
        let tail: Vec<&str> = log.lines().rev().take(150).collect();
        println!("-- log of the node, its end:");
        tail.into_iter().rev().for_each(|l| println!("  | {l}"));
    }
    // A static is never dropped, so stop the node here.
    if let Some(host) = HOST.get() {
        host.stop();
        assert!(!warm::is_off() || !host.log().contains("template made"), "VMs may have started warm");
    }
    conclusion.exit_code()
}

/// The node that all tests share, with a kernel and the image `busybox`.
fn host() -> &'static Host {
    HOST.get_or_init(|| {
        let host = Host::start(Path::new(PROGRAMS));
        let release = cloud_kernel();
        let kernel = format!("/boot/vmlinuz-{release}");
        let modules = format!("/lib/modules/{release}");
        host.blixard(&["kernel", "import", "--name", "default", "--kernel", &kernel, "--modules", &modules])
            .good();
        host.blixard(&["image", "import", "/opt/images/busybox.tar", "--name", "busybox"]).good();
        host
    })
}

fn cloud_kernel() -> String {
    let names = std::fs::read_dir("/lib/modules").unwrap().flatten();
    names.map(|e| e.file_name().to_string_lossy().into_owned()).find(|n| n.contains("cloud")).unwrap()
}

/// Removes what a failed test left, so that it does not fail the next ones.
fn tidy() {
    let Some(host) = HOST.get() else { return };
    // This must not panic if the node is down, because it also runs during a panic.
    let listed = host.blixard(&["ps", "-a", "--all-projects", "-o", "json"]).out;
    for vm in serde_json::from_str::<Vec<serde_json::Value>>(&listed).unwrap_or_default() {
        let [project, id] = ["project", "id"].map(|field| vm[field].as_str().unwrap_or_default());
        host.blixard(&["--project", project, "rm", "-f", id]);
    }
}

fn remove(vm: &str) {
    host().blixard(&["rm", "-f", vm]).good();
}

/// Checks that nothing of a VM is left on the host. Repeats the check, because the removal ends after `rm`
/// has returned.
fn assert_no_traces() {
    let mut patience = Patience::new(Duration::from_secs(20));
    loop {
        let found = traces(&host().state_folder());
        if found.is_empty() {
            return;
        }
        assert!(!patience.is_over(), "left behind: {found:#?}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn pid_of(program: &str) -> Vec<String> {
    let output = std::process::Command::new("pgrep").args(["-x", program]).output().unwrap();
    String::from_utf8(output.stdout).unwrap().split_whitespace().map(str::to_owned).collect()
}

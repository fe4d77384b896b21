//! E2B's SDKs against the gateway. The cases are in `tests/e2b`.

use blixard_lab::{Host, SOURCE};

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(the_pinned_sdks_pass_the_short_cases).with_sdk("pinned").warm(),
    one_host!(the_pinned_sdks_pass_all_cases).with_sdk("pinned").warm().long(),
    one_host!(the_newest_sdks_pass_all_cases).with_sdk("newest").warm().long(),
    one_host!(the_sandbox_suite_of_langchain_passes).with_sdk("langchain").long(),
    one_host!(the_five_lines_of_the_how_to_run_a_command).with_sdk("pinned").long(),
];

fn run(host: Host, script: &str) {
    print!("{}", host.sh(&format!("cd {SOURCE}/tests/e2b; {script}")).good());
}

fn the_pinned_sdks_pass_the_short_cases(host: Host) {
    run(host, "sh run.sh pinned");
}

fn the_pinned_sdks_pass_all_cases(host: Host) {
    run(host, "LONG=1 sh run.sh pinned");
}

fn the_newest_sdks_pass_all_cases(host: Host) {
    run(host, "LONG=1 sh run.sh newest");
}

fn the_sandbox_suite_of_langchain_passes(host: Host) {
    run(host, "sh langchain/run.sh");
}

fn the_five_lines_of_the_how_to_run_a_command(host: Host) {
    run(host, "sh how-to.sh");
}

//! Builds with Debian's Buildah in a guest.

use blixard_lab::{Host, SOURCE};

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(a_user_of_a_project_builds_and_runs_images).with_buildah().warm(),
    one_host!(the_sdks_build_templates).with_buildah().with_sdk("pinned").warm(),
];

fn a_user_of_a_project_builds_and_runs_images(host: Host) {
    print!("{}", host.sh(&format!("bash {SOURCE}/tests/builds.sh")).good());
}

fn the_sdks_build_templates(host: Host) {
    print!("{}", host.sh(&format!("sh {SOURCE}/tests/e2b/templates/run.sh pinned")).good());
}

//! Jobs: retries, deadlines and schedules.

use blixard_lab::Host;

use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    one_host!(a_failing_job_is_tried_again).long(),
    one_host!(a_job_ends_at_its_deadline).long(),
    one_host!(a_job_runs_on_its_schedule).long(),
];

fn a_failing_job_is_tried_again(host: Host) {
    host.fails("blixard run --name fails --retries 1 busybox sh -c 'echo broken; exit 3'", "broken");
    assert_eq!(host.enter("blixard job inspect fails | jq '.[0].runs[0].attempts'"), "2");
    host.shows("blixard job logs fails", "broken");
    host.enter("blixard job rm fails");
}

fn a_job_ends_at_its_deadline(host: Host) {
    host.fails("blixard run --name slow --deadline 20s busybox sleep 100000", "its deadline of 20 s");
    host.shows("blixard job ls slow", "deadline");
    host.enter("blixard job rm slow");
}

fn a_job_runs_on_its_schedule(host: Host) {
    host.enter("blixard run --name minutely --schedule '* * * * *' busybox echo punctual");
    // Sleep until the next minute, because `soon_shows` may time out before then.
    host.enter("sleep $((60 - EPOCHSECONDS % 60))");
    host.soon_shows("blixard job logs minutely", "punctual");
    host.enter("blixard job rm minutely");
}

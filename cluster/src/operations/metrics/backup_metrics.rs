//! Schedules, backups and their targets, for alerts. Backups are counted by project, because a series for
//! each would grow without a bound.

use std::collections::BTreeMap;

use crate::operations::Api;
use crate::operations::state_backups::{GoodAt, good_at_ms};
use crate::state::State;
use crate::state::schedule::ScheduleRecord;
use crate::telemetry::sample::from_ms;
use crate::telemetry::text::Text;

/// Name and help of a family, and its value for a schedule at a time.
type Family = (&'static str, &'static str, fn(&ScheduleRecord, u64) -> Option<f64>);

const OF_SCHEDULE: [Family; 3] = [
    ("blixard_schedule_failed", "1 for each schedule whose newest ended run has failed", |schedule, _| {
        schedule.history.problem.as_ref().map(|_| 1.0)
    }),
    (
        "blixard_schedule_overdue_seconds",
        "Time since the first due time after which no run of a schedule has succeeded",
        |schedule, now_ms| schedule.overdue_ms(now_ms).map(from_ms),
    ),
    (
        "blixard_schedule_last_success_timestamp_seconds",
        "When the newest successful run of a schedule began, in Unix time",
        |schedule, _| schedule.history.succeeded_at_ms.map(from_ms),
    ),
];

/// Writes them.
pub(super) fn write(api: &Api, text: &mut Text) {
    let GoodAt { local, remote } = good_at_ms(api);
    let now_ms = api.consensus.clock().now_ms();
    let ages = [("local", Some(local)), ("target", remote)].into_iter();
    let ages = ages.filter_map(|(place, at_ms)| Some((place, from_ms(now_ms.saturating_sub(at_ms?)))));
    let help = "Time since the backup of the cluster's state last had every change";
    text.by_label("blixard_state_backup_age_seconds", help, "place", ages);
    let state = api.consensus.replica().state();
    schedules(&state, now_ms, text);
    backups(&state, text);
}

fn schedules(state: &State, now_ms: u64, text: &mut Text) {
    for (name, help, value) in OF_SCHEDULE {
        text.family(name, help);
        for (of, value) in state.schedules().filter_map(|of| Some((of, value(of, now_ms)?))) {
            let labels = [("kind", of.spec.kind.name()), ("name", &of.name), ("project", &of.project)];
            text.sample(name, &labels, value);
        }
    }
}

fn backups(state: &State, text: &mut Text) {
    let (mut damaged, mut failed) = (BTreeMap::new(), BTreeMap::new());
    for backup in state.backups() {
        if backup.has_data() && backup.damage.is_some() {
            *damaged.entry(backup.project.as_str()).or_insert(0_u64) += 1;
        }
        if backup.has_failed_on_request() {
            failed.entry(backup.project.as_str()).or_insert(0_u64);
        }
    }
    for backup in state.failed_backups() {
        *failed.entry(backup.project.as_str()).or_default() += 1;
    }
    text.by_label("blixard_backups_damaged", "Backups in which a check has found damage", "project", damaged);
    let help = "Subjects whose newest ended backup was requested by a user, and has failed or is incomplete";
    text.by_label("blixard_backups_failed", help, "project", failed);
    let problems = state.backup_targets().map(|it| (it.name.as_str(), u8::from(it.problem.is_some())));
    let help = "1 if the last check or cleanup of a target has failed";
    text.by_label("blixard_backup_target_problem", help, "target", problems);
    let help = "1 if the cluster has a target for backups, and its recovery key was never fetched";
    text.single("blixard_backup_key_unfetched", help, u8::from(state.is_key_unfetched()));
}

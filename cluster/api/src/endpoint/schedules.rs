//! The endpoints for schedules of backups and snapshots.
//!
//! * To set or run a schedule, a caller also needs the rights to create and delete what the schedule does.

use super::prelude::*;
use crate::schedule;

const GROUP: Group =
    Group { name: "schedules", description: "Backups and snapshots at set times, and their retention." };

endpoints! {
    /// List the schedules of a project
    ListSchedules: GET "/v1/projects/{project}/schedules", ScheduleRead,
        NoBody => PageOf<schedule::ScheduleView>, [Paged, Consistent, Tagged];

    /// Create a schedule
    CreateSchedule: POST "/v1/projects/{project}/schedules", SchedulePut,
        Json<schedule::CreateSchedule> => Json<schedule::ScheduleView>, [
            Keyed, Conditional, Tagged, Created, Fails(&[404, 507]),
        ];

    /// Read a schedule
    GetSchedule: GET "/v1/projects/{project}/schedules/{name}", ScheduleRead,
        NoBody => Json<schedule::ScheduleView>, [Consistent, Tagged];

    /// Create a schedule, or change its settings
    PutSchedule: PUT "/v1/projects/{project}/schedules/{name}", SchedulePut,
        Json<schedule::ScheduleSpec> => Json<schedule::ScheduleView>, [
            Keyed, Conditional, Tagged, Fails(&[507]),
        ];

    /// Begin a run of a schedule now
    RunSchedule: POST "/v1/projects/{project}/schedules/{name}:run", SchedulePut,
        NoBody => Json<schedule::ScheduleView>, [Keyed, Conditional, Tagged];

    /// Pause the runs and the retention of a schedule
    PauseSchedule: POST "/v1/projects/{project}/schedules/{name}:pause", SchedulePut,
        NoBody => Json<schedule::ScheduleView>, [Keyed, Conditional, Tagged];

    /// Resume a schedule
    ResumeSchedule: POST "/v1/projects/{project}/schedules/{name}:resume", SchedulePut,
        NoBody => Json<schedule::ScheduleView>, [Keyed, Conditional, Tagged];

    /// Keep all snapshots of this one's run while a VM is restored from them
    HoldSnapshot: POST "/v1/projects/{project}/volumes/{name}:hold", VolumeRestore,
        Json<schedule::HoldSnapshot> => Empty, [
            Note("While the VM is stopped, schedules and backups do not copy its disks."),
            Keyed, Conditional,
        ];

    /// Remove a schedule, and keep its backups or snapshots
    DeleteSchedule: DELETE "/v1/projects/{project}/schedules/{name}", ScheduleDelete,
        NoBody => Empty, [Keyed, Conditional, Tagged];
}

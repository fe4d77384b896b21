//! The endpoints for VMs.
//!
//! * The `{name}` of a VM is its name, its id, or an unambiguous prefix of its id of at least 4 characters.
//! * `PATCH` takes a JSON merge patch (RFC 7396): what it does not name stays, and `null` removes a value.
//!   Some fields take effect at the next start; the view lists them in `next_start`. With `?restart=true` the
//!   VM is restarted if there are any, and has `&grace_ms=N` to shut down. `?dry_run=true` changes nothing
//!   and returns an [`crate::update::UpdatePlan`].
//! * `?wait=ready,stopped&timeout_ms=N` on the `GET` of a VM returns when the VM reaches one of these states,
//!   or 408 after the timeout. Possible are `ready`, `healthy`, `unhealthy`, `warm`, `asleep`, `active`,
//!   `gone` and each [`crate::vm::Phase`]. A VM is `ready` when it is `running` and its guest has its
//!   secrets.

use super::prelude::*;
use crate::{expiry, placement, removal, update, vm};

const GROUP: Group = Group {
    name: "vms",
    description: "Virtual machines. The `name` of a VM may also be its id, or a prefix of that.",
};

endpoints! {
    /// List the VMs of a project
    ListVms: GET "/v1/projects/{project}/vms", VmList,
        NoBody => PageOf<vm::VmView>, [Paged, Consistent, Labelled, Tagged];

    /// Create and start a VM
    CreateVm: POST "/v1/projects/{project}/vms", VmCreate,
        Json<vm::CreateVm> => OrDryRun<vm::VmView, placement::PlacementView>, [
            Slow,
            Query("dry_run", Flag, "Create nothing, and return where the VM would run."),
            Query("stopped", Flag, "Do not start the VM."),
            Keyed, Conditional, Tagged,
            Status(200, "The VM exists already, or this is a dry run."),
            Created, Fails(&[404, 507]),
        ];

    /// Check a sequence of changes without making them
    CheckVmSteps: POST "/v1/projects/{project}/vms:check", VmCreate,
        Json<removal::CheckSteps> => Empty, [
            Note("The error is that of the first step that the cluster would refuse. Hooks are not asked."),
            Repeatable, Fails(&[404, 409, 507]),
        ];

    /// Read a VM, or wait for a state
    GetVm: GET "/v1/projects/{project}/vms/{name}", VmRead,
        NoBody => Json<vm::VmView>, [
            Query("wait", Text, "Return when the VM is in one of these states, separated by commas: \
                `ready`, `healthy`, `unhealthy`, `warm` (not `warming` in any service), `asleep`, `active` \
                (without `inactive`), `gone`, or a phase. The response is 404 once the VM is gone, and \
                408 after `timeout_ms`."),
            Query("hold", Flag, "While this request waits, `spec.auto_remove` does not remove the VM. Needs \
                the right `vm:delete`."),
            Consistent, Tagged,
        ];

    /// Start a VM
    StartVm: POST "/v1/projects/{project}/vms/{name}:start", VmStart,
        OptionalJson<vm::StartVm> => Json<vm::VmView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Stop a VM
    StopVm: POST "/v1/projects/{project}/vms/{name}:stop", VmStop,
        OptionalJson<vm::StopVm> => Json<vm::VmView>, [Keyed, Conditional, Tagged];

    /// Restart a VM
    RestartVm: POST "/v1/projects/{project}/vms/{name}:restart", VmRestart,
        OptionalJson<vm::StopVm> => Json<vm::VmView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Stop the vCPUs of a VM, and keep its memory
    PauseVm: POST "/v1/projects/{project}/vms/{name}:pause", VmStop,
        NoBody => Json<vm::VmView>, [Keyed, Conditional, Tagged];

    /// Let a paused or suspended VM continue
    UnpauseVm: POST "/v1/projects/{project}/vms/{name}:unpause", VmStart,
        NoBody => Json<vm::VmView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Save the memory of a VM on its host, and free it
    SuspendVm: POST "/v1/projects/{project}/vms/{name}:suspend", VmStop,
        NoBody => Json<vm::VmView>, [
            Note("If the host fails to do that, the VM keeps running. It then loses `inactive`, and gets the \
                `reason_code` `suspension_failed`. `wait=suspended,active` waits for either result."),
            Keyed, Conditional, Tagged,
        ];

    /// Let a suspended or paused VM continue
    ResumeVm: POST "/v1/projects/{project}/vms/{name}:resume", VmStart,
        NoBody => Json<vm::VmView>, [
            Note("If its node has no room, the cluster moves it to another one. Meanwhile it has the \
                `reason_code` `resumes_elsewhere`, and `not_resumed` if that fails. The response is 507 if no \
                node can take it. `:start`, `:fork` and `:restore` do the same."),
            Keyed, Conditional, Tagged, Fails(&[507]),
        ];

    /// Begin the time to live of a VM again
    RenewVm: POST "/v1/projects/{project}/vms/{name}:renew", VmUpdate,
        OptionalJson<expiry::RenewVm> => Json<vm::VmView>, [
            Note("After a successful response, the earlier expiry has no effect. A VM that it has suspended \
                before stays so, and gets the new time when it is resumed. A first expiry, a shorter time and \
                another action also need `vm:delete` or `vm:stop`."),
            Keyed, Conditional, Tagged,
        ];

    /// Create a VM that continues from the state of this one
    ForkVm: POST "/v1/projects/{project}/vms/{name}:fork", VmFork,
        Json<vm::ForkVm> => Json<vm::VmView>, [
            Keyed, Conditional, Tagged,
            Status(200, "The fork exists already."),
            Created, Fails(&[507]),
        ];

    /// Take a VM back to a snapshot with memory
    RestoreVm: POST "/v1/projects/{project}/vms/{name}:restore", VmRestore,
        Json<vm::RestoreVm> => Json<vm::VmView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Change a VM
    UpdateVm: PATCH "/v1/projects/{project}/vms/{name}", VmUpdate,
        VmPatch => OrDryRun<vm::VmView, update::UpdatePlan>, [
            Note("Some fields take effect at the next start. The response lists them in `next_start`."),
            Slow,
            Query("dry_run", Flag, "Change nothing, and return what would change."),
            Query("restart", Flag, "Restart the VM if a change needs that."),
            Query("grace_ms", Range(0, 86_400_000), "Time for the shutdown. Absent: that of the VM."),
            Keyed, Conditional, Tagged,
            Status(200, "The VM, or the plan of a dry run."),
            Fails(&[507]),
        ];

    /// Remove a VM
    DeleteVm: DELETE "/v1/projects/{project}/vms/{name}", VmDelete,
        NoBody => Json<vm::VmView>, [
            Query("force", Flag, "Also remove a VM that runs."),
            Query("keep_disk", Word(&["stays", "expires"]), "Leave a kept disk, which stays until it is \
                removed."),
            Query("volumes", Flag, "Also delete its anonymous volumes. Otherwise a disk with one is kept, \
                unless the VM has `spec.auto_remove`."),
            Keyed, Conditional, Tagged,
            Status(202, "The VM is being removed. `wait=gone` waits for the end."),
        ];
}

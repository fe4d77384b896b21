//! The endpoints for moves between nodes.
//!
//! * A move continues without the client. It reads the move to follow it.
//! * `{id}` may also be an end of a move's id with at least 4 characters.

use super::prelude::*;
use crate::moves;

const GROUP: Group = Group { name: "moves", description: "Moves of VMs and volumes to other nodes." };

endpoints! {
    /// Begin to move a VM to another node
    MigrateVm: POST "/v1/projects/{project}/vms/{name}:migrate", VmMigrate,
        Json<moves::Migrate> => OrDryRun<moves::MoveView, moves::MoveOutline>, [
            Note("Its local volumes, their snapshots and the VMs that mount them move too. The caller needs \
                `node:read`, unless the VM is suspended and the request names no node."),
            Query("dry_run", Flag, "Move nothing, and return what would move, where and how."),
            Keyed, Conditional,
            Status(200, "The move has begun earlier, or this is a dry run."),
            Created, Fails(&[507]),
        ];

    /// Begin to move a local volume to another node
    MigrateVolume: POST "/v1/projects/{project}/volumes/{name}:migrate", VolumeMove,
        Json<moves::Migrate> => OrDryRun<moves::MoveView, moves::MoveOutline>, [
            Note("Its snapshots and the VMs that mount it move too. The caller also needs `node:read`."),
            Query("dry_run", Flag, "Move nothing, and return what would move, where and how."),
            Keyed, Conditional,
            Status(200, "The move has begun earlier, or this is a dry run."),
            Created, Fails(&[507]),
        ];

    /// List the unfinished and the newest ended moves of a project, in the order of their ids
    ListMoves: GET "/v1/projects/{project}/moves", MoveRead,
        NoBody => PageOf<moves::MoveView>, [Paged, Consistent];

    /// Read a move
    GetMove: GET "/v1/projects/{project}/moves/{id}", MoveRead,
        NoBody => Json<moves::MoveView>, [Consistent, Tagged, Fails(&[409])];

    /// Cancel a move, and leave everything on its source
    CancelMove: POST "/v1/projects/{project}/moves/{id}:cancel", MoveCancel,
        NoBody => Json<moves::MoveView>, [
            Note("A move that no user has requested also needs `node:drain`."),
            Keyed, Conditional, Tagged,
        ];
}

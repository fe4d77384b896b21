//! The endpoints for named volumes.
//!
//! * The `{name}` of a volume is its name or its id. That of a snapshot is `SOURCE@NAME`.
//! * A raw disk contains an ext4 file system without a partition table. `:import` is for volumes that were
//!   created with `import`.

use super::prelude::*;
use crate::{standby, volume};

const GROUP: Group = Group {
    name: "volumes",
    description: "Named volumes and snapshots. The `name` of a snapshot is `SOURCE@NAME`.",
};

const FORMAT: Property = Query(
    "format",
    Word(&["raw", "sparse", "digest"]),
    "`sparse` leaves out zeros and ends with a digest, and `digest` also leaves out the data. Absent: `raw`.",
);

endpoints! {
    /// List the volumes of a project
    ListVolumes: GET "/v1/projects/{project}/volumes", VolumeList,
        NoBody => PageOf<volume::NamedVolume>, [Paged, Consistent, Labelled, Tagged];

    /// Create a volume, a clone or a snapshot
    CreateVolume: POST "/v1/projects/{project}/volumes", VolumeCreate,
        Json<volume::CreateVolume> => Json<volume::NamedVolume>, [
            Keyed, Conditional, Tagged, Created, Fails(&[404, 507]),
        ];

    /// Read a volume
    GetVolume: GET "/v1/projects/{project}/volumes/{name}", VolumeRead,
        NoBody => Json<volume::NamedVolume>, [
            Query("wait", Word(&["exists"]), "Return when its node has created it, or has a problem."),
            Consistent, Tagged,
        ];

    /// Enlarge a volume
    GrowVolume: POST "/v1/projects/{project}/volumes/{name}:grow", VolumeGrow,
        Json<volume::GrowVolume> => Json<volume::NamedVolume>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Give a volume a standby copy, or remove that
    SetVolumeStandby: POST "/v1/projects/{project}/volumes/{name}:standby", VolumeUpdate,
        Json<standby::SetStandby> => Json<volume::NamedVolume>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Download a volume
    ExportVolume: POST "/v1/projects/{project}/volumes/{name}:export", VolumeExport,
        NoBody => Disk,
        [Slow, Repeatable, FORMAT, Status(200, "A disk with an ext4 file system."), Fails(&[409])];

    /// Download the disk of a stopped VM
    ExportVmDisk: POST "/v1/projects/{project}/vms/{name}:export", VmExport,
        NoBody => Disk, [
            Note("The disk holds the changes to the VM's image. The caller also needs `volume:export`."),
            Slow, Repeatable, FORMAT,
            Status(200, "A disk with an ext4 file system. If the VM has none, a sparse disk has the size 0."),
            Fails(&[409]),
        ];

    /// Upload the content of a volume
    ImportVolume: POST "/v1/projects/{project}/volumes/{name}:import", VolumeImport,
        Upload => Json<volume::NamedVolume>, [
            Note("The volume must have been created with `import`. The body is a raw or sparse disk \
                with ext4."),
            Keyed, Conditional, Tagged, Fails(&[507]),
        ];

    /// Replace the disk of a VM with a snapshot
    RestoreSnapshot: POST "/v1/projects/{project}/volumes/{name}:restore", VolumeRestore,
        Json<volume::RestoreSnapshot> => Empty,
        [Keyed, NotRepeated, Conditional, Slow, Tagged, Fails(&[507])];

    /// Remove a volume
    DeleteVolume: DELETE "/v1/projects/{project}/volumes/{name}", VolumeDelete,
        NoBody => Json<volume::NamedVolume>, [
            Query("snapshots", Flag, "Also remove its snapshots."),
            Keyed, Conditional, Tagged,
        ];
}

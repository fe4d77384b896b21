//! The endpoints for kept disks.

use super::prelude::*;
use crate::volume;

const GROUP: Group =
    Group { name: "kept-volumes", description: "Disks that are kept after their VM has left a node." };

endpoints! {
    /// List the kept volumes
    ListKeptVolumes: GET "/v1/volumes", KeptVolumeList,
        NoBody => Json<volume::VolumeList>, [
            Query("node", Text, "Only those of this node."),
            Query("after", Text, "The `ETag` of an earlier list. The response waits for another list, or \
                for `timeout_ms`."),
            Waits, Tagged, Fails(&[404]),
        ];

    /// Remove a kept volume
    DeleteKeptVolume: DELETE "/v1/volumes/{id}", KeptVolumeDelete,
        NoBody => Empty, [Keyed, Conditional];

    /// Make a kept volume the disk of a VM
    AttachKeptVolume: POST "/v1/volumes/{id}:attach", KeptVolumeAttach,
        Json<volume::AttachVolume> => Empty, [Keyed, Conditional, Fails(&[507])];

    /// Turn a kept volume into a named one
    AdoptKeptVolume: POST "/v1/volumes/{id}:adopt", KeptVolumeAdopt,
        Json<volume::AdoptVolume> => Json<volume::NamedVolume>, [
            Keyed, Conditional, Tagged, Created, Fails(&[507]),
        ];

    /// List the kept disks of a project
    ListKeptDisks: GET "/v1/projects/{project}/kept-disks", KeptDiskList,
        NoBody => Json<volume::VolumeList>, [
            Query("node", Text, "Only those of this node."),
            Query("after", Text, "As for the kept volumes of the cluster."),
            Waits, Tagged, Fails(&[404]),
        ];

    /// Remove a kept disk of a project
    DeleteKeptDisk: DELETE "/v1/projects/{project}/kept-disks/{id}", KeptDiskDelete,
        NoBody => Empty, [Keyed, Conditional];

    /// Give a kept disk to a VM of its project
    AttachKeptDisk: POST "/v1/projects/{project}/kept-disks/{id}:attach", KeptDiskAttach,
        Json<volume::AttachDisk> => Empty, [
            Note("The caller also needs `vm:restore` for the VM."),
            Keyed, Conditional, Fails(&[507]),
        ];

    /// Turn a kept disk into a named volume of its project
    AdoptKeptDisk: POST "/v1/projects/{project}/kept-disks/{id}:adopt", KeptDiskAdopt,
        Json<volume::AdoptDisk> => Json<volume::NamedVolume>, [
            Keyed, Conditional, Tagged, Created, Fails(&[507]),
        ];
}

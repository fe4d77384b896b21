//! The endpoints for storages, default storages, and moves between storages.
//!
//! A move continues without the client. It reads `moving` of the volume or the VM to follow it.

use super::prelude::*;
use crate::{storage, vm, volume};

const GROUP: Group =
    Group { name: "storages", description: "Ceph pools for volumes and for the disks of VMs." };

endpoints! {
    /// List the storages
    ListStorages: GET "/v1/storages", StorageList,
        NoBody => PageOf<storage::StorageView>, [Paged, Consistent];

    /// Read a storage
    GetStorage: GET "/v1/storages/{name}", StorageList,
        NoBody => Json<storage::StorageView>, [Consistent, Tagged];

    /// Add a storage, and wait until the nodes have checked it
    PutStorage: PUT "/v1/storages/{name}", StoragePut,
        Json<storage::PutStorage> => Json<storage::StorageView>, [
            Note("If no node can use a new storage, it is removed again, and the error has their reasons."),
            Keyed, Conditional, Tagged, Fails(&[507]),
        ];

    /// Forget a storage that has no volumes
    DeleteStorage: DELETE "/v1/storages/{name}", StorageDelete,
        NoBody => Empty, [
            Query("force", Flag, "Leave the images of removed volumes in the pool if no node can delete them."),
            Keyed, Conditional,
        ];

    /// Read the default storage of a project
    GetDefaultStorage: GET "/v1/projects/{project}/defaults/storage", QuotaRead,
        NoBody => Json<storage::StorageDefaults>, [Consistent, Tagged];

    /// Set the default storage of a project
    PutDefaultStorage: PUT "/v1/projects/{project}/defaults/storage", QuotaSet,
        Json<storage::DefaultStorage> => Json<storage::StorageDefaults>, [
            Keyed, Conditional, Tagged, Fails(&[507]),
        ];

    /// Read the default storage of the cluster
    GetClusterDefaultStorage: GET "/v1/cluster/defaults/storage", ClusterRead,
        NoBody => Json<storage::StorageDefaults>, [Consistent, Tagged];

    /// Set the default storage of the cluster
    PutClusterDefaultStorage: PUT "/v1/cluster/defaults/storage", ClusterSetDefaults,
        Json<storage::DefaultStorage> => Json<storage::StorageDefaults>, [Keyed, Conditional, Tagged];

    /// Begin to move a volume to another storage
    MoveVolume: POST "/v1/projects/{project}/volumes/{name}:move", VolumeMove,
        Json<storage::MoveVolume> => Json<volume::NamedVolume>, [
            Note("The volume has another id when the move has ended."),
            Keyed, Conditional, Tagged, Fails(&[507]),
        ];

    /// End the move of a volume, and leave it where it was
    CancelVolumeMove: POST "/v1/projects/{project}/volumes/{name}:cancel-move", VolumeMove,
        NoBody => Json<volume::NamedVolume>, [Keyed, Conditional, Tagged];

    /// Begin to move the disk of a stopped VM to another storage
    MoveVmDisk: POST "/v1/projects/{project}/vms/{name}:move-disk", VmMoveDisk,
        Json<storage::MoveVolume> => Json<vm::VmView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// End the move of a VM's disk, and leave it where it was
    CancelVmDiskMove: POST "/v1/projects/{project}/vms/{name}:cancel-move", VmMoveDisk,
        NoBody => Json<vm::VmView>, [Keyed, Conditional, Tagged];
}

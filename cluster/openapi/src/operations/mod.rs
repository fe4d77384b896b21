//! All operations. Generators make a module or a class of each tag.

mod access;
mod cluster;
mod history;
mod images;
mod jobs;
mod networks;
mod nodes;
mod projects;
mod server;
mod streams;
mod vms;
mod volumes;

use crate::operation::Operation;

/// Tag, description and operations of each group.
pub fn groups() -> Vec<(&'static str, &'static str, Vec<Operation>)> {
    vec![
        ("vms", "Virtual machines. The `name` of a VM may also be its id, or a prefix of that.", vms::all()),
        ("streams", "Exec, console and logs of VMs.", streams::all()),
        ("networks", "Networks of a project.", networks::all()),
        ("jobs", "Work that ends, once or on a schedule.", jobs::all()),
        (
            "volumes",
            "Named volumes and snapshots. The `name` of a snapshot is `SOURCE@NAME`.",
            volumes::named(),
        ),
        ("kept-volumes", "Disks that are kept after their VM has left a node.", volumes::kept()),
        ("images", "Root file systems. In a path, write the `/` of a name as `%2F`.", images::images()),
        ("kernels", "Kernels of guests.", images::kernels()),
        ("secrets", "Values for workloads. No response contains a value.", projects::secrets()),
        ("projects", "Quotas, and what was applied to a project.", projects::all()),
        ("nodes", "The members of the cluster.", nodes::all()),
        ("cluster", "The cluster as a whole.", cluster::all()),
        ("tokens", "Tokens for the API and for new nodes.", access::tokens()),
        ("policies", "Cedar policies of the cluster and of projects.", access::policies()),
        ("history", "Changes, events, use, and the audit log.", history::all()),
        ("server", "The node that responds.", server::all()),
    ]
}

//! Cgroups for the VMs of host 1.

use std::fs;
use std::path::PathBuf;

use super::Cluster;

/// The cgroups of host 1. They would outlive the namespaces of the test.
pub struct Cgroups<'a>(&'a Cluster, PathBuf);

impl<'a> Cgroups<'a> {
    /// Call this before the cluster is formed.
    pub fn new(c: &'a Cluster) -> Self {
        let root =
            c.good("mkdir 1 cgroups; mount -t cgroup2 none cgroups; mktemp -d $PWD/cgroups/test-XXXXXX");
        c.good(format!("ln -s {root} 1/cgroup"));
        Self(c, root.into())
    }

    pub fn of_vms(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.1).unwrap().map(Result::unwrap);
        entries.filter(|it| it.file_name().to_string_lossy().starts_with("vm-")).map(|it| it.path()).collect()
    }
}

impl Drop for Cgroups<'_> {
    fn drop(&mut self) {
        if self.0.pid("agent", 1).is_some() {
            self.0.kill("agent", 1);
        }
        self.0.quietly(
            "echo 1 >1/cgroup/cgroup.kill; while grep -q 'populated 1' 1/cgroup/cgroup.events; do sleep 0.1; done
            find $(readlink 1/cgroup) -depth -type d -delete",
        );
    }
}

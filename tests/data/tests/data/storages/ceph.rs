//! The Ceph cluster of a test, as its administrator sees it.

use std::fs;

use serde_json::Value;

use crate::harness::{CEPH_SCRIPTS, Cluster, until};

/// The pools of the storages `fast` and `slow`.
pub const POOLS: [&str; 2] = ["ssd", "hdd"];

pub struct Ceph<'a> {
    cluster: &'a Cluster,
    hosts: u32,
}

impl<'a> Ceph<'a> {
    /// Starts Ceph, and forms a cluster whose hosts can use it. Returns nothing if the machine lacks Ceph.
    pub fn start(cluster: &'a Cluster, hosts: u32) -> Option<Self> {
        let has_all = ["ceph-mon", "ceph-mgr", "ceph-osd", "rbd"].into_iter().all(blixard_needs::program)
            && blixard_needs::check(
                cluster.quietly("/usr/bin/python3 -c 'import rbd'").is_good,
                "python3-rbd",
            )
            && blixard_needs::check(fs::metadata("/dev/fuse").is_ok(), "/dev/fuse");
        if !has_all {
            return None;
        }
        Cluster::share_reserve(hosts);
        cluster.good(format!(
            "ip address add 192.0.2.1/32 dev lo; sh {CEPH_SCRIPTS}/cluster.sh start ceph 192.0.2.1 {}
            mount --bind ceph /etc/ceph",
            POOLS.join(" ")
        ));
        cluster.form(hosts);
        Some(Self { cluster, hosts })
    }

    /// The same with the storages `fast` and `slow`.
    pub fn with_storages(cluster: &'a Cluster, hosts: u32) -> Option<Self> {
        let ceph = Self::start(cluster, hosts)?;
        for (name, pool) in ["fast", "slow"].into_iter().zip(POOLS) {
            cluster.good(format!("blixard storage add {name} --pool {pool}"));
        }
        Some(ceph)
    }

    /// Ceph has no quorum until [`Self::start_monitor`].
    pub fn stop_monitor(&self) {
        self.cluster.good(format!("sh {CEPH_SCRIPTS}/cluster.sh pause ceph mon"));
    }

    pub fn start_monitor(&self) {
        self.cluster.good(format!("sh {CEPH_SCRIPTS}/cluster.sh resume ceph mon"));
    }

    #[track_caller]
    fn output(&self, command: String) -> String {
        let answer = self.cluster.quietly(&command);
        assert!(answer.is_good, "{command}: {}", answer.all);
        answer.out
    }

    #[track_caller]
    fn lines(&self, command: String) -> Vec<String> {
        self.output(command).lines().map(String::from).collect()
    }

    pub fn images(&self, pool: &str) -> Vec<String> {
        self.lines(format!("rbd ls {pool}"))
    }

    pub fn count_images(&self) -> usize {
        POOLS.iter().map(|pool| self.images(pool).len()).sum()
    }

    /// The length of the chain of clones below a volume of the project `default`.
    pub fn ancestors(&self, pool: &str, id: &str) -> usize {
        let (mut image, mut count) = (format!("--image blixard.default.{id}"), 0);
        loop {
            let info = self.output(format!("rbd info --format json -p {pool} {image}"));
            let info: Value = serde_json::from_str(&info).unwrap();
            let Some(parent) = info["parent"]["id"].as_str() else { return count };
            (image, count) = (format!("--image-id {parent}"), count + 1);
        }
    }

    pub fn blocklist(&self) -> Vec<String> {
        self.lines("ceph osd blocklist ls".into())
    }

    /// The paths of the images that a host has mapped.
    pub fn devices(&self, host: u32) -> Vec<String> {
        let Some(pid) = self.cluster.pid("krbd", host) else { return vec![] };
        let bus = format!("/proc/{pid}/root/sys/bus/rbd");
        let numbers = fs::read_dir(format!("{bus}/devices")).unwrap();
        numbers.map(|number| format!("{bus}/rbd{}", number.unwrap().file_name().display())).collect()
    }

    /// Waits until no host has a device, and the pools have no image, also in their trash.
    #[track_caller]
    pub fn until_unused(&self) {
        let mut last = vec![];
        until("nothing is left in Ceph", || {
            let images =
                POOLS.iter().flat_map(|pool| self.lines(format!("rbd ls {pool}; rbd trash ls --all {pool}")));
            let left = Vec::from_iter(images.chain((1..=self.hosts).flat_map(|host| self.devices(host))));
            if left != last {
                println!("[left: {left:?}]");
                last = left;
            }
            last.is_empty()
        });
    }
}

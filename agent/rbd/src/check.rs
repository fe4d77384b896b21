//! Checks that this host can use a pool.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use blixard_rbd_api::{Pool, Problem, ProblemKind, Space};
use blixard_util::locks::ignore_poison;
use serde::Deserialize;

use crate::ceph::Ceph;
use crate::devices::Devices;
use crate::mapping::BUS;
use crate::{fence, trial};

/// How long the space of a pool is remembered. The program `ceph` takes a third of a second to start.
const SPACE_TIME: Duration = Duration::from_secs(120);
/// An address that no client has, from the range for documentation (RFC 5737).
const NO_CLIENT: &str = "192.0.2.0:0/1";

/// What earlier checks have found.
#[derive(Debug, Default)]
pub struct Checks {
    /// The space of each pool, and when it was read.
    spaces: Mutex<BTreeMap<Pool, (Instant, Space)>>,
    /// The pools that have passed the trial.
    tried: Mutex<BTreeSet<Pool>>,
}

#[derive(Debug, Deserialize)]
struct Usage {
    pools: Vec<PoolUsage>,
}

#[derive(Debug, Deserialize)]
struct PoolUsage {
    name: String,
    stats: Stats,
}

#[derive(Debug, Deserialize)]
struct Stats {
    stored: u64,
    max_avail: u64,
}

impl Checks {
    /// Checks a pool. Its space is zero while Ceph does not know it.
    pub fn check(&self, devices: &Devices, ceph: Ceph<'_>) -> Result<Space, Problem> {
        // Looking for an image needs a monitor, the key, the pool and an OSD.
        match ceph.rbd("use the pool", &["info", &ceph.spec("blixard.check")]) {
            Err(problem) if problem.kind != ProblemKind::Missing => return Err(problem),
            _ => {}
        }
        if !Path::new(BUS).exists() {
            let text = "the kernel has not loaded the module rbd; run `modprobe rbd`";
            return Err(Problem::new(ProblemKind::Unusable, text));
        }
        if !ignore_poison(self.tried.lock()).contains(ceph.pool) {
            let has_passed = trial::run(devices, ceph.pool)?;
            // Otherwise the lack of this right would show only when a host is lost. It comes last, because
            // a check that fails is repeated often, and each entry makes Ceph publish a new map.
            fence::blocklist(ceph, NO_CLIENT, "1")?;
            if has_passed {
                ignore_poison(self.tried.lock()).insert(ceph.pool.clone());
            }
        }
        let known = ignore_poison(self.spaces.lock()).get(ceph.pool).copied();
        if let Some((_, space)) = known.filter(|(at, _)| at.elapsed() < SPACE_TIME) {
            return Ok(space);
        }
        let space = space(ceph)?;
        ignore_poison(self.spaces.lock()).insert(ceph.pool.clone(), (Instant::now(), space));
        Ok(space)
    }

    /// Has the next check of a pool repeat the trial, because its key or its rights may have changed.
    pub fn doubt(&self, pool: &Pool) {
        ignore_poison(self.tried.lock()).remove(pool);
    }
}

fn space(ceph: Ceph<'_>) -> Result<Space, Problem> {
    let text = ceph.ceph("read the space of the pool", &["df", "--format", "json"])?;
    let pools = serde_json::from_str::<Usage>(&text).map(|usage| usage.pools).unwrap_or_default();
    let stats = pools.into_iter().find(|pool| pool.name == ceph.pool.name).map(|pool| pool.stats);
    Ok(stats.map(|it| Space { used_bytes: it.stored, free_bytes: it.max_avail }).unwrap_or_default())
}

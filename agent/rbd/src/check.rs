//! Checks that this host can use a pool.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs};

use blixard_rbd_api::{Pool, Problem, ProblemKind, Space};
use blixard_util::locks::ignore_poison;
use serde::Deserialize;

use crate::ceph::Ceph;
use crate::devices::Devices;
use crate::mapping::BUS;
use crate::trial::Verdict;
use crate::{fence, trial};

/// How long the space of a pool is remembered. The program `ceph` takes a third of a second to start.
const SPACE_TIME: Duration = Duration::from_secs(120);
/// How long a trial that has not passed is remembered. The agent repeats a check that fails within seconds.
const VERDICT_TIME: Duration = Duration::from_secs(60);
/// An address that no client has, from the range for documentation (RFC 5737).
const NO_CLIENT: &str = "192.0.2.0:0/1";

/// What earlier checks have found.
#[derive(Debug, Default)]
pub struct Checks {
    /// The space of each pool, and when it was read.
    spaces: Mutex<BTreeMap<Pool, (Instant, Space)>>,
    /// The last trial of each pool.
    trials: Mutex<BTreeMap<Pool, Trial>>,
    /// The pools whose user has added to the blocklist. Each entry makes Ceph publish a new map.
    can_fence: Mutex<BTreeSet<Pool>>,
}

#[derive(Debug, Clone)]
struct Trial {
    verdict: Verdict,
    ended: Instant,
    /// When the settings and the key that it has used were written.
    files: [Option<SystemTime>; 2],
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
            Err(problem) if problem.kind != ProblemKind::Missing => {
                if problem.kind == ProblemKind::Unusable {
                    self.doubt(ceph.pool);
                }
                return Err(problem);
            }
            _ => {}
        }
        if !Path::new(BUS).exists() {
            let text = "the kernel has not loaded the module rbd; run `modprobe rbd`";
            return Err(Problem::new(ProblemKind::Unusable, text));
        }
        if let Verdict::Failed(problem) = self.verdict(devices, ceph.pool)? {
            return Err(problem);
        }
        if !ignore_poison(self.can_fence.lock()).contains(ceph.pool) {
            // Otherwise the lack of this right would show only when a host is lost.
            fence::blocklist(ceph, NO_CLIENT, "1")?;
            ignore_poison(self.can_fence.lock()).insert(ceph.pool.clone());
        }
        let known = ignore_poison(self.spaces.lock()).get(ceph.pool).copied();
        if let Some((_, space)) = known.filter(|(at, _)| at.elapsed() < SPACE_TIME) {
            return Ok(space);
        }
        let space = space(ceph)?;
        ignore_poison(self.spaces.lock()).insert(ceph.pool.clone(), (Instant::now(), space));
        Ok(space)
    }

    /// The verdict of the last trial if it still holds, or that of a new one.
    fn verdict(&self, devices: &Devices, pool: &Pool) -> Result<Verdict, Problem> {
        let files = files_written(pool);
        let last = ignore_poison(self.trials.lock()).get(pool).cloned();
        if let Some(last) = last.filter(|last| last.files == files)
            && (last.verdict == Verdict::Passed || last.ended.elapsed() < VERDICT_TIME)
        {
            return Ok(last.verdict);
        }
        let verdict = trial::run(devices, pool)?;
        let trial = Trial { verdict: verdict.clone(), ended: Instant::now(), files };
        ignore_poison(self.trials.lock()).insert(pool.clone(), trial);
        Ok(verdict)
    }

    /// Forgets what a pool has passed, because its key or its rights may have changed.
    pub fn doubt(&self, pool: &Pool) {
        ignore_poison(self.trials.lock()).retain(|of, last| of != pool || last.verdict != Verdict::Passed);
        ignore_poison(self.can_fence.lock()).remove(pool);
    }
}

/// When the settings of a pool were written, and the key beside them. Ceph's programs obey `CEPH_CONF`.
fn files_written(Pool { cluster, user, .. }: &Pool) -> [Option<SystemTime>; 2] {
    let usual = || format!("/etc/ceph/{cluster}.conf").into();
    let settings = PathBuf::from(env::var_os("CEPH_CONF").unwrap_or_else(usual));
    let key = settings.with_file_name(format!("{cluster}.client.{user}.keyring"));
    [settings, key].map(|file| fs::metadata(file).and_then(|it| it.modified()).ok())
}

fn space(ceph: Ceph<'_>) -> Result<Space, Problem> {
    let text = ceph.ceph("read the space of the pool", &["df", "--format", "json"])?;
    let pools = serde_json::from_str::<Usage>(&text).map(|usage| usage.pools).unwrap_or_default();
    let stats = pools.into_iter().find(|pool| pool.name == ceph.pool.name).map(|pool| pool.stats);
    Ok(stats.map(|it| Space { used_bytes: it.stored, free_bytes: it.max_avail }).unwrap_or_default())
}

//! The backups of the state in a target. A snapshot has one series of `raft/archive/`, and all keys.
//!
//! A later snapshot of the same series has the same base and a longer log, so it adds little data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, bail, ensure};
use blixard_api::state_backup::Period;
use blixard_backup_api::{NewDisk, NewSnapshot, Progress, Snapshot, Target};
use serde::{Deserialize, Serialize};

use crate::auth::secret_keys::SecretKey;
use crate::operations::backups::worker;
use crate::raft::archive::{self, Head, Source, moment};

/// Name of the repository in a target.
pub(super) const REPOSITORY: &str = "cluster";
const BASE: &str = "base";
const LOG: &str = "log";
/// For how long a series is kept after its end, in milliseconds.
const KEPT_MS: u64 = 30 * 86_400_000;
/// How many of the newest snapshots are kept in any case, so that one damaged file does not lose all.
const NEWEST_KEPT: usize = 3;

/// A snapshot of the state, as the list of a repository shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Listed {
    pub id: String,
    pub cluster: String,
    pub series: String,
    /// Name of the node that has stored it.
    pub node: String,
    pub period: Period,
    pub incarnation: u64,
    pub revision: u64,
}

impl Listed {
    fn of(snapshot: &Snapshot) -> Option<Self> {
        let tag = |prefix: &str| snapshot.tags.iter().find_map(|tag| tag.strip_prefix(prefix));
        Some(Self {
            id: snapshot.id.clone(),
            cluster: snapshot.subject.clone(),
            series: tag("series-")?.to_owned(),
            node: tag("node-")?.to_owned(),
            period: Period { from_ms: tag("from-")?.parse().ok()?, until_ms: snapshot.time_ms? },
            incarnation: tag("incarnation-")?.parse().ok()?,
            revision: tag("revision-")?.parse().ok()?,
        })
    }
}

/// The snapshots of the state in a target.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// The newest is last.
    pub snapshots: Vec<Listed>,
    /// How many cannot be read. They may belong to any cluster.
    pub unreadable: usize,
}

impl Listing {
    pub async fn read(target: &Target) -> Result<Self, blixard_backup_api::Error> {
        Ok(Self::of(&worker().list(target, REPOSITORY).await?))
    }

    fn of(all: &[Snapshot]) -> Self {
        let mut snapshots: Vec<Listed> = all.iter().filter_map(Listed::of).collect();
        // A clock may have been wrong, so times do not decide.
        snapshots.sort_by_key(|it| (it.incarnation, it.revision, it.period.until_ms));
        Self { snapshots, unreadable: all.iter().filter(|it| it.time_ms.is_none()).count() }
    }

    /// Keeps the snapshots of the cluster with this id. Without one, the target must have only one cluster.
    pub fn of_cluster(mut self, wanted: Option<&str>) -> anyhow::Result<Self> {
        let newest: BTreeMap<&str, &Listed> =
            self.snapshots.iter().map(|it| (it.cluster.as_str(), it)).collect();
        let describe =
            |it: &&Listed| format!("{} (node {}, until {})", it.cluster, it.node, moment(it.period.until_ms));
        let known = newest.values().map(describe).collect::<Vec<_>>().join(", ");
        match wanted {
            _ if newest.is_empty() && self.unreadable > 0 => {
                bail!("all backups of the state in this place are damaged")
            }
            _ if newest.is_empty() => bail!("this place has no backup of a cluster's state"),
            Some(id) if !newest.contains_key(id) => bail!("this place has no cluster {id:?}, but {known}"),
            None if newest.len() > 1 => {
                bail!("this place has several clusters; choose one with --cluster: {known}")
            }
            Some(id) => self.snapshots.retain(|it| it.cluster == id),
            None => {}
        }
        Ok(self)
    }

    /// The snapshot for a time.
    pub fn choose(&self, at_ms: Option<u64>) -> anyhow::Result<&Listed> {
        let chosen = archive::choose(&self.snapshots, |it| it.period, at_ms)?;
        ensure!(
            self.unreadable == 0 || at_ms.is_some_and(|at_ms| at_ms <= chosen.period.until_ms),
            "{} of the snapshots in this place are damaged, and may be the newest; to restore the newest intact one, \
             add --at {}",
            self.unreadable,
            moment(chosen.period.until_ms)
        );
        Ok(chosen)
    }
}

/// The ids of the snapshots of one cluster that are no longer needed. The newest is last in `own`.
pub(super) fn expired(own: &[Listed], now_ms: u64) -> Vec<String> {
    let mut series = BTreeSet::new();
    let expired = own.iter().rev().enumerate().filter(|(position, it)| {
        let is_longest = series.insert(&it.series);
        *position >= NEWEST_KEPT && (!is_longest || now_ms.saturating_sub(it.period.until_ms) > KEPT_MS)
    });
    expired.map(|(_, it)| it.id.clone()).collect()
}

/// What a snapshot has beside base and log. Keys are texts by name.
#[derive(Serialize, Deserialize)]
struct Description {
    head: Head,
    origin: Origin,
    secret_keys: BTreeMap<String, String>,
    data_keys: BTreeMap<String, String>,
}

/// What the cluster was like when it stored a snapshot. The state of an earlier time may lack this.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// Its name for the target.
    pub target: String,
    /// Name of its recovery key.
    pub recovery_key: String,
}

/// The content of a snapshot.
pub(crate) struct Content {
    pub source: Source,
    pub origin: Origin,
    /// The files of the folder `secret-keys`.
    pub keys: Vec<SecretKey>,
}

fn texts(keys: &[SecretKey]) -> BTreeMap<String, String> {
    keys.iter().map(|key| (key.name().to_owned(), key.reveal())).collect()
}

fn keys(texts: &BTreeMap<String, String>) -> Vec<SecretKey> {
    texts.iter().filter_map(|(name, text)| SecretKey::from_text(name, text)).collect()
}

impl Content {
    /// Saves it as a snapshot of a cluster.
    pub(super) async fn save(self, target: &Target, cluster: &str, node: &str) -> anyhow::Result<Listed> {
        let Source { head, base, log, data_keys, .. } = self.source;
        let (series, period, revision) = (head.id.clone(), head.period, head.revision());
        let incarnation = head.incarnation;
        let tags = [
            format!("series-{series}"),
            format!("node-{node}"),
            format!("from-{}", period.from_ms),
            format!("incarnation-{incarnation}"),
            format!("revision-{revision}"),
        ];
        let (secret_keys, data_keys) = (texts(&self.keys), texts(&data_keys));
        let disk = |name: &str, file: std::fs::File| NewDisk {
            name: name.into(),
            file: file.into(),
            changed: None,
            modified: None,
        };
        let new = NewSnapshot {
            time_ms: period.until_ms,
            subject: cluster.to_owned(),
            tags: tags.into(),
            description: serde_json::to_vec(&Description {
                head,
                origin: self.origin,
                secret_keys,
                data_keys,
            })?,
            disks: vec![disk(BASE, base), disk(LOG, log)],
            base: None,
        };
        let id = worker().save(target, REPOSITORY, new, &Progress::default()).await?.id;
        Ok(Listed {
            id,
            cluster: cluster.to_owned(),
            series,
            node: node.to_owned(),
            period,
            incarnation,
            revision,
        })
    }

    /// Downloads a snapshot to files without a name in this folder.
    pub async fn download(target: &Target, snapshot: &Listed, folder: &Path) -> anyhow::Result<Self> {
        let name = format!("of {}", moment(snapshot.period.until_ms));
        let refused = || format!("cannot restore the backup {name}");
        let described = worker().describe(target, REPOSITORY, std::slice::from_ref(&snapshot.id)).await;
        let json = described.with_context(refused)?.pop().map(|it| it.description).unwrap_or_default();
        // The error of the parser could quote a key.
        let Ok(Description { head, origin, secret_keys, data_keys }) = serde_json::from_slice(&json) else {
            bail!("{}: a newer version has written it; install that version", refused());
        };
        let create = || {
            tempfile::tempfile_in(folder)
                .with_context(|| format!("cannot create a file in {}", folder.display()))
        };
        let (base, log) = (create()?, create()?);
        for (disk, file) in [(BASE, &base), (LOG, &log)] {
            let restored =
                worker().restore(target, REPOSITORY, &snapshot.id, disk, file, &Progress::default()).await;
            restored.with_context(refused)?;
        }
        let source = Source { name, head, base, log, data_keys: keys(&data_keys) };
        Ok(Self { source, origin, keys: keys(&secret_keys) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(cluster: &str, series: &str, from_ms: u64, until_ms: u64) -> Listed {
        let (id, period) = (format!("{series}{until_ms}"), Period { from_ms, until_ms });
        Listed {
            id,
            cluster: cluster.into(),
            series: series.into(),
            node: "n1".into(),
            period,
            incarnation: 1,
            revision: 1,
        }
    }

    #[test]
    fn the_longest_snapshot_of_each_series_stays_until_it_is_old() {
        let own = [("a", 1), ("a", 2), ("b", 3), ("b", 4), ("c", 5), ("c", 6), ("c", 7), ("c", 8)];
        let own = own.map(|(series, until_ms)| listed("x", series, 0, until_ms));
        assert_eq!(expired(&own, 9), ["c5", "b3", "a1"]);
        assert_eq!(expired(&own, KEPT_MS + 3), ["c5", "b3", "a2", "a1"]);
        assert_eq!(expired(&own, u64::MAX), ["c5", "b4", "b3", "a2", "a1"]);
    }

    #[test]
    fn the_newest_state_is_not_that_of_a_clock_that_was_ahead() {
        let snapshot = |(id, time_ms, incarnation, revision): (&str, u64, u64, u64)| {
            let tags = format!("series-{id} node-n1 from-0 incarnation-{incarnation} revision-{revision}");
            let tags = tags.split(' ').map(str::to_owned).collect();
            Snapshot { id: id.into(), time_ms: Some(time_ms), subject: "x".into(), tags }
        };
        let all = [("new", 5, 2, 8), ("restored", 6, 2, 7), ("ahead", 99, 1, 9)].map(snapshot);
        assert_eq!(Listing::of(&all).choose(None).unwrap().id, "new");
    }

    #[test]
    fn no_cluster_and_no_older_snapshot_is_chosen_by_a_guess() {
        let snapshots = vec![listed("x", "a", 0, 10), listed("y", "b", 5, 20), listed("x", "a", 0, 30)];
        let listing = |unreadable| Listing { snapshots: snapshots.clone(), unreadable };
        let refusal = listing(0).of_cluster(None).unwrap_err().to_string();
        assert!(refusal.contains("--cluster: x (node n1") && refusal.contains(", y ("), "{refusal}");
        assert!(listing(0).of_cluster(Some("z")).is_err());
        assert_eq!(listing(0).of_cluster(Some("y")).unwrap().choose(None).unwrap().id, "b20");
        let damaged = listing(1).of_cluster(Some("x")).unwrap();
        assert!(damaged.choose(None).is_err() && damaged.choose(Some(31)).is_err());
        assert_eq!(damaged.choose(Some(30)).unwrap().id, "a30");
        assert_eq!(damaged.choose(Some(10)).unwrap().id, "a10");
    }
}

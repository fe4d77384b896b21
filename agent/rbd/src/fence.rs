//! Locks out the earlier users of an image.
//!
//! Each host writes a key before it reads those of others. So of two hosts at least one sees the other: the
//! one with the lower claim gives up, or the one with the higher claim blocklists it.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use blixard_rbd_api::{Problem, ProblemKind};

use crate::ceph::Ceph;
use crate::claims::{Claims, claim_key, client_key};

/// How long a client stays blocklisted: ten years. A host that was cut off resends its writes when it
/// returns.
const BLOCKLIST_SECONDS: &str = "315360000";
/// How long the previous host of a VM that has moved may take to unmap its image, and how often that is
/// checked. After that time it is blocklisted.
const LEAVE_TIME: Duration = Duration::from_secs(10);
const LEAVE_PAUSE: Duration = Duration::from_millis(250);

/// The metadata of an image.
#[derive(Debug, Clone, Copy)]
pub struct Fence<'a> {
    /// Its pool.
    pub ceph: Ceph<'a>,
    /// Its name.
    pub image: &'a str,
    /// The claim of this host.
    pub claim: u64,
}

impl Fence<'_> {
    /// Records the claim and blocklists all recorded clients. Map the image only afterwards: a new client
    /// gets a map of the OSDs with these entries, and no OSD serves it with an older map.
    ///
    /// Returns the keys that are no longer needed.
    pub fn take(&self) -> Result<Vec<String>, Problem> {
        let mut blocked = vec![];
        // Writing a key waits five seconds for the client of a dead host, unless that is blocklisted.
        let before = self.block_clients(&mut blocked, None)?;
        if !before.numbers.contains(&self.claim) {
            set(self.ceph, self.image, &claim_key(self.image, self.claim))?;
            self.block_clients(&mut blocked, None)?;
        }
        let older = before.numbers.range(..self.claim).map(|number| claim_key(self.image, *number));
        Ok(blocked.into_iter().chain(older).collect())
    }

    /// The claim of the host that has the image now, which must not be higher than this one.
    pub fn present(&self) -> Result<u64, Problem> {
        Ok(self.confirm()?.numbers.last().copied().unwrap_or_default())
    }

    /// Like [`Self::take`], for a host whose client `own` is recorded already. That client may have an older
    /// map of the OSDs, so the other clients must have no writes under way.
    pub fn take_over(&self, own: &str) -> Result<Vec<String>, Problem> {
        let before = self.confirm()?;
        if !before.numbers.contains(&self.claim) {
            set(self.ceph, self.image, &claim_key(self.image, self.claim))?;
        }
        let deadline = Instant::now() + LEAVE_TIME;
        while self.confirm()?.clients.iter().any(|(_, address)| address != own) && Instant::now() < deadline {
            thread::sleep(LEAVE_PAUSE);
        }
        let mut blocked = vec![];
        self.block_clients(&mut blocked, Some(own))?;
        let older = before.numbers.range(..self.claim).map(|number| claim_key(self.image, *number));
        Ok(blocked.into_iter().chain(older).collect())
    }

    /// Blocklists the recorded clients whose keys are not in `blocked` yet, except `own`.
    fn block_clients(&self, blocked: &mut Vec<String>, own: Option<&str>) -> Result<Claims, Problem> {
        let found = self.confirm()?;
        for (claim, address) in found.clients.iter().filter(|(_, address)| own != Some(address)) {
            let key = client_key(self.image, *claim, address);
            if !blocked.contains(&key) {
                blocklist(self.ceph, address, BLOCKLIST_SECONDS)?;
                tracing::warn!(image = self.image, address, "blocklisted an earlier client");
                blocked.push(key);
            }
        }
        Ok(found)
    }

    /// Records a client that has not written yet. It may write only if this succeeds.
    pub fn admit(&self, address: &str) -> Result<(), Problem> {
        set(self.ceph, self.image, &client_key(self.image, self.claim, address))?;
        self.confirm().map(drop)
    }

    fn confirm(&self) -> Result<Claims, Problem> {
        let found = read(self.ceph, self.image, self.image)?;
        if found.has_above(self.claim) {
            return Err(Problem::new(ProblemKind::Claimed, "another host has taken over its Ceph image"));
        }
        Ok(found)
    }
}

/// The keys of an image. They name it as `owner`, which differs while the image is being created.
pub fn read(ceph: Ceph<'_>, image: &str, owner: &str) -> Result<Claims, Problem> {
    let list = ["image-meta", "list", &ceph.spec(image)];
    let found: BTreeMap<String, String> = ceph.json("read the claims of the image", &list)?;
    Ok(Claims::parse(owner, found.into_keys()))
}

/// Writes a key.
pub fn set(ceph: Ceph<'_>, image: &str, key: &str) -> Result<(), Problem> {
    ceph.rbd("claim the image", &["image-meta", "set", &ceph.spec(image), key, "1"]).map(drop)
}

/// Removes keys. A key that stays costs at most a needless entry in the blocklist.
pub fn remove(ceph: Ceph<'_>, image: &str, keys: &[String]) {
    for key in keys {
        if let Err(problem) = ceph.rbd("remove a claim", &["image-meta", "remove", &ceph.spec(image), key]) {
            tracing::debug!(image, key, %problem, "a key stays");
        }
    }
}

/// Has all OSDs refuse a client.
pub fn blocklist(ceph: Ceph<'_>, address: &str, seconds: &str) -> Result<(), Problem> {
    ceph.ceph("blocklist a client", &["osd", "blocklist", "add", address, seconds]).map(drop)
}

//! The root of a target: its marker and its repositories.
//!
//! The marker tells a target from the empty folder on which it should be mounted.

use blixard_util::hex;
use ring::hmac;
use rustic_core::FileType;
use serde::{Deserialize, Serialize};

use crate::{Error, Repository, Store, backend};

const MARKER: &str = "blixard-target";
const CLUSTER: &str = "cluster";
const PROJECTS: &str = "projects";

#[derive(Serialize, Deserialize)]
struct Marker {
    salt: String,
    /// The key is random, so this value does not help to guess it.
    check: String,
}

impl Marker {
    fn new(key: &str, salt: String) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
        Self { check: hex::of(hmac::sign(&key, format!("blixard target {salt}").as_bytes()).as_ref()), salt }
    }
}

fn random_text() -> String {
    hex::of(&rand::random::<[u8; 16]>())
}

impl Store {
    /// Checks that this is the root of a target that was prepared with this key.
    pub fn check_marker(&self, key: &str) -> Result<(), Error> {
        let advice = if self.is_folder() {
            "is the folder mounted on this host?"
        } else {
            "check the bucket and the prefix"
        };
        let content =
            self.read(MARKER)?.ok_or_else(|| Error::NotPrepared { place: self.address(), advice })?;
        let Marker { salt, check } = serde_json::from_slice(&content).map_err(|_| {
            Error::Damaged(format!("{}/{MARKER} has changed; add the target again", self.address()))
        })?;
        if Marker::new(key, salt).check == check { Ok(()) } else { Err(Error::WrongKey(self.address())) }
    }

    /// Proves that files can be written, read, listed and deleted, and writes the marker if it is missing.
    pub fn prepare(&self, key: &str) -> Result<(), Error> {
        let is_marked = match self.check_marker(key) {
            Ok(()) => true,
            Err(error @ (Error::NotPrepared { .. } | Error::Damaged(_) | Error::WrongKey(_))) => {
                self.refuse_repository()?;
                // The repositories decide, because a marker with another key would shut out the right one.
                if !self.has_repository_with(key)? && matches!(error, Error::WrongKey(_)) {
                    return Err(error);
                }
                false
            }
            Err(other) => return Err(other),
        };
        // After a copy by root, only the root of a folder may have the right owner. No project has this name.
        let above = if self.folders(PROJECTS)?.is_empty() { "" } else { PROJECTS };
        match self.probe(format!("{above}/blixard_probe_{}", random_text()).trim_start_matches('/')) {
            Err(error @ Error::Target { operation: "write", .. })
                if is_marked && !self.repositories()?.is_empty() =>
            {
                return Err(Error::Unwritable(error.to_string()));
            }
            other => other?,
        }
        if !is_marked {
            let json = serde_json::to_vec(&Marker::new(key, random_text()));
            self.write(MARKER, vec![json.map_err(|error| Error::Invalid(error.to_string()))?.into()])?;
        }
        self.check_marker(key)
    }

    /// The repositories `cluster` and `projects/NAME` that exist, in order.
    pub fn repositories(&self) -> Result<Vec<String>, Error> {
        // A NAS adds folders such as `@eaDir`.
        let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        let projects = self.folders(PROJECTS)?.into_iter().filter(|name| name.bytes().all(is_plain));
        let projects = projects.map(|name| format!("{PROJECTS}/{name}"));
        let has_cluster = !self.folders(CLUSTER)?.is_empty();
        let mut found: Vec<_> = projects.chain(has_cluster.then(|| CLUSTER.to_owned())).collect();
        found.sort();
        Ok(found)
    }

    /// restic's users are used to naming a repository, but a target is the place above the repositories.
    fn refuse_repository(&self) -> Result<(), Error> {
        let config = self.read(backend::folder(FileType::Config))?;
        if config.is_none() || backend::list(self, FileType::Key)?.is_empty() {
            return Ok(());
        }
        let place = self.address();
        let above = place.rsplit_once('/').and_then(|(above, name)| {
            above
                .strip_suffix(PROJECTS)
                .and_then(|it| it.strip_suffix('/'))
                .or((name == CLUSTER).then_some(above))
        });
        let advice =
            above.map_or("choose a place beside it".into(), |above| format!("its target is {above}"));
        Err(Error::Invalid(format!("{place} is a restic repository, not a target; {advice}")))
    }

    /// Fails if the first repository has another key.
    fn has_repository_with(&self, key: &str) -> Result<bool, Error> {
        for name in self.repositories()? {
            match Repository::open(&self.below(&name)?, key) {
                Err(Error::NoRepository(_)) => {}
                Err(Error::WrongKey(_)) => return Err(Error::WrongKey(self.address())),
                other => return other.map(|_| true),
            }
        }
        Ok(false)
    }
}

//! The folders and files that users of this host have offered. Each offer is a file `offers/UID/ID` in the
//! state folder, whose time of modification is that of its last use.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use blixard_agent_api::offer::{Offer, is_id};
use blixard_agent_api::{HostPlan, ProjectStr};
use blixard_util::locks::ignore_poison;
use serde::{Deserialize, Serialize};

use super::account::Account;
use super::tree;
use crate::durable;

/// An offer that no plan has named for this time is dropped. A quarterly job still finds its folders.
const UNUSED_MAX: Duration = Duration::from_hours(100 * 24);
/// Most offers that a user keeps beside those in the plan.
const SPARE_MAX: usize = 1000;
/// Largest record in bytes. A user can have 65,536 groups.
const FILE_BYTES_MAX: usize = 1 << 20;

/// Keeps the cleaning from removing a record that has just been renewed.
static CHANGING: Mutex<()> = Mutex::new(());

/// An offer as it is stored.
#[derive(Debug, Serialize, Deserialize)]
pub struct Recorded {
    pub offer: Offer,
    pub account: Account,
}

impl Recorded {
    /// Opens the path with the user's rights. A folder that has gone is not created again: its disk may not
    /// be mounted yet, and a database would begin an empty one.
    ///
    /// A link on the path is refused: a guest that has the parent folder may have put it there.
    pub fn open(&self) -> io::Result<OwnedFd> {
        let opened = self.account.act(|| tree::open(Path::new(&self.offer.path)));
        opened.map_err(|error| match error.raw_os_error() {
            Some(libc::ELOOP) => {
                refused("a part of its path is now a link; repeat the command that has mounted it")
            }
            _ => error,
        })
    }

    /// Stores or renews it, and returns its id.
    pub fn store(&self, state: &Path) -> io::Result<String> {
        let (folder, id) = (folder_of(state, self.account.uid), self.offer.id(self.account.uid));
        let _alone = ignore_poison(CHANGING.lock());
        if !folder.exists() {
            durable::folder(&folder)?;
            folder.ancestors().take(2).try_for_each(durable::sync_folder_of)?;
        }
        durable::replace(&folder.join(&id), &serde_json::to_vec(self)?).map(|()| id)
    }

    /// The offer that this user has made to this project, with the groups that the user has now. It counts as
    /// used.
    pub fn take(state: &Path, user: u32, id: &str, project: &ProjectStr) -> io::Result<Self> {
        let missing = || {
            refused(&format!(
                "the user {user} does not offer it to the project {project}, or no longer; \
                 repeat the command that has mounted it"
            ))
        };
        let file = file_of(state, user, id).ok_or_else(missing)?;
        let text = durable::read_bounded(&file, FILE_BYTES_MAX)?.ok_or_else(missing)?;
        let recorded: Self = serde_json::from_slice(&text)?;
        if recorded.offer.project.as_str() != project.as_str() {
            return Err(missing());
        }
        touch(&file);
        Ok(Self { account: recorded.account.current()?, ..recorded })
    }
}

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

fn folder_of(state: &Path, user: u32) -> PathBuf {
    state.join("offers").join(user.to_string())
}

/// `None` if the text is not an id. It comes from a plan.
fn file_of(state: &Path, user: u32, id: &str) -> Option<PathBuf> {
    is_id(id).then(|| folder_of(state, user).join(id))
}

fn touch(file: &Path) {
    let _ = File::open(file).and_then(|file| file.set_modified(SystemTime::now()));
}

/// Drops the offers that are too old or too many. Those in the plan stay, and count as used.
pub fn clean(state: &Path, plan: Option<&HostPlan>) {
    let parts = plan.into_iter().flat_map(|plan| &plan.vms).flat_map(|vm| &vm.shares);
    let planned: BTreeSet<PathBuf> = parts.filter_map(|it| file_of(state, it.user?, &it.share)).collect();
    let _alone = ignore_poison(CHANGING.lock());
    for file in &planned {
        touch(file);
    }
    let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten().map(|it| it.path());
    let age = |file: &Path| file.metadata().ok()?.modified().ok()?.elapsed().ok();
    for user in entries(state.join("offers")) {
        let spare = entries(user).filter(|file| !planned.contains(file));
        let mut spare: Vec<_> = spare.map(|file| (age(&file).unwrap_or_default(), file)).collect();
        spare.sort();
        for (newer, (age, file)) in spare.into_iter().enumerate() {
            if (newer >= SPARE_MAX || age > UNUSED_MAX)
                && let Err(error) = durable::remove_file(&file)
            {
                tracing::warn!(file = %file.display(), %error, "cannot drop an offer");
            }
        }
    }
}

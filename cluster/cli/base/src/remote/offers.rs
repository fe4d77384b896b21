//! Offers the folders of a VM to the agent of this computer, which gives them their ids.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use blixard_agent_api::offer::{Offer, OfferError, Offered};
use blixard_api::attachments::Attachments;
use blixard_api::share::ShareMount;
use blixard_vmm_api::config::FILE_SYSTEMS_MAX;

use super::context::Context;
use super::shares::agent_socket;
use crate::error::{CliError, code};

/// The offers of one command.
pub struct Offers<'a> {
    context: &'a Context,
    /// Missing folders stay missing.
    is_dry_run: bool,
    /// By path, and by whether it is read-only.
    made: BTreeMap<(String, bool), Offered>,
}

impl<'a> Offers<'a> {
    pub fn new(context: &'a Context, is_dry_run: bool) -> Self {
        Self { context, is_dry_run, made: BTreeMap::new() }
    }

    /// Lets root continue with the offers that these mounts of a user have. With its own, `sudo` would
    /// replace the VMs, and give their files other owners.
    pub fn inherit<'m>(&mut self, mounts: impl Iterator<Item = &'m ShareMount>, node: &str) {
        let is_root = nix::unistd::geteuid().is_root();
        for mount in mounts.filter(|mount| is_root && mount.node.as_deref() == Some(node)) {
            let Some(shown) = mount.offer.as_ref().filter(|offer| offer.uid != 0) else { continue };
            let (project, read_only) = (self.context.project.clone(), mount.read_only);
            let offer = Offer { project, path: shown.from.clone(), read_only };
            // Whoever creates a VM can write any path beside the id.
            if offer.id(shown.uid) == mount.share {
                self.made
                    .insert((offer.path, read_only), Offered { id: mount.share.clone(), user: shown.uid });
            }
        }
    }

    /// Creates the missing folders of these mounts, as Docker does, and offers all.
    pub async fn make(&mut self, attachments: &mut Attachments) -> Result<(), CliError> {
        for path in attachments.shares.iter().filter_map(ShareMount::offered_path) {
            if !self.is_dry_run && is_missing(&path) {
                let created = std::fs::create_dir_all(&path);
                created.map_err(|error| CliError::local(format!("cannot create {path}"), error))?;
            }
        }
        combine(attachments);
        for mount in &mut attachments.shares {
            let Some(offer) = &mut mount.offer else { continue };
            if self.is_dry_run && is_missing(&offer.from) {
                continue;
            }
            let key = (offer.from.clone(), mount.read_only);
            let offered = match self.made.get(&key) {
                Some(known) => known.clone(),
                None => send(self.context, &offer.from, mount.read_only).await?,
            };
            (mount.share, offer.uid) = (offered.id.clone(), offered.user);
            self.made.insert(key, offered);
        }
        Ok(())
    }
}

fn is_missing(path: &str) -> bool {
    matches!(Path::new(path).try_exists(), Ok(false))
}

async fn send(context: &Context, path: &str, read_only: bool) -> Result<Offered, CliError> {
    let offer = Offer { project: context.project.clone(), path: path.to_owned(), read_only };
    let (socket, what) = (agent_socket(context).unwrap_or_default(), format!("cannot share {path}"));
    let sent = tokio::task::spawn_blocking(move || offer.send(&socket)).await;
    sent.map_err(|error| CliError::local(what.clone(), error.into()))?.map_err(|error| {
        let suggestion = match error {
            OfferError::Unreachable(_) => "blixard doctor checks the agent; you must be in the group blixard",
            OfferError::Open(_) | OfferError::Refused(_) if read_only => "for a copy, use :ro,copy",
            OfferError::Open(_) | OfferError::Refused(_) => "add :ro if the VM only reads it, or :copy",
        };
        let cause = crate::output::printable(&blixard_util::errors::chain(&error));
        CliError::Vm { message: format!("{what}: {cause}"), suggestion: suggestion.into(), code: code::ERROR }
    })
}

/// Each offer is one file system of the VM. If these are too many, paths with the same two first names become
/// parts of one offer. The guest still gets only the parts.
fn combine(attachments: &mut Attachments) {
    let sources = attachments.shares.iter().map(|it| (&it.share, it.offered_path(), it.read_only));
    // A compose service gets one more volume later.
    if BTreeSet::from_iter(sources).len() + attachments.disks().len() < FILE_SYSTEMS_MAX {
        return;
    }
    let group = |mount: &ShareMount| {
        let path = PathBuf::from(mount.offered_path()?);
        Some(((path.components().take(3).collect::<PathBuf>(), mount.read_only), path))
    };
    let mut parents = BTreeMap::new();
    for (key, path) in attachments.shares.iter().filter_map(group) {
        let parent: &mut PathBuf = parents.entry(key).or_insert_with(|| path.clone());
        while !path.starts_with(&*parent) && parent.pop() {}
    }
    for mount in &mut attachments.shares {
        let Some((key, path)) = group(mount) else { continue };
        if let (Some(offer), Some(parent)) = (&mut mount.offer, parents.get(&key))
            && let Ok(rest) = path.strip_prefix(parent)
        {
            offer.from = parent.to_string_lossy().into_owned();
            mount.subpath = rest.to_string_lossy().into_owned();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_folders_become_parts_of_their_parent_and_few_stay_apart() {
        let offered = |count: usize| {
            let paths = (0..count).map(|number| format!("/home/ann/shop/{number}")).chain(["/etc/a".into()]);
            let offer = |from| Some(blixard_api::share::Offered { uid: 1, from });
            let shares =
                paths.map(|from| ShareMount { offer: offer(from), ..ShareMount::default() }).collect();
            let before = Attachments { shares, ..Attachments::default() };
            let mut after = before.clone();
            combine(&mut after);
            let paths = |all: &Attachments| Vec::from_iter(all.shares.iter().map(ShareMount::offered_path));
            assert_eq!(paths(&before), paths(&after));
            BTreeSet::from_iter(after.shares.into_iter().map(|mount| mount.offer.unwrap().from))
        };
        assert_eq!(offered(3).len(), 4);
        assert_eq!(offered(20), ["/etc/a", "/home/ann/shop"].map(str::to_owned).into());
    }
}

//! What `update` does with mounts: each replaces the one at its path.

use blixard_api::attachments::Attachments;
use blixard_api::update::difference;
use blixard_api::vm::VmView;
use blixard_workflow::plan::root::is_derived;
use serde_json::{Value, json};

use super::lists::merged;
use super::mounts::MountOptions;
use crate::error::CliError;

/// Adds these changes to the merge patch for the attachments of a VM. `local` has the paths of this
/// computer, and `given` all other mounts of the options. `clears` removes the present ones.
pub fn add(
    options: &MountOptions,
    clears: bool,
    [given, local]: [&Attachments; 2],
    view: &VmView,
    patch: &mut Value,
) -> Result<(), CliError> {
    if let Some(copy) = local.copies.iter().find(|copy| !copy.read_only && view.spec.awaits_files) {
        return Err(CliError::Usage {
            message: format!("{:?} has copied files on its disk, which a new copy may hide", view.name),
            suggestion: format!("blixard cp ./FOLDER/. {}:{}", view.name, copy.path),
        });
    }
    let (mounts, shares) = (view.attachments.mounts.clone(), view.attachments.shares.clone());
    let docker_sockets = view.attachments.docker_sockets.clone();
    let old = Attachments { mounts, shares, docker_sockets, ..view.attachments.own_mounts() };
    let mut new = old.clone();
    if clears {
        (new.shares, new.tmpfs, new.docker_sockets, new.anonymous, new.anonymous_options) =
            Default::default();
        // The folders and anonymous volumes of a compose service are no volumes that the user has attached.
        new.mounts.retain(is_derived);
        // A writable copy is data of the VM's disk.
        new.copies.retain(|copy| !copy.read_only);
    }
    let paths: Vec<&String> = options.paths().chain(given.shares.iter().map(|share| &share.path)).collect();
    let mut named = merged(&new.mounts, &given.mounts, |new, old| new.path == old.path);
    named.retain(|mount| given.mounts.contains(mount) || !paths.contains(&&mount.path));
    paths.iter().for_each(|path| new.unmount(path));
    new.mounts = named;
    for added in [given, local] {
        new.tmpfs.extend_from_slice(&added.tmpfs);
        new.anonymous.extend_from_slice(&added.anonymous);
        new.copies.extend_from_slice(&added.copies);
        new.docker_sockets.extend_from_slice(&added.docker_sockets);
        new.shares.extend_from_slice(&added.shares);
    }
    new.shm_bytes = options.shm_size.map_or(old.shm_bytes, |_| given.shm_bytes);
    new.read_only_root = options.read_only.unwrap_or(old.read_only_root);
    if let (Some(members), Value::Object(changes)) =
        (patch.as_object_mut(), difference(&json!(old), &json!(new)))
    {
        members.retain(|name, _| {
            !["mounts", "tmpfs", "anonymous", "copies", "shares", "docker_sockets"].contains(&name.as_str())
        });
        members.extend(changes);
    }
    Ok(())
}

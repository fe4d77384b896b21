//! Translates the mounts of a VM for its guest, and back for a restored cluster.

use blixard_api::attachments::{Attachments, Mount};
use blixard_vmm_api::guest::stack::{SecretFile, Stack, VolumePart};

/// What the guest needs besides [`Attachments::disks`]. It is empty if those say everything.
pub(crate) fn planned(attachments: &Attachments) -> Stack {
    let Attachments { tmpfs, copies, anonymous, anonymous_options, shm_bytes, read_only_root, .. } =
        attachments.own_mounts();
    let secrets = attachments.secrets.iter().filter(|used| used.has_file_options()).map(|used| SecretFile {
        name: used.target().to_owned(),
        path: used.path.clone(),
        uid: used.uid,
        gid: used.gid,
        mode: used.mode,
    });
    let (volumes, secrets) = (parts(attachments), secrets.collect());
    Stack {
        volumes,
        shares: Vec::new(),
        tmpfs,
        copies,
        anonymous,
        anonymous_options,
        secrets,
        docker_sockets: attachments.docker_sockets.clone(),
        shm_bytes,
        read_only_root,
    }
}

/// See [`Stack::volumes`].
pub(crate) fn parts(attachments: &Attachments) -> Vec<VolumePart> {
    let disks = attachments.disks();
    if disks == attachments.mounts {
        return Vec::new();
    }
    let part = |mount: &Mount| {
        let of = disks.iter().find(|disk| disk.volume == mount.volume)?.path.clone();
        let Mount { path, read_only, subpath, create_subpath, no_copy, digest, fill_from, .. } =
            mount.clone();
        Some(VolumePart { of, path, read_only, subpath, create_subpath, no_copy, digest, fill_from })
    };
    attachments.mounts.iter().filter_map(part).collect()
}

/// The mounts from which these disks and their parts were derived.
pub(crate) fn mounts(disks: Vec<Mount>, parts: &[VolumePart]) -> Vec<Mount> {
    if parts.is_empty() {
        return disks;
    }
    let mount = |part: &VolumePart| {
        let VolumePart { of, path, read_only, subpath, create_subpath, no_copy, digest, fill_from } =
            part.clone();
        let disk = disks.iter().find(|disk| disk.path == of)?.clone();
        Some(Mount { path, read_only, subpath, create_subpath, no_copy, digest, fill_from, ..disk })
    };
    parts.iter().filter_map(mount).collect()
}

/// Takes over the mounts that need no volume and no share.
pub(crate) fn adopt(attachments: &mut Attachments, stack: &Stack) {
    attachments.tmpfs.clone_from(&stack.tmpfs);
    attachments.docker_sockets.clone_from(&stack.docker_sockets);
    attachments.copies.clone_from(&stack.copies);
    attachments.anonymous.clone_from(&stack.anonymous);
    attachments.anonymous_options.clone_from(&stack.anonymous_options);
    (attachments.shm_bytes, attachments.read_only_root) = (stack.shm_bytes, stack.read_only_root);
}

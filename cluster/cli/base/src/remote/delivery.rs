//! Sends a guest those files of a folder that its copy lacks.

use std::sync::Arc;

use blixard_api::attachments::Attachments;
use blixard_copy::delivery::{Delivery, Original, READ_ONLY, Step, WRITABLE, below};
use blixard_manifest::local::folder::Folder;
use blixard_vmm_api::guest::stack::stored_name;
use blixard_workflow::wait::VmRef;

use super::context::Context;
use super::exec::open;
use super::shares::shell_word;
use super::transfer::{self, Count};
use crate::error::CliError;

/// The first request for the copy at a path, if a VM with these attachments takes files there.
pub fn offer(attachments: &Attachments, path: &str) -> Option<Delivery> {
    let (store, subpath, digest) = match attachments.copies.iter().find(|copy| copy.path == path) {
        Some(copy) => (if copy.read_only { READ_ONLY } else { WRITABLE }, stored_name(path), &copy.digest),
        None => {
            let mount = attachments.mounts.iter().find(|mount| mount.path == path)?;
            (path, mount.subpath.clone()?, &mount.digest)
        }
    };
    Some(Delivery { step: Step::Offer, store: store.into(), subpath, digest: digest.clone()? })
}

/// Brings one copy up to date. `named` is the same VM as `vm`, for messages.
pub async fn send(
    context: &Context,
    [named, vm]: [VmRef<'_>; 2],
    folder: &Folder,
    offer: Delivery,
    count: &Count,
) -> Result<(), CliError> {
    let listed = folder.clone();
    let original = tokio::task::spawn_blocking(move || listed.original()).await;
    let original = Arc::new(original.map_err(|error| CliError::local("cannot list files", error.into()))??);
    let mut answer = Vec::new();
    for step in [Step::Offer, Step::Deliver] {
        let args = Delivery { step, ..offer.clone() }.to_args();
        let (files, wanted) = (Arc::clone(&original), answer);
        let source = move |out: &mut dyn std::io::Write| Ok(files.send(&wanted, out)?);
        let stream = open(context, vm).await?;
        answer = transfer::exchange(named, stream, args, count.clone(), source, original.count()).await?;
        if !original.is_wanted(&answer) {
            break;
        }
    }
    if let Some(line) = conflict(named.name, folder, &original, &answer) {
        context.output.note(&crate::output::printable(&line));
    }
    Ok(())
}

fn conflict(vm: &str, folder: &Folder, original: &Original, answer: &[u8]) -> Option<String> {
    let conflicts = original.conflicts(answer);
    let (first, others) = conflicts.split_first()?;
    let [here, there] = [folder.from.as_path(), folder.to.as_ref()]
        .map(|top| shell_word(&below(top, first).to_string_lossy()));
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!(
        "{vm}: {} stays as it is, because the VM has its own version of {there}{more}; \
         to overwrite that: blixard cp -a {here} {vm}:{there}",
        folder.to
    ))
}

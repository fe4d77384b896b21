//! Decides which paths of this computer the services and jobs of an application share, and refuses those
//! that would be copied although the file does not ask for it.

use std::collections::BTreeSet;
use std::path::Path;

use blixard_api::application_spec::{CopiedFiles, FILES};
use blixard_api::share::ShareMount;
use blixard_api::vm::VmView;
use blixard_manifest::storage::folder_volumes::{FolderVolumes, absolute};
use blixard_manifest::storage::layout;
use blixard_manifest::wanted::{ComposeService, Wanted};

use super::site::{Obstacle, Site, refusal};
use crate::error::CliError;
use crate::remote::context::Context;
use crate::remote::offers::Offers;
use crate::remote::shares::{Reach, check_path};

/// How one service gets the paths of this computer.
pub struct Local<'a> {
    site: &'a Site,
    reach: Reach,
    /// The paths in the guest that are copies, because the file or a VM has them so.
    copied: BTreeSet<String>,
}

impl<'a> Local<'a> {
    pub fn of(service: &ComposeService, site: &'a Site) -> Self {
        let vms = || service.vms.iter().filter_map(|name| site.vms.get(name).or(site.machines.get(name)));
        let volumes = service.attachments.mounts.iter().filter_map(|mount| site.volumes.get(&mount.volume));
        let volumes = volumes.filter(|volume| volume.storage.is_none()).map(|volume| &volume.node);
        let nodes = vms().map(|vm| &vm.node).chain(volumes).flatten();
        let reach = site.sharing.reach(&service.spec.placement, service.on_node_loss, nodes);
        // These VMs keep their disks, and the copies on them.
        let machines: Vec<&VmView> = service.vms.iter().filter_map(|name| site.machines.get(name)).collect();
        let copied = service.each_file().filter(|(files, details)| {
            let is_new = site.lacked_files(service, &files.to);
            details.is_copy || details.asks_copy || machines.iter().any(|vm| has_copy(vm, files, is_new))
        });
        Self { site, reach, copied: copied.map(|(files, _)| files.to.clone()).collect() }
    }

    /// The mount for an entry, if it is shared.
    pub fn share(&self, path: &Path, files: &CopiedFiles) -> Option<ShareMount> {
        let share = self.site.sharing.locate(&self.reach, path, &files.to, files.read_only);
        share.filter(|_| !self.is_copied(files))
    }

    pub fn is_copied(&self, files: &CopiedFiles) -> bool {
        self.copied.contains(&files.to)
    }

    /// Refuses the entries that are neither shared nor meant to be copies. `volumes` have their own data.
    pub fn check(
        &self,
        service: &ComposeService,
        base: &Path,
        volumes: Option<&FolderVolumes>,
    ) -> Result<(), CliError> {
        for (files, _) in service.each_file().filter(|(_, details)| !details.is_copy) {
            let path = absolute(&files.from, base);
            let volume = volumes.and_then(|volumes| volumes.around(&path)).map(|(_, name)| name);
            let share = self.share(&path, files).filter(|_| volume.is_none());
            // An application file may copy any path, and root decides about those of shares.
            if share.as_ref().map_or(volumes.is_some(), |share| share.offer.is_some()) {
                check_path(&path, share.is_some())?;
            }
            match share {
                Some(share) => self.check_host(service, &share).map_err(refusal)?,
                None if service.job.is_some() => {
                    let why = volume.map(|name| format!("its data is on the volume {name}"));
                    let why = why.as_deref().unwrap_or(self.reach.cause());
                    return Err(refusal(Obstacle {
                        cause: format!("the job {} cannot share {}, because {why}", service.name, files.from),
                        step: "a job gets no copies; run the command on the folder's host, or use a volume"
                            .into(),
                    }));
                }
                None if files.read_only || volume.is_some() || self.is_copied(files) => {}
                None => return Err(self.reach.refusal(&files.from, &files.to)),
            }
        }
        Ok(())
    }

    /// The folder of another host has other files.
    fn check_host(&self, service: &ComposeService, new: &ShareMount) -> Result<(), Obstacle> {
        let mut old = self.site.vms_of(service).into_iter().flat_map(|vm| &vm.attachments.shares);
        let is_other = |it: &&ShareMount| it.share != new.share && it.node != new.node;
        let Some(old) = old.find(|it| it.path == new.path && !it.read_only).filter(is_other) else {
            return Ok(());
        };
        let (name, node) = (&service.name, old.node.as_deref().unwrap_or_default());
        Err(Obstacle {
            cause: format!(
                "{name} has {} from node {node}, and would now get the folder of this host",
                old.path
            ),
            step: format!("run the command on {node}; or first: blixard compose down {name}"),
        })
    }
}

fn has_copy(vm: &VmView, files: &CopiedFiles, is_new: bool) -> bool {
    let all = &vm.attachments;
    let are_in_place = vm.spec.labels.contains_key(FILES) && all.copies.is_empty() && all.shares.is_empty();
    (are_in_place && !is_new)
        || all.copies.iter().any(|copy| copy.path == files.to && (files.read_only || !copy.read_only))
}

/// Gives the jobs their shares.
pub fn arrange_jobs(
    jobs: &mut [ComposeService],
    base: &Path,
    site: &Site,
    volumes: Option<&FolderVolumes>,
) -> Result<(), CliError> {
    for job in jobs.iter_mut().filter(|job| !job.files.is_empty()) {
        let local = Local::of(job, site);
        local.check(job, base, volumes)?;
        layout::arrange_on_disk(job, base, &|path, files| local.share(path, files))?;
        job.spec.labels.remove(FILES);
        job.data_on_disk = None;
    }
    Ok(())
}

/// Offers the folders of an application that was read from a file and arranged.
pub async fn offer(
    context: &Context,
    wanted: &mut Wanted,
    site: &Site,
    is_dry_run: bool,
) -> Result<(), CliError> {
    // The paths of a stored application are not the user's word, and have their offers already.
    if wanted.base.is_none() {
        return Ok(());
    }
    let mut offers = Offers::new(context, is_dry_run);
    let known = site.vms.values().chain(site.machines.values()).flat_map(|vm| &vm.attachments.shares);
    offers.inherit(known, site.sharing.node());
    for service in wanted.services.iter_mut().chain(&mut wanted.jobs) {
        offers.make(&mut service.attachments).await?;
    }
    Ok(())
}

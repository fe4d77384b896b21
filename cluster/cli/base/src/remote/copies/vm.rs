//! Copies a stopped VM. It begins in the target as a placeholder, with a temporary name, no volumes and no
//! workload. When all data is there, one request gives it the name and the settings of the original.

use std::time::Duration;

use blixard_api::endpoint;
use blixard_api::placement::{Condition, Constraint, Restart};
use blixard_api::storage::LOCAL;
use blixard_api::update::{UpdateOptions, difference, merge, spec_difference};
use blixard_api::vm::{CreateVm, VmSpec, VmView};
use blixard_api::volume::{CreateVolume, DiskFormat, RestoreSnapshot};
use blixard_workflow::error::unless;
use serde_json::json;

use super::image::ImageCopy;
use super::relay::Download;
use super::settings::{Offer, Settings, check_original};
use super::sites::Sites;
use super::volume::{self, COPY_LABEL, VolumeCopy};
use crate::error::{CliError, code};
use crate::local::place::fingerprint;
use crate::options::copy::{Destination, DiskOptions, Tie};
use crate::output::progress::Progress;
use crate::remote::context::{Context, new_id};

/// The workload of a placeholder. No image has it, so a start fails and names the reason.
const NO_WORKLOAD: &str = "/this-copy-is-not-complete";
/// Longest wait for the removal of a placeholder.
const REMOVAL_TIME: Duration = Duration::from_secs(60);

/// A VM of the source, and all that the target needs for it.
struct VmCopy<'a> {
    sites: &'a Sites<'a>,
    original: VmView,
    name: String,
    settings: Settings,
    storage: String,
    image: ImageCopy,
    volumes: Vec<VolumeCopy>,
}

/// `copy`.
pub async fn copy(
    sites: &Sites<'_>,
    name: &str,
    to: &Destination,
    options: &DiskOptions,
    without: &[Tie],
) -> Result<VmView, CliError> {
    let (source, target) = (sites.source, &sites.target);
    let original = source.client.call(endpoint::GetVm.at((&source.project, name))).await?;
    check_original(&original)?;
    let name = to.name.clone().unwrap_or_else(|| original.name.clone());
    let mut settings = Settings::of(&original);
    without.iter().for_each(|tie| settings.leave_out(*tie));
    let internal = original.nics.iter().filter(|nic| nic.internal && !without.contains(&Tie::Networks));
    check_offer(sites, &settings, &Vec::from_iter(internal.map(|nic| nic.network.as_str()))).await?;
    let present =
        sites.there(unless(404, target.client.call(endpoint::GetVm.at((&target.project, &name))).await))?;
    if present.as_ref().is_some_and(|vm| !vm.is_unstarted() || vm.id == original.id) {
        return Err(name_taken(sites, &name));
    }
    let image = ImageCopy::of_vm(sites, &original).await?;
    settings.spec.image.clone_from(&image.name);
    // As in the restore of a backup, a copy with another name can exist beside a copy with the usual one.
    let renamed =
        |volume: &str| if name == original.name { volume.to_owned() } else { format!("{name}-{volume}") };
    let mut volumes = vec![];
    for mount in original.attachments.disks() {
        let volume = source.client.call(endpoint::GetVolume.at((&source.project, &mount.volume))).await?;
        volumes.push(VolumeCopy::plan(sites, volume, renamed(&mount.volume), options).await?);
    }
    settings.attachments.mounts.iter_mut().for_each(|mount| mount.volume = renamed(&mount.volume));
    let storage = if settings.attachments.mounts.iter().any(|mount| mount.path == "/") {
        LOCAL.to_owned()
    } else {
        sites.storage(original.spec.storage.as_deref(), options).await?
    };
    // Like a clone, it begins without a standby. The other cluster may not have the hosts for one.
    settings.spec.standby_ms = None;
    // The original may have `restart` only because its disk is on a storage.
    if storage == LOCAL {
        settings.spec.placement.on_node_loss = blixard_api::placement::OnNodeLoss::Wait;
    }
    let copy = VmCopy { sites, original, name, settings, storage, image, volumes };
    if let Some(present) = present {
        copy.check_same(&present).await?;
        source.note(&format!("The context {} has this VM already.", sites.name));
        return Ok(present);
    }
    let done = sites.or_clear(Box::pin(copy.carry_out()), Box::pin(copy.clear())).await;
    // After a break, the repeated command needs the image.
    let refusals = [code::NOT_FOUND, code::CONFLICT, code::NO_CAPACITY, code::DENIED];
    if done.as_ref().is_err_and(|error| refusals.contains(&error.code())) {
        sites.or_clear(copy.image.take_back(sites), async { Ok(()) }).await?;
    }
    let done = done?;
    copy.note_differences();
    Ok(done)
}

/// Refuses a VM that refers to something that the target lacks.
async fn check_offer(sites: &Sites<'_>, settings: &Settings, internal: &[&str]) -> Result<(), CliError> {
    let (Context { client, project, .. }, mut offer) = (&sites.target, Offer::default());
    let Settings { spec, attachments } = settings;
    if !attachments.secrets.is_empty() {
        offer.secrets = sites
            .there(client.call(endpoint::ListSecrets.at([project])).await)?
            .items
            .into_iter()
            .map(|it| it.name)
            .collect();
    }
    if !attachments.shares.is_empty() {
        offer.shares = sites.there(client.call(endpoint::ListShares.at([project])).await)?.items;
    }
    if spec.kernel.is_some() {
        offer.kernels = sites
            .there(client.call(endpoint::ListKernels.at([])).await)?
            .items
            .into_iter()
            .map(|it| it.name)
            .collect();
    }
    if !spec.placement.constraints.is_empty() {
        offer.nodes =
            sites.there(unless(403, client.call(endpoint::ListNodes.at([])).await))?.map(|page| page.items);
    }
    offer.networks = sites.there(client.call(endpoint::ListNetworks.at([project])).await)?.items;
    let (reasons, words): (Vec<_>, Vec<_>) = settings.missing_in(&offer, internal).into_iter().unzip();
    if reasons.is_empty() {
        return Ok(());
    }
    let mut words: Vec<&str> = words.into_iter().flatten().collect();
    words.sort_unstable();
    words.dedup();
    let or = if words.is_empty() { String::new() } else { format!(", or add --without {}", words.join(",")) };
    let message = format!("the VM cannot keep its settings: {}", reasons.join("; "));
    Err(sites.conflict(message, format!("create what is missing with `{} …`{or}", sites.command())))
}

fn name_taken(sites: &Sites<'_>, name: &str) -> CliError {
    let suggestion = format!("choose another --name, or remove it: {} rm {name}", sites.command());
    sites.conflict(format!("another VM has the name {name:?}"), suggestion)
}

impl VmCopy<'_> {
    /// The name of the placeholder, and of the volume that brings its disk.
    fn temporary_name(&self) -> String {
        format!("copying-{}", fingerprint(self.name.as_bytes()))
    }

    /// Checks that a VM of the target is the result of the same command.
    async fn check_same(&self, present: &VmView) -> Result<(), CliError> {
        let sites = self.sites;
        let digest = async |context: &Context, vm: &VmView| {
            let disk =
                context.client.export_vm_disk(&vm.project, &vm.id.to_string(), DiskFormat::Digest).await?;
            volume::digest(context, disk).await
        };
        let has_parts = self.image.present.is_some() && self.volumes.iter().all(|it| it.present.is_some());
        if has_parts && Settings::of(present) == self.settings {
            let _progress =
                Progress::start(sites.source.output, &format!("comparing the disk of {}", self.name));
            let there = async { sites.there(digest(&sites.target, present).await) };
            let (original, copy) = tokio::try_join!(digest(sites.source, &self.original), there)?;
            if original == copy {
                return Ok(());
            }
        }
        Err(name_taken(sites, &self.name))
    }

    /// Removes the placeholder and the volumes that are not complete.
    async fn clear(&self) -> Result<(), CliError> {
        let (sites, name) = (self.sites, self.temporary_name());
        let Context { client, project, .. } = &sites.target;
        let found = sites.there(unless(404, client.call(endpoint::GetVm.at((project, &name))).await))?;
        if let Some(vm) = found.filter(|vm| vm.spec.labels.contains_key(COPY_LABEL)) {
            // By its name, which it loses if a late request still completes it.
            if sites
                .there(unless(
                    404,
                    client
                        .call(
                            endpoint::DeleteVm.at((project, &name)).flag("force", true).flag("volumes", true),
                        )
                        .await,
                ))?
                .is_some()
            {
                sites.there(sites.target.vm(&vm.id.to_string()).wait_gone(REMOVAL_TIME).await)?;
            }
        }
        let found = sites.there(unless(404, client.call(endpoint::GetVolume.at((project, &name))).await))?;
        if let Some(disk) = found.filter(|volume| volume.labels.contains_key(COPY_LABEL)) {
            volume::remove(sites, &disk).await?;
        }
        for volume in &self.volumes {
            volume.clear(sites).await?;
        }
        Ok(())
    }

    async fn carry_out(&self) -> Result<VmView, CliError> {
        let sites = self.sites;
        let Context { client, project, .. } = &sites.target;
        self.clear().await?;
        if self.image.present.is_none() {
            // A trial needs an image, but its result hardly depends on which one.
            if let Some(other) = sites.there(client.list_images(project).await)?.items.first() {
                self.choose_node(&other.name).await?;
            }
        }
        let image = self.image.carry_out(sites).await?;
        let node = self.choose_node(&self.image.name).await?;
        let placeholder = self.placeholder(&node);
        let request = self.request(self.temporary_name(), placeholder.clone())?;
        let vm = sites.there(client.create_stopped_vm(project, &request).await)?;
        let id = vm.id.to_string();
        self.copy_disk(&id, &node).await?;
        let mut volumes = vec![];
        for volume in &self.volumes {
            volumes.push(volume.carry_out(sites, Some(&node)).await?);
        }
        self.check_unchanged().await?;
        // The cluster would create an empty volume in place of one that was removed meanwhile.
        for volume in &volumes {
            sites.there(client.call(endpoint::GetVolume.at((project, &volume.id.to_string()))).await)?;
        }
        self.image.check_unchanged(sites, &image).await?;
        // Without the name, the cluster would take the settings of any image with the same files.
        let mut spec = spec_difference(&placeholder.spec, &self.settings.spec);
        merge(&mut spec, json!({ "image": self.image.name }));
        let patch = json!({
            "name": self.name,
            "spec": spec,
            "attachments": difference(&json!(placeholder.attachments), &json!(self.settings.attachments)),
        });
        // Any start or change of the placeholder gives it another generation.
        let options = UpdateOptions { if_generation: Some(vm.generation), ..UpdateOptions::default() };
        sites.there(client.update_vm(project, &id, &patch, options).await)
    }

    fn request(&self, name: String, Settings { spec, attachments }: Settings) -> Result<CreateVm, CliError> {
        let spec = VmSpec { storage: Some(self.storage.clone()), ..spec };
        Ok(CreateVm { id: new_id()?.untyped(), name: Some(name), spec, attachments, chose_node_loss: true })
    }

    /// Asks the target where it would place the complete VM, if that had this image.
    async fn choose_node(&self, image: &str) -> Result<String, CliError> {
        let (sites, mut settings) = (self.sites, self.settings.clone());
        if image != self.image.name {
            (settings.spec.image, settings.spec.entrypoint) = (image.into(), Some(vec![NO_WORKLOAD.into()]));
        }
        for mount in &mut settings.attachments.mounts {
            if let Some(copy) =
                self.volumes.iter().find(|it| it.name() == mount.volume && it.present.is_none())
            {
                (mount.size_mib, mount.storage) = (copy.wanted.size_mib, copy.wanted.storage.clone());
            }
        }
        let request = self.request(self.name.clone(), settings)?;
        let place = sites.there(sites.target.client.explain_vm(&sites.target.project, &request).await)?;
        let reasons =
            place.refused.iter().map(|it| format!("{} ({} of {})", it.constraint, it.nodes, place.nodes));
        sites.there(place.node.clone().ok_or_else(|| CliError::Vm {
            message: format!("no node can take the VM: {}", reasons.collect::<Vec<_>>().join("; ")),
            suggestion: format!("make room, or add --without constraints: {} node ls", sites.command()),
            code: code::NO_CAPACITY,
        }))
    }

    fn placeholder(&self, node: &str) -> Settings {
        let Settings { mut spec, mut attachments } = self.settings.clone();
        (spec.entrypoint, spec.restart) = (Some(vec![NO_WORKLOAD.into()]), Restart::default());
        spec.labels.extend(volume::marked(&self.original.id));
        spec.placement.constraints =
            vec![Constraint { key: "node".into(), is: Condition::Equal(node.into()) }];
        attachments.mounts.clear();
        attachments.shares.clear();
        Settings { spec, attachments }
    }

    /// Gives the placeholder the disk of the original, by way of a volume on its node.
    async fn copy_disk(&self, vm: &str, node: &str) -> Result<(), CliError> {
        let Sites { source, target, .. } = self.sites;
        let id = self.original.id.to_string();
        let disk = source.client.export_vm_disk(&source.project, &id, DiskFormat::Sparse).await?;
        let mut disk = Download::new(source, disk);
        if volume::size_mib(&mut disk, source).await? == 0 {
            return Ok(());
        }
        let wanted = CreateVolume {
            storage: Some(self.storage.clone()),
            node: Some(node.to_owned()),
            labels: volume::marked(&id),
            import: true,
            ..CreateVolume::new(new_id()?, self.temporary_name())
        };
        let carrier = volume::fill(self.sites, &format!("the disk of {}", self.name), disk, wanted).await?;
        let restore = RestoreSnapshot { vm: vm.to_owned(), disk_only: true };
        self.sites.there(
            target.client.restore_snapshot(&target.project, &carrier.id.to_string(), &restore).await,
        )?;
        volume::remove(self.sites, &carrier).await
    }

    /// Disk and volumes are read one after the other, so they fit together only if the VM has not run.
    async fn check_unchanged(&self) -> Result<(), CliError> {
        let (source, before) = (self.sites.source, &self.original);
        let now = source.client.call(endpoint::GetVm.at((&source.project, &before.id.to_string()))).await?;
        if (now.start, now.generation) == (before.start, before.generation) {
            return Ok(());
        }
        Err(CliError::Vm {
            message: format!("the VM {:?} was started or changed during the copy", before.name),
            suggestion: "stop it, and repeat the command".into(),
            code: code::CONFLICT,
        })
    }

    fn note_differences(&self) {
        let (source, Settings { spec, attachments }) = (self.sites.source, &self.settings);
        if spec.image != self.original.spec.image {
            source.note(&format!("The image of the copy has the name {}.", spec.image));
        }
        for (is_used, what) in
            [(!attachments.secrets.is_empty(), "secrets"), (!attachments.shares.is_empty(), "shares")]
        {
            if is_used {
                source.note(&format!(
                    "The copy uses the {what} of {}, whose content may differ.",
                    self.sites.name
                ));
            }
        }
    }
}

//! What a backup stores beside its disks, so that a restore can create everything again. The description of a
//! part has all that its VM needs, so it can be restored even if the rest of the backup is damaged.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use blixard_agent_api::BlobRef;
use blixard_api::application::{APP_LABEL, JOB_APP_LABEL};
use blixard_api::attachments::Attachments;
use blixard_api::backup::SubjectKind;
use blixard_api::vm::{Desired, VmSpec};
use blixard_api::{ProjectStr, VolumeId};
use serde::Deserialize;
use serde_json::Value;

use super::format::{Description, Job, VERSION, Vm, Volume};
use crate::operations::{Api, Failure};
use crate::state::application::rollout::{Author, Baseline};
use crate::state::backup::{BackupRecord, Part};
use crate::state::content::disk_image::DiskImage;
use crate::state::vm::workload;
use crate::state::{DEFAULT_KERNEL, ImageRecord, JobRecord, NodeId, Pins, State, VmRecord, VolumeRecord};

/// What the snapshot of a part has beside the disks. It has secrets, so it has no `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PartContent {
    /// Its description.
    pub description: Vec<u8>,
    /// Images and kernels. Each is stored as a disk with the name from [`blob_name`].
    pub blobs: Vec<BlobRef>,
}

/// The name of an image or a kernel among the disks of a snapshot.
pub(crate) fn blob_name(blob: BlobRef) -> String {
    blob.digest.to_string().replace(':', "-")
}

/// Describes a part as it is now.
pub(crate) async fn part(api: &Api, project: &ProjectStr, part: &Part) -> Result<PartContent, Failure> {
    let mut description = of_part(&api.consensus.replica().state(), project, part)?;
    if let Some(reason) = add_values(api, project, &mut description).await {
        return Err(Failure::unavailable(reason));
    }
    let of_vms = description.vms.values().flat_map(|vm| vm.image.blobs().chain(kernel_blobs(&vm.pins)));
    let of_volumes =
        description.volumes.values().flat_map(|it| &it.root).flat_map(|(_, image)| image.blobs());
    let blobs: BTreeSet<BlobRef> = of_vms.chain(of_volumes).collect();
    let description = serde_json::to_vec(&description).map_err(|_| not_encoded())?;
    Ok(PartContent { description, blobs: blobs.into_iter().collect() })
}

/// Describes what belongs to no part. A secret that no VM needs does not fail the backup if it is lost.
pub(crate) async fn manifest(api: &Api, backup: &BackupRecord) -> Result<Value, Failure> {
    let mut description = of_rest(&api.consensus.replica().state(), backup);
    add_values(api, &backup.project, &mut description).await;
    serde_json::to_value(&description).map_err(|_| not_encoded())
}

/// The images and kernels of the jobs in a result of [`manifest`].
pub(crate) fn manifest_blobs(content: &Value) -> Vec<BlobRef> {
    let mut blobs = BTreeSet::new();
    for job in Description::deserialize(content).unwrap_or_default().jobs.values() {
        blobs.extend(job.image.iter().flat_map(ImageRecord::blobs));
        blobs.extend(job.kernel.iter().flat_map(|kernel| kernel.blobs()));
    }
    blobs.into_iter().collect()
}

pub(super) fn kernel_blobs(pins: &Pins) -> impl Iterator<Item = BlobRef> + use<> {
    [pins.kernel, pins.initramfs].into_iter().chain(pins.module_image)
}

fn not_encoded() -> Failure {
    Failure::internal("cannot encode the description of the backup")
}

/// Decrypts the secrets that a description names. Returns why one of them cannot be decrypted.
async fn add_values(api: &Api, project: &ProjectStr, description: &mut Description) -> Option<String> {
    let mut problem = None;
    for (name, value) in &mut description.secrets {
        let secret = api.consensus.replica().state().secret(project, name).cloned();
        let Some(secret) = secret else { continue };
        match api.open_secret(&secret).await {
            Ok(bytes) => *value = Some(BASE64.encode(bytes)),
            Err(reason) => problem = Some(reason),
        }
    }
    problem
}

fn of_part(state: &State, project: &ProjectStr, part: &Part) -> Result<Description, Failure> {
    let removed = |what: String| Failure::not_found(format!("{what} was removed during the backup"));
    let mut description = Description { version: VERSION, ..Description::default() };
    if part.subject.kind == SubjectKind::Vm {
        let vm = state.vm(part.id).filter(|vm| vm.project == project && vm.desired != Desired::Gone);
        let vm = vm.ok_or_else(|| removed(part.subject.to_string()))?;
        description.vms.insert(part.subject.name.clone(), of_vm(state, vm)?);
        add_needs(state, project, &vm.spec, &vm.attachments, &mut description);
        let shown = vm.shown_attachments();
        for volume in shown.mounts.iter().filter_map(|it| state.volume_named(project, &it.volume)) {
            description.volumes.insert(volume.name.clone(), of_volume(state, volume));
        }
    }
    for (id, name) in part.disks.iter().filter_map(|disk| Some((disk.id, disk.volume.as_ref()?))) {
        let volume = state.volume(VolumeId::from_untyped(id)).filter(|volume| volume.project == project);
        let volume = volume.ok_or_else(|| removed(format!("volume:{name}")))?;
        description.volumes.insert(name.clone(), of_volume(state, volume));
    }
    Ok(description)
}

fn of_rest(state: &State, backup: &BackupRecord) -> Description {
    let (project, subject) = (backup.project.borrowed(), &backup.subject);
    let mut description = Description { version: VERSION, ..Description::default() };
    let members = state.backup_members(project, subject).unwrap_or_default();
    for volume in members.volumes.iter().filter(|volume| !volume.exists) {
        description.volumes.insert(volume.name.clone(), of_volume(state, volume));
    }
    let is_project = subject.kind == SubjectKind::Project;
    let belongs = |application: Option<&String>| {
        is_project || (subject.kind == SubjectKind::Application && application == Some(&subject.name))
    };
    for job in state.jobs_of(project, None).filter(|job| belongs(job.spec.labels.get(JOB_APP_LABEL))) {
        description.jobs.insert(job.name.clone(), of_job(state, job));
        add_needs(state, project, &job.spec, &job.attachments, &mut description);
    }
    for service in
        state.services_of_project(project, None).filter(|it| belongs(it.spec.labels.get(APP_LABEL)))
    {
        description.services.insert(service.name.clone(), service.spec.as_ref().clone());
        add_network(state, project, &service.spec.network, &mut description);
    }
    for name in state.applications_of(project).into_iter().filter(|name| belongs(Some(name))) {
        let revisions = state.applied(project, &name).cloned().collect();
        if let Some(baseline) = state.rollout(project, &name).and_then(|record| record.baseline.as_deref()) {
            description
                .baselines
                .insert(name.clone(), Baseline { author: Author::default(), ..baseline.clone() });
        }
        description.applications.insert(name, revisions);
    }
    if is_project {
        let networks =
            state.networks_of(project).map(|network| (network.own_name().to_owned(), network.clone()));
        description.networks.extend(networks);
        description.secrets.extend(state.secrets_of(project, None).map(|secret| (secret.name.clone(), None)));
    }
    description
}

fn add_network(state: &State, project: &ProjectStr, name: &str, description: &mut Description) {
    if let Some(network) = state.network(&state.network_name(project, name)) {
        description.networks.insert(name.to_owned(), network.as_ref().clone());
    }
}

fn add_needs(
    state: &State,
    project: &ProjectStr,
    spec: &VmSpec,
    attachments: &Attachments,
    to: &mut Description,
) {
    for nic in attachments.nics(spec) {
        add_network(state, project, &nic.network, to);
    }
    to.secrets.extend(attachments.secrets.iter().map(|used| (used.name.clone(), None)));
}

fn node_name(state: &State, node: Option<NodeId>) -> String {
    node.and_then(|node| state.node(node)).map(|node| node.name.clone()).unwrap_or_default()
}

/// The record of the image below a disk. Its copy as ext4 is stored only if the disk lies on that.
fn record_of(state: &State, project: &ProjectStr, image: &DiskImage, fs: &str) -> ImageRecord {
    let same = state.images_in(project).filter(|record| record.blobs().any(|blob| blob == image.blob));
    match same.min_by_key(|record| (record.name != image.name, record.project != project)) {
        Some(record) => {
            ImageRecord { ext4: record.ext4.filter(|it| *it == image.blob), ..record.as_ref().clone() }
        }
        None => ImageRecord::unnamed(project, image.blob, fs, Default::default(), 0),
    }
}

fn of_vm(state: &State, vm: &VmRecord) -> Result<Vm, Failure> {
    let below = state.image_to_back_up(vm).filter(|_| vm.awaited_image().is_none()).ok_or_else(|| {
        Failure::unavailable(format!("a restore or attach of the disk of {:?} has not finished", vm.name))
    })?;
    let (mut spec, mut pins) = (vm.spec.as_ref().clone(), vm.pins.as_ref().clone());
    let (mut workload, mut health) = (vm.workload.clone(), vm.health.clone());
    let image = record_of(state, &vm.project, &below, &pins.image_fs);
    // The VM has got another image for its next start. It comes back with the image of its disk.
    if pins.image != below.blob {
        let image_fs = if image.blob == below.blob { image.fs.clone() } else { "ext4".to_owned() };
        pins = Pins { image: below.blob, image_fs, ..vm.config().pins.clone() };
        spec.image.clone_from(&image.name);
        spec.kernel.clone_from(&vm.config().spec.kernel);
        (workload, health) =
            (workload::effective(&image.config, &spec), workload::health(&image.config, &spec));
    }
    spec.disk_mib = spec.disk_mib.max(state.own_disk(vm).map_or(0, |volume| volume.size_mib));
    let named = state.kernel_for(&vm.project, &image.name, spec.kernel.as_deref());
    let same = state.kernels().filter(|it| (it.kernel, it.initramfs) == (pins.kernel, pins.initramfs));
    let kernel = same.min_by_key(|kernel| kernel.name != named).map(|kernel| kernel.as_ref().clone());
    let addresses = vm.attachments.nics(&vm.spec).into_iter().zip(vm.nics());
    Ok(Vm {
        attachments: vm.shown_attachments().into_owned(),
        kernel_name: named.to_owned(),
        addresses: addresses.map(|(wanted, nic)| (wanted.network, nic.v4)).collect(),
        node: node_name(state, Some(vm.node)),
        ran: vm.desired == Desired::Running
            && !vm.is_rescue()
            && vm.inactive.is_none()
            && (!vm.has_ended() || vm.restarts_by_itself()),
        aged: state.expires_at_ms(vm).is_some(),
        id: Some(vm.id),
        spec,
        workload,
        health,
        pins,
        image,
        kernel,
    })
}

fn of_volume(state: &State, volume: &VolumeRecord) -> Volume {
    let with_record = |image: DiskImage| {
        let record = record_of(state, &volume.project, &image, "erofs");
        (image, record)
    };
    Volume {
        size_mib: volume.size_mib,
        labels: volume.labels.clone(),
        grows: volume.grows,
        shared: volume.shared,
        node: node_name(state, volume.node),
        storage: volume.storage.clone(),
        has_data: volume.exists,
        root: state.image_to_back_up_with(volume).filter(|_| volume.exists).map(with_record),
    }
}

fn of_job(state: &State, job: &JobRecord) -> Job {
    let image = state.image_in(&job.project, &job.spec.image);
    let kernel = state.kernel_for(&job.project, &job.spec.image, job.spec.kernel.as_deref());
    Job {
        spec: job.spec.clone(),
        attachments: job.attachments.clone(),
        settings: job.settings.clone(),
        paused: job.paused,
        image: image.map(|image| ImageRecord { ext4: None, ..image.as_ref().clone() }),
        kernel: state.kernel(kernel).filter(|_| kernel != DEFAULT_KERNEL).map(|it| it.as_ref().clone()),
    }
}

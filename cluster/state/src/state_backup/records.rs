//! Which records an import copies, and how they are added.
//!
//! Revisions of the other cluster mean nothing here, so each record gets the present one.

use std::sync::Arc;

use blixard_api::ProjectStr;
use serde::{Deserialize, Serialize};

use super::StateBackupRefusal;
use crate::access::PoliciesRecord;
use crate::address::{AddressPoolRecord, AddressRecord};
use crate::application::rollout::RolloutRecord;
use crate::backup::TargetRecord;
use crate::job::OutputRecord;
use crate::network::{NetworkRefusal, overlap, short_name, show};
use crate::schedule::ScheduleRecord;
use crate::secret::SecretRecord;
use crate::service::ServiceRecord;
use crate::storage::StorageRecord;
use crate::table::Record;
use crate::{
    ApiTokenRecord, DEFAULT_NETWORK, ImageRecord, JobRecord, KernelRecord, NetworkRecord, NewVolume,
    ProjectRecord, Refusal, Resource, State, VolumeCommand, VolumeRecord,
};

/// The records in one command have about this many bytes.
const BATCH_BYTES: usize = 256 << 10;

/// A record of another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the records describe them")]
pub enum Imported {
    Storage(Arc<StorageRecord>),
    /// The default storage of the cluster.
    DefaultStorage(String),
    /// A volume whose image is on a storage.
    Adopted(Box<VolumeRecord>),
    Network(Arc<NetworkRecord>),
    Project(Arc<ProjectRecord>),
    Secret(Arc<SecretRecord>),
    Notifier(crate::notify::Notifier),
    Token(Arc<ApiTokenRecord>),
    Policies(Arc<PoliciesRecord>),
    Service(Arc<ServiceRecord>),
    Pool(Arc<AddressPoolRecord>),
    Address(Arc<AddressRecord>),
    Target(Arc<TargetRecord>),
    /// A volume that no VM has used yet.
    Volume(Box<NewVolume>),
    /// An image whose content a node has stored.
    Image(Arc<ImageRecord>),
    /// The same for a kernel.
    Kernel(Arc<KernelRecord>),
    Job(Arc<JobRecord>),
    Output(Arc<OutputRecord>),
    Schedule(Arc<ScheduleRecord>),
    Rollout(Arc<RolloutRecord>),
}

impl Imported {
    /// Divides records into commands. Those that take their identity from the revision, or can be refused
    /// while they are added, are alone in one.
    pub fn batches(records: Vec<Self>) -> Vec<Vec<Self>> {
        let (mut batches, mut bytes) = (Vec::<Vec<Self>>::new(), usize::MAX);
        for record in records {
            let is_alone =
                matches!(record, Self::Storage(_) | Self::Network(_) | Self::Pool(_) | Self::Rollout(_));
            let more =
                if is_alone { BATCH_BYTES } else { serde_json::to_vec(&record).map_or(0, |it| it.len()) };
            bytes = bytes.saturating_add(more);
            match batches.last_mut().filter(|_| bytes <= BATCH_BYTES) {
                Some(batch) => batch.push(record),
                None => {
                    batches.push(vec![record]);
                    bytes = more;
                }
            }
        }
        batches
    }
}

fn conflict(what: String) -> impl FnOnce(Refusal) -> StateBackupRefusal {
    |refusal| StateBackupRefusal::Conflict { what, reason: refusal.to_string() }
}

impl State {
    /// The records of this state that an import adds before any VM, in their order.
    pub fn records_before_vms(&self) -> Vec<Imported> {
        // The default network comes first, because the one that it replaces may overlap with the others.
        let (default, others): (Vec<_>, Vec<_>) = self.networks().partition(|it| it.name == DEFAULT_NETWORK);
        let mut all: Vec<Imported> =
            default.into_iter().chain(others).cloned().map(Imported::Network).collect();
        all.extend(self.storages().cloned().map(Imported::Storage));
        all.extend(self.stated_storage(None).map(|name| Imported::DefaultStorage(name.to_owned())));
        all.extend(self.projects.values().cloned().map(Imported::Project));
        all.extend(self.secrets().cloned().map(Imported::Secret));
        all.extend(self.notifiers().map(|it| Imported::Notifier(it.notifier.clone())));
        all.extend(self.api_tokens().cloned().map(Imported::Token));
        all.extend(self.policies.values().cloned().map(Imported::Policies));
        all.extend(self.services().cloned().map(Imported::Service));
        all.extend(self.address_pools.values().cloned().map(Imported::Pool));
        all.extend(self.addresses.values().cloned().map(Imported::Address));
        all.extend(self.backup_targets().cloned().map(Imported::Target));
        all
    }

    /// The records of this state that refer to VMs and volumes, or create them.
    pub fn records_after_vms(&self) -> Vec<Imported> {
        let mut all: Vec<Imported> = self.jobs().cloned().map(Imported::Job).collect();
        all.extend(self.job_outputs.values().cloned().map(Imported::Output));
        all.extend(self.schedules.values().cloned().map(Imported::Schedule));
        all.extend(self.rollouts().cloned().map(Imported::Rollout));
        all
    }

    /// The image of this cluster that has the owner and the name of an imported one.
    pub fn namesake_of(&self, image: &ImageRecord) -> Option<&Arc<ImageRecord>> {
        self.images.get(&image.key())
    }

    /// Adds the records of one command.
    pub(super) fn add_imported(
        &mut self,
        records: &[Imported],
        now_ms: u64,
    ) -> Result<(), StateBackupRefusal> {
        for record in records {
            if let Imported::Service(it) = record {
                let free = it.spec.ports.iter().try_for_each(|port| self.check_mesh_ports(port));
                free.map_err(conflict(format!("the service {:?}", it.name)))?;
            }
        }
        records.iter().try_for_each(|record| self.add_record(record, now_ms))
    }

    /// Adds a record unless the cluster has its key.
    fn add_record(&mut self, record: &Imported, now_ms: u64) -> Result<(), StateBackupRefusal> {
        let revision = self.revision;
        match record {
            Imported::Network(it) => {
                self.add_network(it).map_err(conflict(format!("the network {:?}", it.name)))?
            }
            // An operator may have added a storage with this name in place of a lost one.
            Imported::Storage(it) if self.storage(&it.name).is_none() => self
                .add_storage(&it.name, &it.pool)
                .map_err(Refusal::from)
                .map_err(conflict(format!("the storage {:?}", it.name)))?,
            Imported::DefaultStorage(name) if self.storage(name).is_some() => {
                if self.cluster().is_some_and(|cluster| cluster.storage.is_none()) {
                    self.set_cluster_storage(Some(name.clone()));
                }
            }
            Imported::Project(it) if !self.projects.contains_key(&it.name) => {
                self.import_project(it);
            }
            Imported::Secret(it) if !self.secrets.contains_key(&it.key()) => {
                self.import_secret(it);
            }
            Imported::Notifier(it) if !self.notifiers.contains_key(&it.name) => self.put_notifier(it),
            Imported::Token(it) if !self.api_tokens.contains_key(&it.name) => {
                self.import_api_token(it);
            }
            Imported::Policies(it) if !self.policies.contains_key(&it.project) => {
                self.import_policies(it);
            }
            Imported::Service(it) if !self.services.contains_key(&it.key()) => {
                self.put_service(ServiceRecord { touched: revision, ..ServiceRecord::clone(it) });
            }
            Imported::Pool(it) if !self.address_pools.contains_key(&it.name) => {
                self.put_pool(it)
                    .map_err(Refusal::from)
                    .map_err(conflict(format!("the address pool {:?}", it.name)))?;
            }
            Imported::Address(it) if !self.addresses.contains_key(&it.address) => {
                self.give_address(it.address, it.pool.clone(), &it.project, &it.target);
            }
            Imported::Target(it) if !self.backup_targets.contains_key(&it.name) => {
                self.import_target(it, now_ms)
            }
            // The report names a volume or an image that was refused.
            Imported::Volume(it) => drop(self.run_volume(&VolumeCommand::Create(it.clone()), now_ms)),
            Imported::Adopted(it) => drop(self.adopt_stored(it)),
            Imported::Image(it) if self.namesake_of(it).is_none() => {
                drop(self.put_image(ImageRecord::clone(it)))
            }
            Imported::Kernel(it) if self.kernel(&it.name).is_none() => {
                drop(self.put_kernel(KernelRecord::clone(it)))
            }
            Imported::Job(it) if !self.jobs.contains_key(&it.id) => self.import_job(it, now_ms),
            Imported::Output(it)
                if !self.job_outputs.contains_key(&it.key())
                    && self.jobs.get(&it.job).is_some_and(|job| job.run(it.run).is_some()) =>
            {
                self.import_output(it);
            }
            Imported::Schedule(it) if !self.schedules.contains_key(&it.key()) => {
                self.import_schedule(it);
            }
            Imported::Rollout(it) if !self.rollouts.contains_key(&it.key()) => self.import_rollout(it),
            _ => {}
        }
        Ok(())
    }

    fn add_network(&mut self, network: &NetworkRecord) -> Result<(), Refusal> {
        let name = &network.name;
        let is_unused = self.vms_in(name) == 0 && self.services_in(name).next().is_none();
        if self.networks.contains_key(name) && !(name == DEFAULT_NETWORK && is_unused) {
            return Ok(());
        }
        for subnet in network.subnets() {
            self.check_outside_pools(subnet)?;
            self.check_outside_mesh(subnet)?;
            let mut others = self.networks().filter(|other| other.name != *name);
            if let Some((other, it)) =
                others.find_map(|it| Some((it.subnets().find(|own| overlap(*own, subnet))?, it)))
            {
                let (subnet, other, network) = (show(subnet), show(other), it.name.clone());
                return Err(NetworkRefusal::Overlap { subnet, other, network }.into());
            }
        }
        // A later network of this cluster could get the same short name as one of the other cluster.
        let short_name =
            if network.short_name.is_empty() { String::new() } else { short_name(name, self.revision) };
        self.put_network(NetworkRecord { short_name, ..network.clone() });
        self.note_version(Resource::Network(name.clone()));
        Ok(())
    }

    /// A volume of these mounts that the cluster does not have.
    pub(crate) fn lacks_volume<'a>(
        &self,
        project: &ProjectStr,
        attachments: &'a blixard_api::attachments::Attachments,
    ) -> Option<&'a str> {
        let mut names = attachments.mounts.iter().map(|mount| mount.volume.as_str());
        names.find(|name| self.volume_named(project, name).is_none())
    }
}

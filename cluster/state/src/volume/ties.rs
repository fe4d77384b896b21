//! Which local volumes will be used together, and so must be on one node.
//!
//! VMs, jobs and the services of applications tie their volumes, also while they have no VM. Only proposers
//! ask for ties. They name the result in their commands, so that no member derives it from its own rules.

use std::collections::{BTreeSet, VecDeque};

use blixard_api::ProjectStr;
use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::{ApplicationSpec, DiskData, ServiceSpec};
use blixard_api::attachments::Attachments;
use blixard_api::mounts::ANONYMOUS_SUFFIX;
use blixard_api::placement::Constraint;
use blixard_api::storage::named;
use blixard_api::vm::{Desired, VmSpec};

use crate::application::rollout::RolloutRecord;
use crate::{MountNeeds, NodeId, State, VolumeRecord, VolumeRefusal};

/// A volume with a node that is used together with another one.
#[derive(Debug, Clone)]
pub struct Partner<'a> {
    /// The volume.
    pub volume: &'a VolumeRecord,
    /// Its node.
    pub node: NodeId,
    /// What uses it, such as `the job "report"`.
    pub user: String,
}

/// What some volumes are used with, directly or through volumes that have no node yet.
#[derive(Debug, Default)]
pub struct Partners<'a> {
    /// The volumes that have a node, the nearest first.
    pub placed: Vec<Partner<'a>>,
    /// The names of those that have none, or do not exist yet.
    pub unplaced: Vec<String>,
    /// What their users ask of the node.
    constraints: Vec<&'a Constraint>,
}

/// Something that mounts these volumes in one VM.
struct Use<'a> {
    user: String,
    volumes: Vec<String>,
    constraints: &'a [Constraint],
}

fn mounted(attachments: &Attachments) -> impl Iterator<Item = &String> {
    attachments.mounts.iter().map(|mount| &mount.volume)
}

/// The newest order may name only some services, and the baseline lacks those of a running rollout.
fn files(record: &RolloutRecord) -> impl Iterator<Item = &ApplicationSpec> {
    std::iter::once(&record.order.application).chain(record.baseline.iter().map(|it| &it.application))
}

/// The VMs whose anonymous volumes are tied. Replicas without a common volume are independent.
fn with_anonymous(service: &ServiceSpec) -> impl Iterator<Item = &String> {
    service.vms.iter().filter(|_| service.fresh_root && !service.attachments.mounts.is_empty())
}

fn uses_in<'a>(file: &'a ApplicationSpec, volume: &str) -> Vec<Use<'a>> {
    let user = |name: &str| format!("the service {name:?} of {:?}", file.name);
    let (owner, mut uses) = (volume.strip_suffix(ANONYMOUS_SUFFIX), Vec::new());
    for service in file.services.iter().chain(&file.jobs) {
        let is_anonymous = owner.is_some_and(|owner| with_anonymous(service).any(|vm| vm == owner));
        if is_anonymous || mounted(&service.attachments).any(|name| name == volume) {
            let anonymous = with_anonymous(service).map(|vm| format!("{vm}{ANONYMOUS_SUFFIX}"));
            let volumes = mounted(&service.attachments).cloned().chain(anonymous).collect();
            let constraints = service.spec.placement.constraints.as_slice();
            uses.push(Use { user: user(&service.name), volumes, constraints });
        }
    }
    for (name, service) in &file.inactive {
        // The client gives folders their volumes only in the services that take part.
        let folders = file.volumes.iter().filter(|it| it.folder).map(|it| &it.name);
        let has_folders = service.data_on_disk == Some(DiskData::Folder);
        let all = service.volumes.iter().chain(has_folders.then_some(folders).into_iter().flatten());
        if all.clone().any(|name| name == volume) {
            uses.push(Use { user: user(name), volumes: all.cloned().collect(), constraints: &[] });
        }
    }
    uses
}

impl VolumeRecord {
    /// Whether it binds its users to a node. A stored volume follows them, and a snapshot has none.
    pub(crate) fn binds(&self) -> bool {
        self.storage.is_none() && !self.snapshot
    }
}

impl State {
    fn uses<'a>(&'a self, project: &'a ProjectStr, volume: &str) -> Vec<Use<'a>> {
        let of = |user: String, spec: &'a VmSpec, attachments: &Attachments| Use {
            user,
            volumes: mounted(attachments).cloned().collect(),
            constraints: &spec.placement.constraints,
        };
        let vms = self.users_of(project, volume).filter(|vm| vm.desired != Desired::Gone);
        let mut uses: Vec<_> =
            vms.map(|vm| of(format!("the VM {:?}", vm.name), &vm.spec, &vm.attachments)).collect();
        // A job that has ended can be run again.
        let jobs = self.jobs_of(project, None).filter(|job| mounted(&job.attachments).any(|it| it == volume));
        uses.extend(jobs.map(|job| of(format!("the job {:?}", job.name), &job.spec, &job.attachments)));
        for record in self.rollouts().filter(|record| record.project == project) {
            uses.extend(files(record).flat_map(|file| uses_in(file, volume)));
        }
        uses
    }

    /// The volumes of an application whose users the cluster does not know. Its file may mount any of them
    /// together.
    fn unknown_use<'a>(&'a self, project: &'a ProjectStr, application: &str) -> Use<'a> {
        let all = self.volumes_of(project, None).filter(|it| it.node.is_some());
        let own = all.filter(|it| it.labels.get(APP_LABEL).is_some_and(|name| name == application));
        let volumes = own.filter(|it| self.uses(project, &it.name).is_empty()).map(|it| it.name.clone());
        Use { user: format!("the application {application:?}"), volumes: volumes.collect(), constraints: &[] }
    }

    /// What the volumes with these names are used with. They need not exist.
    pub fn partners<'a>(&'a self, project: &'a ProjectStr, names: &[&str]) -> Partners<'a> {
        let mut next: VecDeque<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut seen: BTreeSet<String> = next.iter().cloned().collect();
        let (mut found, mut applications) = (Partners::default(), BTreeSet::new());
        while let Some(name) = next.pop_front() {
            let mut uses = self.uses(project, &name);
            let placed = self.volume_named(project, &name).filter(|it| it.node.is_some());
            if let Some(application) = placed.and_then(|it| it.labels.get(APP_LABEL))
                && uses.is_empty()
                && applications.insert(application)
            {
                uses.push(self.unknown_use(project, application));
            }
            for Use { user, volumes, constraints } in uses {
                found.constraints.extend(constraints);
                for other in volumes.into_iter().filter(|other| seen.insert(other.clone())) {
                    match self.volume_named(project, &other).map(|volume| (volume, volume.node)) {
                        Some((volume, _)) if !volume.binds() => {}
                        Some((volume, Some(node))) => {
                            found.placed.push(Partner { volume, node, user: user.clone() });
                        }
                        _ => {
                            found.unplaced.push(other.clone());
                            next.push_back(other);
                        }
                    }
                }
            }
        }
        found
    }

    /// The node that a volume should get because of the volumes that it is used with, unless that is lost.
    pub fn tied_node(&self, project: &ProjectStr, name: &str) -> Option<NodeId> {
        let mut nodes = self.partners(project, &[name]).placed.into_iter().map(|partner| partner.node);
        nodes.find(|node| self.node(*node).is_some_and(|node| node.works()))
    }

    /// Limits the nodes of a new VM, so that the volumes which it gives a node can be used with their
    /// partners. Returns the reason if that leaves one node. The VM's own constraints take precedence.
    pub fn follow_ties(
        &self,
        project: &ProjectStr,
        (spec, attachments): (&VmSpec, &Attachments),
        needs: &mut MountNeeds,
    ) -> Option<String> {
        let local =
            attachments.mounts.iter().filter(|mount| match self.volume_named(project, &mount.volume) {
                Some(volume) => volume.binds(),
                None => named(mount.storage.as_deref().or(spec.storage.as_deref())).is_none(),
            });
        let names: Vec<&str> = local.map(|mount| mount.volume.as_str()).collect();
        if needs.node.is_some() || names.is_empty() {
            return None;
        }
        let partners = self.partners(project, &names);
        let mut nodes: Vec<NodeId> = self.nodes().map(|node| node.id).collect();
        nodes.retain(|node| needs.serving.is_empty() || needs.serving.contains(node));
        nodes.retain(|node| spec.placement.constraints.iter().all(|it| self.satisfies(*node, it)));
        let nearest = partners.placed.iter().find(|partner| nodes.contains(&partner.node));
        if let Some(Partner { volume, node, user }) = nearest {
            needs.node = Some(*node);
            let (name, node) = (&volume.name, self.node_name(*node));
            return Some(format!("its volumes must be with {name:?} on node {node}, because of {user}"));
        }
        let before = nodes.len();
        nodes.retain(|node| partners.constraints.iter().all(|it| self.satisfies(*node, it)));
        if (1..before).contains(&nodes.len()) {
            (needs.serving, needs.is_narrowed) = (nodes, true);
        }
        None
    }

    fn satisfies(&self, node: NodeId, constraint: &Constraint) -> bool {
        self.view.node(node).is_some_and(|node| constraint.holds(node.info.label(&constraint.key)))
    }

    /// A job that mounts this volume, and could not run on that node.
    pub(crate) fn job_kept_from(&self, volume: &VolumeRecord, node: NodeId) -> Option<String> {
        let all = self.jobs_of(&volume.project, None).filter(|job| job.creates_vms());
        let mut jobs = all.filter(|job| mounted(&job.attachments).any(|name| *name == volume.name));
        let kept = jobs.find(|job| {
            let shares = &job.attachments.shares;
            !job.spec.placement.constraints.iter().all(|it| self.satisfies(node, it))
                || (!shares.is_empty() && self.nodes_with(&job.project, shares, Some(node)).is_err())
        });
        kept.map(|job| job.name.clone())
    }

    /// Checks that the local volumes of a VM that does not exist yet are on one node.
    ///
    /// # Errors
    /// [`VolumeRefusal::Apart`].
    pub fn check_together(
        &self,
        project: &ProjectStr,
        attachments: &Attachments,
    ) -> Result<(), VolumeRefusal> {
        let volumes = mounted(attachments).filter_map(|name| self.volume_named(project, name));
        let mut placed = volumes.filter(|it| it.binds()).filter_map(|it| Some((&it.name, it.node?)));
        let Some((volume, node)) = placed.next() else { return Ok(()) };
        let Some((other, other_node)) = placed.find(|(_, there)| *there != node) else { return Ok(()) };
        Err(VolumeRefusal::Apart {
            volume: volume.clone(),
            node: self.node_name(node),
            other: other.clone(),
            other_node: self.node_name(other_node),
        })
    }

    /// Whether a rollout says how several existing volumes are used. It may be the only record that does.
    pub fn describes_volumes(&self, record: &RolloutRecord) -> bool {
        let volumes = self.volumes_of(&record.project, None).filter(|it| it.binds());
        volumes.filter(|it| files(record).any(|file| !uses_in(file, &it.name).is_empty())).nth(1).is_some()
    }
}

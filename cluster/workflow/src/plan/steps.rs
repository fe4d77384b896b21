//! Turns a plan into the steps of a rollout.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;

use blixard_api::application_spec::{ApplicationSpec, SERVICE, ServiceSpec, Until};
use blixard_api::health::HealthState;
use blixard_api::removal::KeepDisk;
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::{Creation, Disposal, Order, Step, Task, Trials, VmTask};
use blixard_api::vm::{Desired, VmView};
use blixard_api::volume::{NamedVolume, VolumeView};
use blixard_api::{ProjectName, VmId, VolumeId};
use sha2::{Digest, Sha256};

use super::compare::{Action, Plan, VmChange};
use super::disks::disposal;
use super::patch::Template;
use super::present::Present;
use super::rounds::{Leaders, Part, Round, Rounds, Tie, together};
use super::sharing::{self, has_local_port};
use super::stages::{self, Changed};
use super::{anonymous, inherit, jobs, links};
use crate::exit::{ended, runs, works};
use crate::upgrade::NodeLoss;

/// What the steps depend on besides the plan.
#[derive(Debug, Default)]
pub struct Facts {
    /// The project.
    pub project: ProjectName,
    /// Which VMs have given up their disks. Only plans that remove VMs need it.
    pub node_loss: NodeLoss,
    /// The newest disk with data that each new VM has left earlier.
    pub earlier_disks: Vec<VolumeView>,
    /// Kept disks use a part of the quota, so VMs that have fitted before may no longer fit.
    pub kept_disks_count: bool,
    /// No two services may share a round.
    pub one_service_at_a_time: bool,
    /// The time for new ids, in milliseconds of Unix time.
    pub now_ms: u64,
    /// Random bits for new ids.
    pub seed: u128,
}

/// The steps that carry out a plan. `trials` are those that an earlier rollout has left.
pub fn steps(order: &Order, present: &Present, plan: &Plan<'_>, trials: &Trials, facts: &Facts) -> Vec<Step> {
    let leaving: HashSet<VmId> = plan.leaving().iter().map(|vm| vm.id).collect();
    let stays = |vm: &&VmView| vm.desired != Desired::Gone && !leaving.contains(&vm.id);
    let on_trial = present.vms.iter().filter(|vm| trials.contains_key(&vm.id)).filter(stays).collect();
    let mut list = List { order, present, facts, trials, on_trial, steps: vec![] };
    if order.goal == Goal::Remove {
        list.jobs(plan);
        list.balancers(plan);
        list.removals(plan);
        list.remove_resources(plan);
    } else {
        list.create_resources(plan);
        let has_changes =
            !plan.services.is_empty() || !plan.jobs.put.is_empty() || !plan.balancers.created.is_empty();
        let removes = !leaving.is_empty() || !plan.balancers.removed.is_empty();
        let may_lose = removes && has_changes;
        // A refusal of a later VM or job would leave a part of a compose file running, or volumes apart.
        let mut entries = plan.services.iter().map(|it| it.0).chain(plan.jobs.put.iter().map(|it| it.0));
        let may_halt = plan.services.len() + plan.jobs.put.len() > 1
            && (order.application.together || entries.any(|it| !it.attachments.mounts.is_empty()));
        // A balancer changes after its VMs, so its refusal would leave it leading to their old ports.
        if may_lose || may_halt || !plan.balancers.changed.is_empty() || facts.kept_disks_count {
            list.add(&order.application.name, Task::CheckSteps);
        }
        list.balancers(plan);
        // New VMs may need their ports and volumes.
        list.removals(plan);
        list.together(
            plan.other_grace.iter().map(|vm| (vm.name.as_str(), Task::Vm(vm.id, VmTask::StoreGrace))),
        );
        list.services(plan);
        list.jobs(plan);
    }
    // Their services do not take part, but their changes must still be checked or taken back.
    let mut unchecked = std::mem::take(&mut list.on_trial);
    unchecked.retain(|vm| trials.get(&vm.id).is_some_and(|trial| trial.before.is_some()));
    list.together(unchecked.iter().map(|vm| (vm.name.as_str(), Task::Vm(vm.id, VmTask::Verify))));
    // A round has only such tasks or none, so no step joins another round.
    list.steps.retain(|step| !(order.options.no_start && needs_start(&step.task)));
    list.steps
}

/// Whether a task starts a VM, or needs one that runs.
fn needs_start(task: &Task) -> bool {
    use VmTask::{AwaitReady, CheckReplicas, CopyFiles, PrepareChange, Start, Verify, VerifyChange};
    matches!(
        task,
        Task::AwaitService(_)
            | Task::AwaitClient
            | Task::Vm(
                _,
                Start(_)
                    | CopyFiles
                    | AwaitReady
                    | CheckReplicas
                    | PrepareChange
                    | VmTask::PrepareReplacement(_)
                    | Verify
                    | VerifyChange
            )
    )
}

/// The VMs that these steps remove without deleting their disks.
pub fn with_kept_disks(steps: &[Step]) -> Vec<&str> {
    let keeps =
        |step: &&Step| matches!(step.task, Task::Vm(_, VmTask::Remove(disk)) if disk != Disposal::Delete);
    steps.iter().filter(keeps).map(|step| step.name.as_str()).collect()
}

struct List<'a> {
    order: &'a Order,
    present: &'a Present,
    facts: &'a Facts,
    trials: &'a Trials,
    /// The VMs on trial that no step checks yet.
    on_trial: Vec<&'a VmView>,
    steps: Vec<Step>,
}

impl<'a> List<'a> {
    fn add(&mut self, name: &str, task: Task) {
        self.together([(name, task)]);
    }

    fn together<'n>(&mut self, tasks: impl IntoIterator<Item = (&'n str, Task)>) {
        self.steps.extend(together(tasks.into_iter().map(|(name, task)| (name.to_owned(), task))));
    }

    /// The random part of the id of a new object.
    fn bits(&self, kind: &str, name: &str) -> u128 {
        let digest = Sha256::digest(format!("{}/{kind}/{name}", self.facts.seed));
        digest.iter().take(16).fold(0, |bits, byte| (bits << 8) | u128::from(*byte))
    }

    fn new_vm(&self, name: &str) -> VmId {
        VmId::from_parts(self.facts.now_ms, self.bits("vm", name))
    }

    fn new_volume(&self, name: &str) -> VolumeId {
        VolumeId::from_parts(self.facts.now_ms, self.bits("volume", name))
    }

    fn disposal(&self, vm: &VmView) -> Disposal {
        disposal(self.order, vm, &self.present.images, self.facts.node_loss)
    }

    fn create_resources(&mut self, plan: &Plan<'_>) {
        for network in &plan.networks {
            self.add(&network.name, Task::CreateNetwork);
        }
        for network in &plan.changed_networks {
            self.add(&network.name, Task::SetInternal(network.internal));
        }
        self.together(plan.volumes.iter().map(|(volume, _, size)| (*volume, Task::GrowVolume(*size))));
        if plan.quota.is_some() {
            self.add(&self.facts.project, Task::SetQuota);
        }
        // After the quota, which may have been too low for them.
        for (volume, bound_ms) in &plan.standbys {
            self.add(volume, Task::SetStandby(*bound_ms));
        }
        let names = plan.new_volumes.iter().map(|volume| volume.name.as_str());
        self.together(Vec::from_iter(names.map(|name| (name, Task::CreateVolume(self.new_volume(name))))));
    }

    fn remove_resources(&mut self, plan: &Plan<'_>) {
        let (wanted, project) = (&self.order.application, self.facts.project.borrowed());
        let networks = super::networks::to_remove(wanted).into_iter().map(|name| (name, Task::RemoveNetwork));
        let volumes =
            plan.removed_volumes.iter().map(|volume| (volume.name.as_str(), Task::RemoveVolume(volume.id)));
        self.together(
            networks.chain(volumes).chain(wanted.quota.map(|_| (project.as_str(), Task::RemoveQuota))),
        );
    }

    /// A new balancer comes before the changes of its VMs, so that it protects their clients.
    fn balancers(&mut self, plan: &Plan<'_>) {
        for name in &plan.balancers.yielding {
            self.add(name, Task::FreePorts);
        }
        let removed = plan.balancers.removed.iter();
        self.together(removed.map(|(name, service)| (name.as_str(), Task::RemoveBalancer(service.clone()))));
        let created = plan.balancers.created.iter().map(|name| (name.as_str(), Task::CreateBalancer));
        // Two balancers may take ports from the same VM, and each stores all ports that the VM keeps.
        if self.present.vms.iter().any(|vm| vm.attachments.ports.len() > 1) {
            created.for_each(|(name, task)| self.add(name, task));
        } else {
            self.together(created);
        }
    }

    fn jobs(&mut self, plan: &Plan<'_>) {
        for (job, exists) in &plan.jobs.put {
            self.add(jobs::name(job), if *exists { Task::ChangeJob } else { Task::CreateJob });
        }
        self.together(plan.jobs.removed.iter().map(|job| (job.as_str(), Task::RemoveJob)));
    }

    /// Services that others depend on are removed last.
    fn removals(&mut self, plan: &Plan<'_>) {
        let stages = stages::by_dependencies(&self.order.application);
        // VMs that are not in the file may depend on any service.
        let place =
            |vm: &VmView| vm.spec.labels.get(SERVICE).and_then(|name| stages.get(name.as_str())).map(Reverse);
        let mut removed = plan.removed.clone();
        removed.sort_by_key(|vm| place(vm));
        for vms in removed.chunk_by(|one, other| place(one) == place(other)) {
            let tasks =
                vms.iter().map(|vm| (vm.name.as_str(), Task::Vm(vm.id, VmTask::Remove(self.disposal(vm)))));
            self.together(tasks.collect::<Vec<_>>());
        }
        self.together(
            plan.vanishing.iter().map(|vm| (vm.name.as_str(), Task::Vm(vm.id, VmTask::AwaitRemoval))),
        );
        let deletes = self.order.goal == Goal::Remove && self.order.options.volumes;
        let removed: HashSet<&String> = removed.iter().map(|vm| &vm.name).collect();
        let released = plan.released_volumes.iter().map(|NamedVolume { id, name, used_by, .. }| {
            // Another service may have it through `volumes_from`.
            let deletes = deletes && used_by.iter().all(|user| removed.contains(&user.vm));
            let task =
                if deletes { Task::RemoveVolume(*id) } else { Task::KeepVolume(self.new_volume(name)) };
            (name.as_str(), task)
        });
        self.together(Vec::from_iter(released));
    }

    fn services<'p>(&mut self, plan: &Plan<'p>)
    where
        'a: 'p,
    {
        let (wanted, mut begun) = (&self.order.application, vec![]);
        let planned: HashSet<&String> = plan.services.iter().map(|(service, _)| &service.name).collect();
        let mut new = NewVms::of(wanted, self.present);
        let stages = stages::of_plan(wanted, plan, |changed| self.needs_own_stage(changed));
        for stage in stages {
            let mut rounds = Rounds::default();
            self.dependencies(&stage, &planned, &mut rounds);
            new.leaders = Leaders::default();
            for (service, changes) in stage {
                begun.extend(self.creations(service, changes, &mut new, &mut rounds));
                for change in changes {
                    match change.action {
                        Action::Start(view) => {
                            rounds.add(Round::Start, change.vm, Task::Vm(view.id, VmTask::Start(view.start)));
                            begun.push((change.vm, view.id));
                        }
                        // Its change starts it without a trial.
                        Action::Change(view, _) if !runs(view) => begun.push((change.vm, view.id)),
                        _ => {}
                    }
                }
                self.updates(service, changes, &mut rounds);
                // If their change fails, the VMs keep their network and the ports on which they listen.
                for (at, name) in plan.balancers.changed.get(&service.name).into_iter().flatten().enumerate()
                {
                    rounds.add(Round::Balancer(at), name, Task::ChangeBalancer);
                }
            }
            self.steps.extend(rounds.into_steps());
        }
        self.together(begun.into_iter().map(|(name, id)| (name, Task::Vm(id, VmTask::AwaitReady))));
    }

    /// If a replacement ends in a later round, the failure of another service would leave it down.
    fn needs_own_stage(&self, (service, changes): Changed<'_, '_>) -> bool {
        let is_slow = |change: &VmChange<'_>| match change.action {
            Action::Replace(old, _) => !service.files.is_empty() || self.renews_volume(service, old),
            _ => false,
        };
        self.facts.one_service_at_a_time || changes.iter().any(is_slow)
    }

    fn renews_volume(&self, service: &ServiceSpec, old: &VmView) -> bool {
        let options = &self.order.options;
        options.renew_anonymous
            && options.selects(&service.name)
            && self.present.volumes.contains_key(&anonymous::volume_of(&old.name))
    }

    /// Waits for what the services of a stage depend on, once for all of them.
    fn dependencies(&self, stage: &[Changed<'_, '_>], planned: &HashSet<&String>, rounds: &mut Rounds) {
        let mut awaited = BTreeMap::<&String, Vec<Until>>::new();
        for (service, changes) in stage {
            for after in &service.after {
                let is_needed = !changes.is_empty() || self.order.options.rerun.contains(&after.service);
                // Scaling neither starts nor mends other services, so it would wait for them in vain.
                let is_possible = self.order.goal != Goal::Scale || planned.contains(&after.service);
                let known = awaited.entry(&after.service).or_default();
                if is_needed && is_possible && !known.contains(&after.until) {
                    known.push(after.until);
                    rounds.add(Round::AwaitServices, &after.service, Task::AwaitService(after.until));
                }
            }
        }
    }

    fn creations<'p>(
        &self,
        service: &ServiceSpec,
        changes: &[VmChange<'p>],
        all: &mut NewVms<'_>,
        rounds: &mut Rounds,
    ) -> Vec<(&'p str, VmId)> {
        let new = changes.iter().filter(|change| matches!(change.action, Action::Create));
        let new: Vec<(&str, VmId)> = new.map(|change| (change.vm, self.new_vm(change.vm))).collect();
        if new.is_empty() {
            return new;
        }
        let (disks, together) = (&self.facts.earlier_disks, self.order.application.together);
        let (is_first, spreads) = (std::mem::take(&mut all.is_first), self.present.spreads());
        let ties = [
            (together && (!spreads || !disks.is_empty())).then_some(Tie::Application),
            all.linked.get(&service.name).copied().filter(|_| !spreads).map(Tie::Linked),
            all.sharers.get(&service.name).copied().map(Tie::Files),
            has_local_port(&service.attachments).then_some(Tie::LocalPorts),
        ];
        let round = all.leaders.round(&Vec::from_iter(ties.into_iter().flatten()));
        // Further replicas get the scopes of those that exist.
        let ports = all.models.get(&service.name).map(|vm| vm.attachments.ports.clone()).unwrap_or_default();
        for (at, (name, id)) in new.iter().enumerate() {
            // If the disks are outside the mesh, the other VMs of a compose file follow the first one there.
            let follows = together && (!spreads || (is_first && at == 0));
            let disk = disks.iter().find(|disk| disk.vm_name == *name).or(disks.first().filter(|_| follows));
            let creation = Creation {
                disk_node: disk.map(|disk| disk.node.clone()),
                ports: ports.clone(),
                ..Creation::default()
            };
            // The first one may decide the node of the others.
            rounds.add(Round::Create(round + at.min(1)), name, Task::Vm(*id, VmTask::Create(creation)));
        }
        if !service.files.is_empty() {
            rounds.add(Round::AwaitFiles, &service.name, Task::AwaitClient);
            new.iter()
                .for_each(|(name, id)| rounds.add(Round::CopyFiles, name, Task::Vm(*id, VmTask::CopyFiles)));
        }
        new
    }

    /// One VM after the other. Those that serve are the last to get a configuration that may not work.
    fn updates(&mut self, service: &ServiceSpec, changes: &[VmChange<'_>], rounds: &mut Rounds) {
        let on_trial: Vec<&VmView> =
            self.on_trial.extract_if(.., |vm| service.vms.contains(&vm.name)).collect();
        let mut updated = vec![];
        for change in changes {
            match change.action {
                Action::Change(view, _) => updated.push((view, false)),
                Action::Replace(view, _) => updated.push((view, true)),
                Action::Create | Action::Start(_) => {}
            }
        }
        for vm in on_trial.iter().filter(|vm| updated.iter().all(|(view, _)| view.id != vm.id)) {
            // The earlier rollout may have ended between the change and the start.
            if self
                .trials
                .get(&vm.id)
                .is_some_and(|trial| vm.start == trial.start && vm.generation > trial.generation)
                && ended(vm)
            {
                rounds.add(Round::Start, &vm.name, Task::Vm(vm.id, VmTask::Start(vm.start)));
            }
            rounds.add(Round::VerifyEarlier, &vm.name, Task::Vm(vm.id, VmTask::Verify));
        }
        updated.sort_by_key(|(view, _)| {
            let is_healthy = view.health.as_ref().is_none_or(|health| health.state == HealthState::Healthy);
            (on_trial.iter().all(|vm| vm.id != view.id), works(view), is_healthy)
        });
        for (number, (view, is_replaced)) in updated.into_iter().enumerate() {
            let mut add = |part, name: &str, task| rounds.add(Round::Update(number, part), name, task);
            if is_replaced {
                self.replacement(service, view, add);
                continue;
            }
            add(Part::Prepare, &view.name, Task::Vm(view.id, VmTask::PrepareChange));
            add(Part::Change, &view.name, Task::Vm(view.id, VmTask::Change(view.start)));
            add(Part::Verify, &view.name, Task::Vm(view.id, VmTask::VerifyChange));
        }
    }

    fn replacement(&self, service: &ServiceSpec, old: &VmView, mut add: impl FnMut(Part, &str, Task)) {
        let (id, has_files) = (self.new_vm(&old.name), !service.files.is_empty());
        let disk = match self.disposal(old) {
            // A failed trial goes back to it.
            Disposal::Delete if service.fresh_root => Disposal::Keep(KeepDisk::Fallback),
            other => other,
        };
        let keeps_address = old.spec.network == service.spec.network && service.attachments.address.is_none();
        let options = &self.order.options;
        let template = Template::of(self.order, service);
        // `--force-recreate` is the way back to exactly what the file says.
        let inherits = service.fresh_root && !(options.force_recreate && options.selects(&service.name));
        let creation = Creation {
            spec: inherits.then(|| Box::new(inherit::settings(template, old))),
            replaces: true,
            ports: old.attachments.ports.clone(),
            address: old.addresses.iter().copied().find(IpAddr::is_ipv4).filter(|_| keeps_address),
            disk_node: old
                .node
                .clone()
                .filter(|_| matches!(disk, Disposal::Keep(_)) || has_local_port(&old.attachments)),
        };
        // The exit code of work is its result, and no reason to run the earlier version again.
        let is_tried = runs(old) || self.trials.get(&old.id).is_some_and(|trial| trial.before.is_some());
        let (name, volume) = (old.name.as_str(), anonymous::volume_of(&old.name));
        if service.vms.len() > 1 {
            add(Part::CheckReplicas, name, Task::Vm(old.id, VmTask::CheckReplicas));
        }
        if has_files {
            add(Part::AwaitFiles, name, Task::AwaitClient);
            add(Part::CopyFiles, name, Task::Vm(id, VmTask::CopyFiles));
        }
        if is_tried {
            add(Part::Prepare, name, Task::Vm(id, VmTask::PrepareReplacement(old.id)));
        }
        add(Part::Change, name, Task::Vm(old.id, VmTask::Remove(disk)));
        let renews = self.renews_volume(service, old);
        if renews {
            add(Part::RenewVolume, &volume, Task::RenewVolume(self.new_volume(&volume)));
        }
        add(
            if renews { Part::CreateAgain } else { Part::Change },
            name,
            Task::Vm(id, VmTask::Create(creation)),
        );
        add(Part::Verify, name, Task::Vm(id, if is_tried { VmTask::Verify } else { VmTask::AwaitReady }));
    }
}

/// What the creations of all services depend on.
struct NewVms<'a> {
    /// The application has no VM, and no step creates one yet.
    is_first: bool,
    /// A VM of each service.
    models: HashMap<&'a String, &'a VmView>,
    sharers: HashMap<&'a String, usize>,
    /// The groups of an application file, by service.
    linked: HashMap<&'a String, usize>,
    /// Those of the present stage.
    leaders: Leaders,
}

impl<'a> NewVms<'a> {
    fn of(wanted: &'a ApplicationSpec, present: &'a Present) -> Self {
        let models = present.vms.iter().rev().filter_map(|vm| Some((vm.spec.labels.get(SERVICE)?, vm)));
        let groups = if wanted.together { vec![] } else { links::groups(wanted) };
        let linked =
            (0..).zip(groups).flat_map(|(at, group)| group.into_iter().map(move |it| (&it.name, at)));
        Self {
            linked: linked.collect(),
            is_first: present.vms.is_empty(),
            models: models.collect(),
            sharers: sharing::groups(wanted),
            leaders: Leaders::default(),
        }
    }
}

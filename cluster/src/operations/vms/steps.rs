//! Checks a sequence of changes of VMs by applying their commands to a copy of the state. A dry run of a
//! single request cannot do that: a new VM may need the name, ports, volumes or room of one that goes first.

use std::sync::Arc;

use blixard_api::attachments::Port;
use blixard_api::endpoint::body::Empty;
use blixard_api::job::CreateJob;
use blixard_api::removal::{CheckSteps, KeepDisk, ServiceStep, VmAction, VmStep};
use blixard_api::vm::{CreateVm, Desired, Phase};
use blixard_api::{ProjectStr, VmId, endpoint};
use blixard_policy::Action;
use blixard_workflow::plan::links::on_node;
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;

use super::{elsewhere, placement, sizes, vm_network};
use crate::operations::authz::Grant;
use crate::operations::vm_admission::admit;
use crate::operations::{
    Api, Call, Context, Failure, Input, Operation, Replied, Reply, input, services, storages,
};
use crate::state::service::ServiceChange;
use crate::state::{
    Command, KeptRecord, Observed, Proposal, Refusal, State as ClusterState, VmRecord, VolumeCommand,
};

/// Limits the number of copies of the state.
static COPIES: Semaphore = Semaphore::const_new(2);
/// Largest size of all new and changed VMs of a request in bytes. Steps can repeat a large configuration.
const CONFIG_BYTES_MAX: usize = 64 << 20;
/// Most changes of services in a request. Each one looks at all VMs of the project.
const SERVICE_STEPS_MAX: usize = 2000;

impl Operation for endpoint::CheckVmSteps {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<CheckSteps>) -> Replied<Empty> {
        let api = &cx.api;
        let CheckSteps { steps, jobs, without_services, services } = body.value()?;
        if services.len() > SERVICE_STEPS_MAX {
            let text = format!("at most {SERVICE_STEPS_MAX} are allowed");
            return Err(Failure::field("services", "out_of_range", text));
        }
        api.catch_up().await?;
        let _copy = COPIES.acquire().await;
        let state = ClusterState::clone(&api.consensus.replica().state());
        let revision = state.revision();
        let mut trial =
            Trial { api, caller: &cx.caller, project: &cx.project, state, created: Map::new(), bytes: 0 };
        for name in without_services {
            if trial.state.service(&cx.project, &name).is_some() {
                trial.apply(ServiceChange::Delete.of(&cx.project, &name))?;
            }
        }
        let (mut steps, mut new_ports) = (steps.into_iter().enumerate().peekable(), Vec::new());
        for service in services {
            while let Some((_, step)) = steps.next_if(|(at, _)| *at < service.after) {
                trial.step(step)?;
                tokio::task::yield_now().await;
            }
            let name = service.name.clone();
            new_ports.extend(trial.service(cx, service).map_err(|failure| about("service", &name, failure))?);
            tokio::task::yield_now().await;
        }
        vm_network::refuse_listening(api, &new_ports).await?;
        for (_, step) in steps {
            trial.step(step)?;
            tokio::task::yield_now().await;
        }
        for job in jobs {
            let name = job.name.clone().unwrap_or_default();
            trial.job(&name, &job).map_err(|failure| about("job", &name, failure))?;
            tokio::task::yield_now().await;
        }
        Ok(Reply::at(revision, Empty {}))
    }
}

fn about(kind: &str, name: &str, mut failure: Failure) -> Failure {
    failure.body.message = format!("{kind} {name:?}: {}", failure.body.message);
    failure
}

struct Trial<'a> {
    api: &'a Api,
    caller: &'a Grant,
    project: &'a ProjectStr,
    state: ClusterState,
    /// The request for the newest VM.
    created: Map<String, Value>,
    /// Size of the new and changed VMs so far.
    bytes: usize,
}

impl Trial<'_> {
    fn step(&mut self, VmStep { action, id, config, beside }: VmStep) -> Result<(), Failure> {
        let known = self.state.vm(id).filter(|vm| vm.project == self.project);
        let known = known
            .filter(|vm| self.caller.reads(Action::VmRead, &vm.project, &vm.name, &vm.spec.labels))
            .cloned();
        let name = known.as_ref().map(|vm| vm.name.as_str()).or_else(|| config.get("name")?.as_str());
        let name = name.map_or_else(|| id.to_string(), str::to_owned);
        let command = match (action, known) {
            (VmAction::Create, _) => self.creation(id, config, beside),
            (VmAction::Stop | VmAction::Remove | VmAction::RemoveKeepingDisk, None) => return Ok(()),
            (VmAction::Update | VmAction::Start, None) => Err(Refusal::NoVm.into()),
            (VmAction::Update, Some(vm)) => self.update(&vm, config),
            (VmAction::Start, Some(vm)) => Ok(elsewhere::rehearsed_start(&self.state, &vm)),
            (VmAction::Stop, Some(_)) => Ok(Command::StopVm { id, grace_ms: 0, if_generation: None }),
            (VmAction::Remove, Some(vm)) => self.removal(&vm, false),
            (VmAction::RemoveKeepingDisk, Some(vm)) => self.removal(&vm, true),
        };
        let done = command.and_then(|command| self.apply(command)).and_then(|()| self.complete(id));
        done.map_err(|failure| about("VM", &name, failure))
    }

    fn removal(&mut self, vm: &VmRecord, keeps_disk: bool) -> Result<Command, Failure> {
        if vm.desired != Desired::Gone {
            self.caller.need_for(Action::VmDelete, &vm.name, &vm.spec.labels)?;
        }
        if keeps_disk && vm.has_own_volume {
            let keep = KeepDisk::Stays;
            return Ok(Command::DeleteVmKeepingDisk { id: vm.id, force: true, keep, if_generation: None });
        }
        if keeps_disk && vm.has_volume {
            let (node, put) = (vm.node, vec![KeptRecord::of_vm(vm)]);
            self.apply(Command::Volume(VolumeCommand::ReportKept { node, put, gone: [].into() }))?;
        }
        Ok(Command::DeleteVm { id: vm.id, force: true, if_generation: None })
    }

    fn job(&mut self, name: &str, job: &CreateJob) -> Result<(), Failure> {
        let body = Input::from_json(json!(job).to_string().into_bytes());
        let new = self.api.check_job(self.project, Some(name), &body)?;
        self.state.check_together(self.project, &new.attachments)?;
        let new = admit(self.caller, &self.state, new, &self.state)?;
        let next_ms = new.next_ms;
        self.apply(new.command(next_ms).into_inner())
    }

    /// Returns the ports that are new.
    fn service(&mut self, cx: &Context, mut step: ServiceStep) -> Result<Vec<Port>, Failure> {
        let new_ports = services::rehearse(cx, &mut step)?;
        let ServiceStep { name, is_new, spec, .. } = step;
        let change = if is_new { ServiceChange::Create(spec) } else { ServiceChange::Update(spec.into()) };
        self.apply(change.of(self.project, &name))?;
        Ok(new_ports)
    }

    fn creation(
        &mut self,
        id: VmId,
        config: Map<String, Value>,
        beside: Option<VmId>,
    ) -> Result<Command, Failure> {
        self.created.extend(config);
        self.created.insert("id".into(), json!(id));
        let text = json!(self.created).to_string();
        self.count(&text)?;
        let mut parsed = input::parse::<CreateVm>(text.as_bytes())?;
        let first = beside.and_then(|id| self.state.vm(id)).filter(|vm| {
            vm.project == self.project
                && self.caller.reads(Action::VmRead, &vm.project, &vm.name, &vm.spec.labels)
        });
        if let Some(vm) = &mut parsed.value {
            vm.spec.placement.constraints.extend(first.map(|it| on_node(&self.state.node_name(it.node))));
            sizes::fill(&self.state, self.project, text.as_bytes(), vm, None);
            storages::defaults::fill(&self.state, self.project, &mut vm.spec, None);
        }
        let mut wanted = self.api.check(self.project, parsed)?;
        super::node_loss::of_new(&self.state, self.project, text.as_bytes(), &mut wanted);
        let wanted = admit(self.caller, &self.state, wanted, ())?;
        let (node, begin) =
            placement::place_in(&self.state, self.project, &wanted).map_err(|mut failure| {
                failure
                    .body
                    .message
                    .extend(first.map(|it| format!("; it must be on the node of {:?}", it.name)));
                failure
            })?;
        Ok(wanted.command(self.project, node, begin).into_inner())
    }

    fn update(&mut self, vm: &Arc<VmRecord>, patch: Map<String, Value>) -> Result<Command, Failure> {
        self.caller.need_for(Action::VmUpdate, &vm.name, &vm.spec.labels)?;
        let mut update = self.api.patched(vm, &Value::Object(patch))?;
        self.count(&json!(update).to_string())?;
        update.restart_grace_ms = Some(0);
        let update = admit(self.caller, &self.state, update, &**vm)?;
        Ok(update.command(vm.id, None).into_inner())
    }

    fn count(&mut self, config: &str) -> Result<(), Failure> {
        self.bytes = self.bytes.saturating_add(config.len());
        if self.bytes > CONFIG_BYTES_MAX {
            let text = format!("the VMs of these steps have more than {CONFIG_BYTES_MAX} bytes");
            return Err(Failure::too_large(text).suggest("change fewer VMs at a time"));
        }
        Ok(())
    }

    /// Applies what the VM's node would report after a step, which frees room, ports and volumes.
    fn complete(&mut self, id: VmId) -> Result<(), Failure> {
        let Some(vm) = self.state.vm(id).filter(|vm| vm.resumes_on().is_none()) else { return Ok(()) };
        let (node, epoch, start) = (vm.node, vm.epoch, vm.start);
        let phase = match vm.desired {
            Desired::Gone => return self.apply(Command::ForgetVm { id, epoch }),
            Desired::Stopped | Desired::Unknown(_) => Phase::Stopped,
            Desired::Running => Phase::Running,
        };
        let observed = Box::new(Observed { phase, ..Observed::nothing(start) });
        self.apply(Command::RecordReport { id, node, epoch, observed })
    }

    fn apply(&mut self, command: Command) -> Result<(), Failure> {
        self.state.check_disks(&command).map_err(crate::raft::ProposeError::FullDisk)?;
        let proposal = Proposal { now_ms: self.api.consensus.clock().now_ms(), key: None, by: None, command };
        match self.state.apply(self.state.revision().saturating_add(1), &proposal) {
            // The real request creates the default kernel and network. `Api::check` has refused other names.
            Ok(_) | Err(Refusal::NoKernel(_) | Refusal::NoNetwork(_)) => Ok(()),
            Err(refusal) => Err(vm_network::shown_to(self.caller, refusal).into()),
        }
    }
}

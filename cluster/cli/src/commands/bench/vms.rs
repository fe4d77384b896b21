//! Starts the VMs of a run, and takes their times.

use std::cell::Cell;
use std::time::{Duration, Instant};

use blixard_api::vm::{CreateVm, Phase, ReasonCode, VmSpec, VmView};
use blixard_api::{VmId, client, endpoint};
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::frame::{ExecRequest, Frame};
use blixard_workflow::error::{Error as WorkError, Kind};
use tokio::sync::RwLock;

use super::name;
use crate::error::{CliError, code};
use crate::exit::ended;
use crate::remote::context::Context;
use crate::remote::exec;
use crate::remote::pump::converse;
use crate::units::{now_ms, show_short};

/// Longest time of a first command, and of the start of a small guest.
const TIME_MAX: Duration = Duration::from_secs(600);
/// A small guest that is still queued after this time waits for others that never become ready.
const QUEUE_TIME: Duration = Duration::from_secs(2);
/// What lets many small guests start.
const NO_QUEUE: &str =
    "set `parallel_starts = 0` in /etc/blixard/agent.toml, then: sudo systemctl reload blixard-agent";

/// Starts the VMs of a run.
pub struct Starter<'a> {
    pub context: &'a Context,
    pub run: &'a str,
    pub spec: VmSpec,
    /// The first command. Small guests have none.
    pub command: Option<&'a [String]>,
    /// Each request that creates a VM holds this for reading. If such a request were cancelled, the node
    /// might create the VM after the removal.
    pub creating: &'a RwLock<()>,
    /// The number of VMs that were asked for so far.
    pub asked: Cell<u32>,
}

/// A VM that has started.
pub struct Started {
    pub id: String,
    pub time: Duration,
}

impl Starter<'_> {
    /// Creates a VM, and waits for the end of its first command.
    pub async fn start(&self) -> Result<Started, CliError> {
        self.asked.set(self.asked.get().saturating_add(1));
        let request = CreateVm {
            id: VmId::from_parts(now_ms(), client::random()?),
            name: Some(name::of_vm(self.run, self.asked.get())),
            spec: self.spec.clone(),
            attachments: Default::default(),
            chose_node_loss: false,
        };
        let (id, begin) = (request.id.to_string(), Instant::now());
        let created = {
            let _held = self.creating.read().await;
            self.context.client.create_vm(&self.context.project, &request).await?
        };
        match self.command {
            Some(command) => {
                check_alive(&self.context.vm(&id).wait_started(Some(created), None, &()).await?)?;
                self.execute(&id, command).await?;
            }
            None => self.wait_for_vmm(&id).await?,
        }
        Ok(Started { id, time: begin.elapsed() })
    }

    async fn execute(&self, id: &str, words: &[String]) -> Result<(), CliError> {
        let command = Command { args: words.to_vec(), ..Command::default() };
        let start = Frame::Start(ExecRequest { command, terminal: None, stdin: false });
        let stream = self.context.client.exec(&self.context.project, id).await?;
        // The sender is kept, because there are no further frames.
        let (_events, events) = tokio::sync::mpsc::channel(1);
        let talk = converse(stream, &start, None::<tokio::io::Empty>, events, async |_, _: &[u8]| Ok(()));
        let problem = match tokio::time::timeout(TIME_MAX, talk).await {
            Ok(Ok(exit)) if exit.shell_code() == 0 => return Ok(()),
            Ok(Ok(exit)) => format!("it has ended with code {}", exit.shell_code()),
            Ok(Err(error)) => exec::lost(self.context.vm(id), error).await.to_string(),
            Err(_) => format!("it has not ended within {}", show_short(TIME_MAX)),
        };
        Err(CliError::Vm {
            message: format!("cannot run the first command `{}`: {problem}", words.join(" ")),
            suggestion: "name a command that the image has with --command, or another image with --image"
                .into(),
            code: code::ERROR,
        })
    }

    /// A small guest has no init that could report. So its VM stays in the phase `starting`.
    async fn wait_for_vmm(&self, id: &str) -> Result<(), CliError> {
        let (vm, begin) = (self.context.vm(id), Instant::now());
        loop {
            match vm.wait(&["starting", "running", "stopped", "failed"], Some(QUEUE_TIME)).await {
                Err(WorkError::State { kind: Kind::Timeout, .. }) if begin.elapsed() < TIME_MAX => {}
                result => return check_alive(&result?),
            }
            if vm.client.call(endpoint::GetVm.at((vm.project, id))).await?.has_reason(ReasonCode::Queued) {
                return Err(CliError::Vm {
                    message:
                        "cannot start more small guests: they never report that they are ready, so each \
                              blocks the agent's start queue for 30 s"
                            .into(),
                    suggestion: NO_QUEUE.into(),
                    code: code::NO_CAPACITY,
                });
            }
        }
    }

    /// Fails unless the run has this many VMs and all run. Otherwise its figures would be wrong.
    pub async fn check_all_run(&self, count: usize) -> Result<(), CliError> {
        let label = format!("{}={}", name::LABEL, self.run);
        let mut vms = self
            .context
            .client
            .call(endpoint::ListVms.at([&self.context.project]).labelled(&[label]))
            .await?
            .items;
        vms.retain(|vm| name::is_of_vm(&vm.name, self.run));
        vms.iter().try_for_each(check_alive)?;
        let running = vms.iter().filter(|vm| matches!(vm.phase, Phase::Starting | Phase::Running)).count();
        if running == count {
            return Ok(());
        }
        Err(CliError::Vm {
            message: format!("cannot measure {count} VMs: {running} of them run"),
            suggestion: format!("blixard events -p {}", self.context.project),
            code: code::ERROR,
        })
    }
}

fn check_alive(vm: &VmView) -> Result<(), CliError> {
    if !ended(vm) {
        return Ok(());
    }
    let workload =
        vm.workload.as_ref().map(|exit| format!("its workload had the code {}", exit.shell_code()));
    let why = vm.reason.clone().or(workload).or_else(|| vm.exit.as_ref().map(ToString::to_string));
    Err(CliError::Vm {
        message: format!("VM {:?} has ended: {}", vm.name, why.as_deref().unwrap_or("the reason is unknown")),
        suggestion: "check that the image has `sleep` and that --memory is enough; sudo blixard doctor"
            .into(),
        code: code::ERROR,
    })
}

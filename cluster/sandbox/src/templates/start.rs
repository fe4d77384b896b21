//! The start and ready commands of a template. They run once, in a sandbox that becomes a suspended VM. A
//! sandbox that cannot continue from that VM runs them itself.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::client::{Attachment, ProcessError, ProcessEvent, Processes};
use blixard_api::endpoint;
use blixard_api::vm::ForkVm;
use blixard_build::Log;
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::processes::Start;
use tokio::io::AsyncWriteExt;

use super::built::Built;
use super::steps::SHELL;
use crate::caller::Caller;
use crate::control::snapshots::check_saved;
use crate::control::view::vm_ref;
use crate::control::{create, options};
use crate::error::Error;

/// Longest time until the ready command succeeds.
const READY_TIME: Duration = Duration::from_secs(600);
const READY_PAUSE: Duration = Duration::from_millis(500);

impl Built {
    /// Runs the commands in a new sandbox, and leaves a suspended fork of it.
    pub(super) async fn save_snapshot(&self, caller: &Caller, log: Log<'_>) -> Result<(), Error> {
        log.write_all(b"Starting a sandbox\n").await.ok();
        let sandbox = create::for_template(caller, self).await?;
        let saved = async {
            self.run_commands(caller, &sandbox.id, log).await?;
            let request = ForkVm {
                suspended: true,
                annotations: Some(BTreeMap::new()),
                ..ForkVm::new(options::new_id()?, Some(self.snapshot_name()))
            };
            let id = caller
                .client
                .call(endpoint::ForkVm.at((&caller.project, &sandbox.id)).json(&request))
                .await?
                .id
                .to_string();
            check_saved(vm_ref(caller, &id).wait_ready(None, &()).await?)
        };
        let saved = saved.await;
        // After a failure of this request, the sandbox expires.
        if caller
            .client
            .call(
                endpoint::DeleteVm
                    .at((&caller.project, &sandbox.id))
                    .flag("force", true)
                    .flag("volumes", true),
            )
            .await
            .is_ok()
        {
            vm_ref(caller, &sandbox.id).wait_gone(blixard_workflow::wait::DONE_TIME).await.ok();
        }
        saved
    }

    /// Starts the start command, and returns when the ready command has succeeded.
    pub async fn run_commands(&self, caller: &Caller, vm: &str, log: Log<'_>) -> Result<(), Error> {
        let processes = caller.client.processes(&caller.project, vm);
        let started = match &self.start {
            Some(command) => Some(processes.start(self.in_shell(command)).await.map_err(failed)?),
            None => None,
        };
        let start_fails = async {
            if let Some(started) = started {
                match follow(started, log).await? {
                    0 => {}
                    code => return Err(Error::invalid(format!("the start command ended with code {code}"))),
                }
            }
            std::future::pending().await
        };
        let ready = async {
            while !is_ready(&processes, self.ready.as_deref().map(|command| self.in_shell(command))).await? {
                tokio::time::sleep(READY_PAUSE).await;
            }
            Ok(())
        };
        tokio::select! {
            failure = start_fails => failure,
            ready = tokio::time::timeout(READY_TIME, ready) => ready.unwrap_or_else(|_| {
                let minutes = READY_TIME.as_secs() / 60;
                Err(Error::invalid(format!("the ready command has not succeeded within {minutes} minutes")))
            }),
        }
    }

    fn in_shell(&self, command: &str) -> Start {
        let args = ["/bin/sh", "-c", SHELL, "sh", command].map(str::to_owned).into();
        let mut env = self.image.config.env.clone();
        env.retain(|name, _| self.build_env.contains(name));
        Start { command: Command { args, env, ..Command::default() }, login: true, ..Start::default() }
    }

    /// The time to live of a sandbox while the commands run in it. Timeouts are whole seconds, so this value
    /// shows a repeated request that the commands have not finished.
    pub fn starting_ttl_ms() -> u64 {
        2 * READY_TIME.as_secs() * 1000 + 1
    }
}

async fn is_ready(processes: &Processes, command: Option<Start>) -> Result<bool, Error> {
    let Some(command) = command else { return Ok(true) };
    let started = processes.start(command).await.map_err(failed)?;
    Ok(follow(started, &mut tokio::io::sink()).await? == 0)
}

/// Returns the exit code.
async fn follow(mut process: Attachment, log: Log<'_>) -> Result<u8, Error> {
    loop {
        match process.next().await.map_err(failed)? {
            ProcessEvent::Output(_, bytes) => drop(log.write_all(&bytes).await),
            ProcessEvent::Gap(_) => {}
            ProcessEvent::Ended(exit) => return Ok(exit.shell_code()),
        }
    }
}

fn failed(error: ProcessError) -> Error {
    match error {
        ProcessError::Client(error) => error.into(),
        other => Error::internal(format!("cannot run a command of the template: {other}")),
    }
}

//! The warm start of a trial. The first VM of a shape boots while the agent makes its template, so the trial
//! waits for that and restarts the VM.

use std::time::{Duration, Instant};

use blixard_api::endpoint;
use blixard_api::server::Finding;
use blixard_api::server::FindingCode::{TemplatesBusy, TemplatesFull, TemplatesOff};
use blixard_api::vm::{CreateVm, StopVm, VmView};
use blixard_doctor::{BAD, OK, WARNING};
use blixard_vmm_api::template::finding::CHECK;
use blixard_vmm_api::template::{TEMPLATE_WORD, has_word};

use super::state::{READ_LOGS, Trial};
use crate::error::CliError;
use crate::remote::context::Context;

/// Most restarts. The second one is for a template that was late or had to be made again.
const RESTARTS: usize = 2;
/// Longest wait for the agent, which itself gives up the boot of a template after ten minutes.
const TEMPLATE_TIME: Duration = Duration::from_secs(20 * 60);
/// Shortest and longest pause between two questions. The node runs all its checks for each.
const PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(15));

/// Starts a VM, warm if possible, and notes the finding.
pub async fn start(trial: &Trial<'_>, request: &CreateVm) -> Result<VmView, CliError> {
    let Context { client, project, .. } = trial.context;
    let begin = Instant::now();
    let mut vm = trial.start(request).await?;
    let (boot_time, mut restarts) = (begin.elapsed(), 0);
    while !has_word(&trial.ask(&vm, &["read", "/proc/cmdline"]).await?, TEMPLATE_WORD) {
        let templates = wait_for_agent(trial, boot_time).await?;
        if let Some((state, found, fix)) = verdict(&vm, templates, restarts) {
            trial.note(state, &found, fix);
            return Ok(vm);
        }
        restarts += 1;
        vm = trial
            .running(
                &client.call(endpoint::RestartVm.at((project, &vm.name)).json(&StopVm::default())).await?,
            )
            .await?;
    }
    trial.pass("the guest's kernel continues from a template");
    Ok(vm)
}

/// Waits until the agent has finished its work on templates, and returns what it says about them.
async fn wait_for_agent(trial: &Trial<'_>, boot_time: Duration) -> Result<Option<Finding>, CliError> {
    let begin = Instant::now();
    loop {
        let found = trial
            .context
            .client
            .call(endpoint::CheckHost.at([]))
            .await?
            .into_iter()
            .find(|f| f.check == CHECK);
        let patience = match &found {
            Some(templates) if templates.code == Some(TemplatesBusy) => TEMPLATE_TIME,
            Some(_) => Duration::ZERO,
            // The agent is busy with the checks of other clients.
            None => TEMPLATE_TIME.min(boot_time * 2),
        };
        if begin.elapsed() >= patience {
            return Ok(found);
        }
        tokio::time::sleep((boot_time / 4).max(begin.elapsed() / 4).clamp(PAUSE.0, PAUSE.1)).await;
    }
}

/// State, text and fix of the finding for a VM that has booted; `None` if a restart may be warm.
fn verdict(
    vm: &VmView,
    templates: Option<Finding>,
    restarts: usize,
) -> Option<(&'static str, String, Option<&'static str>)> {
    Some(match templates {
        Some(f) if f.code == Some(TemplatesOff) => (OK, format!("not tried: {}", f.found), None),
        _ if !vm.kernel_parameters.is_empty() => (
            OK,
            "not tried: the default kernel has parameters of a boot loader, so its VMs boot".into(),
            None,
        ),
        // What the agent says may be about the template of another shape.
        _ if restarts == 0 => return None,
        Some(f) if f.code == Some(TemplatesFull) => (
            WARNING,
            format!("not tried: {}", f.found),
            Some("raise templates or templates_mib in agent.toml"),
        ),
        Some(f) if f.state != OK || f.code == Some(TemplatesBusy) => {
            (BAD, format!("the VM has booted instead: {}", f.found), Some(READ_LOGS))
        }
        _ if restarts < RESTARTS => return None,
        _ => (BAD, "the VM has booted at each start, and the agent names no cause".into(), Some(READ_LOGS)),
    })
}

//! Creates the VM of `compose run` with the steps of a rollout. The cluster must not record it: it would
//! replace another rollout of the application, and a rollback would run the command again.

use blixard_api::application_spec::ONE_OFF;
use blixard_api::rollout::progress::{Order, Progress, Task, Trials, VmTask};
use blixard_workflow::plan::compare::Plan;
use blixard_workflow::plan::present::Present;
use blixard_workflow::plan::steps::steps;
use blixard_workflow::run::Runner;
use blixard_workflow::survey;

use super::files::Folders;
use crate::error::CliError;
use crate::remote::context::Context;

/// Whether an order is for such a VM.
pub fn is_one_off(order: &Order) -> bool {
    matches!(order.application.services.as_slice(), [only] if only.spec.labels.contains_key(ONE_OFF))
}

/// Returns when the VM exists and has its files. The caller connects to it before its workload begins.
pub async fn create(
    context: &Context,
    order: &Order,
    present: &Present,
    plan: &Plan<'_>,
    folders: &Folders,
) -> Result<(), CliError> {
    let (client, project) = (&context.client, context.project.borrowed());
    let facts = survey::facts(client, project, order, plan).await?;
    let mut steps = steps(order, present, plan, &Trials::new(), &facts);
    steps.retain(|step| !matches!(step.task, Task::Vm(_, VmTask::AwaitReady)));
    let runner = Runner::new(client, project, order);
    let mut progress = Progress::default();
    progress.apply(&runner.planned(steps, present, &Trials::new()));
    while progress.error.is_none() && !progress.remaining().is_empty() {
        let current: Vec<_> = progress.current().iter().map(|step| step.view(None)).collect();
        folders.copy(context, &current).await?;
        let advance = runner.advance(&progress).await;
        progress.apply(&advance);
    }
    progress.error.map_or(Ok(()), |error| Err(error.into()))
}

//! `--rm`. The cluster removes the VM after a delay. An attached command holds the VM until it has shown all
//! output, and then removes it at once.

use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::endpoint;
use blixard_api::removal::AutoRemove;
use blixard_api::vm::{CreateVm, VmView};

use crate::error::CliError;
use crate::options::run::RunOptions;
use crate::remote::context::Context;
use crate::remote::pull::with_image;
use crate::upgrade;

const FIELD: &str = "spec.auto_remove";
/// The delay for an attached command. It bridges a restart of the node that holds the VM.
pub const ATTACHED: AutoRemove = AutoRemove { delay_ms: 10_000 };
/// Pause before each request that holds the VM. A short run ends before the first one.
const HOLD_PAUSE: Duration = Duration::from_secs(1);
/// Longest time to wait for the removal.
const REMOVE_TIME: Duration = Duration::from_secs(60);

/// Creates the VM of an attached command. The cluster refuses the automatic removal for a VM with a restart
/// policy, and for a user without the right. Then only this command removes the VM.
pub async fn create_attached(
    context: &Context,
    options: &RunOptions,
    request: CreateVm,
) -> Result<VmView, CliError> {
    let submit = async |image: String| {
        let mut request = request.clone();
        (request.spec.image, request.spec.auto_remove) = (image, Some(ATTACHED));
        match context.client.create_vm(&context.project, &request).await {
            Err(error) if refuses_field(&error) || error.refusal().is_some_and(upgrade::denies_removal) => {
                request.spec.auto_remove = None;
                context.client.create_vm(&context.project, &request).await
            }
            other => other,
        }
    };
    with_image(context, options.pull, options.platform.clone(), &request.spec.image, submit).await
}

fn refuses_field(error: &ClientError) -> bool {
    error.refusal().is_some_and(|it| it.error.details.iter().any(|detail| detail.field == FIELD))
}

/// Keeps the cluster from removing the VM until this future is dropped.
pub async fn hold(context: &Context, created: &VmView) -> ! {
    if created.spec.auto_remove.is_none() {
        std::future::pending().await
    }
    loop {
        tokio::time::sleep(HOLD_PAUSE).await;
        // The requests that follow the VM report a lost node or VM.
        context.client.hold_vm(&context.project, &created.id.to_string()).await.ok();
    }
}

/// Removes the VM unless the cluster was faster, and waits until it is gone.
pub async fn remove(context: &Context, id: &str) -> Result<(), CliError> {
    match context
        .client
        .call(endpoint::DeleteVm.at((&context.project, id)).flag("force", true).flag("volumes", true))
        .await
    {
        Ok(_) => Ok(context.vm(id).wait_gone(REMOVE_TIME).await?),
        Err(error) if error.status() == Some(404) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

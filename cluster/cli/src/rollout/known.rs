//! An application is not as it should be while the state of one of its VMs is unknown.

use std::time::{Duration, Instant};

use blixard_api::vm::{Desired, VmView};
use blixard_workflow::error::unless;
use blixard_workflow::exit::unknown;
use blixard_workflow::survey;

use crate::error::CliError;
use crate::remote::context::Context;

/// In this time a node or an agent restarts, and the VMs of a dead host that may leave it are placed again.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(250);

/// Fails if one of the VMs of an application that `counts` selects stays unknown, for `timeout` at most.
pub async fn check(
    context: &Context,
    application: &str,
    timeout: Option<Duration>,
    counts: impl Fn(&VmView) -> bool,
) -> Result<(), CliError> {
    let (begin, patience) = (Instant::now(), timeout.map_or(PATIENCE, |time| time.min(PATIENCE)));
    loop {
        // The right to read an application does not include that to list VMs.
        let vms = unless(403, survey::vms(&context.client, &context.project, application).await)?;
        let mut wanted = vms.iter().flatten().filter(|vm| vm.desired == Desired::Running && counts(vm));
        match wanted.find_map(unknown) {
            None => return Ok(()),
            Some(error) if begin.elapsed() >= patience => return Err(error.into()),
            Some(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

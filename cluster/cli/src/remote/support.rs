//! Whether new VMs can have the mounts and process settings of this version.

use blixard_api::attachments::STACK_LEVEL;
use blixard_api::client::ClientError;

use super::context::Context;
use crate::error::CliError;

/// What is too old.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lack {
    /// The feature level of the cluster.
    Level,
    /// The init in the stored kernel.
    Kernel,
}

impl Lack {
    /// The same as a clause.
    pub fn cause(self) -> &'static str {
        match self {
            Self::Level => "the cluster is below feature level 18",
            Self::Kernel => "the kernel was imported before feature level 18",
        }
    }

    /// What helps.
    pub fn step(self) -> &'static str {
        match self {
            Self::Level => "upgrade all nodes, then: blixard cluster raise-level; sudo blixard kernel import",
            Self::Kernel => "sudo blixard kernel import",
        }
    }
}

/// Asks the node about the cluster, and the kernel that a VM of this image gets. A missing default kernel is
/// imported with the first VM. What the user may not read counts as new, because the node checks each VM too.
pub async fn lacking(context: &Context, image: &str, kernel: Option<&str>) -> Result<Option<Lack>, CliError> {
    if lacks_level(context).await? {
        return Ok(Some(Lack::Level));
    }
    // The creation of the VM reports a problem with its image.
    let own = context.client.image(&context.project, image, false).await.ok().and_then(|it| it.kernel);
    let kernel = known(context.client.kernel(kernel.or(own.as_deref()).unwrap_or("default")).await)?;
    Ok(kernel.is_some_and(|it| !it.stacks_mounts).then_some(Lack::Kernel))
}

/// Like [`lacking`], for a setting that works with any kernel.
pub async fn lacks_level(context: &Context) -> Result<bool, CliError> {
    Ok(known(context.client.version().await)?.is_some_and(|it| it.feature_level < STACK_LEVEL))
}

/// The `storage` of a request that must not get the project's default. An older node refuses the field.
pub async fn local_storage(context: &Context) -> Result<Option<String>, CliError> {
    Ok((!lacks_level(context).await?).then(|| blixard_api::storage::LOCAL.to_owned()))
}

fn known<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if matches!(error.status(), Some(403 | 404)) => Ok(None),
        other => other.map(Some),
    }
}

//! Checks that the services of a compose file wait only for what can be known.

use blixard_api::application_spec::Until;
use blixard_api::health::HealthSpec;
use blixard_manifest::wanted::{ComposeService, Wanted};

use crate::error::CliError;
use crate::remote::context::Context;
use crate::remote::pull;

/// Refuses `service_healthy` for a service without a health check, as Docker does.
pub async fn check(context: &Context, wanted: &Wanted) -> Result<(), CliError> {
    for service in wanted.services.iter().filter(|_| wanted.together) {
        for after in service.after.iter().filter(|after| after.until == Until::Healthy && !after.optional) {
            let Some(other) = wanted.services.iter().find(|it| it.name == after.service) else { continue };
            if !has_check(context, other).await? {
                return Err(CliError::Usage {
                    message: format!(
                        "{} waits until {} is healthy, which has no health check",
                        service.name, other.name
                    ),
                    suggestion: format!("give {} a healthcheck, or use service_started", other.name),
                });
            }
        }
    }
    Ok(())
}

async fn has_check(context: &Context, service: &ComposeService) -> Result<bool, CliError> {
    let runs = |it: &HealthSpec| it.connects() || it.command.as_ref().is_some_and(|words| !words.is_empty());
    if let Some(own) = service.spec.health.as_ref().filter(|own| own.kinds() > 0) {
        return Ok(runs(own));
    }
    pull::unless_known(context, &service.spec.image).await?;
    let image = context.client.image(&context.project, &service.spec.image, false).await?;
    Ok(image.config.health.as_ref().is_some_and(runs))
}

//! Other numbers of replicas, in whatever state the application is.

use blixard_api::application::Application;
use blixard_api::application_spec::{ApplicationSpec, SERVICE, ServiceSpec};
use blixard_api::rollout::progress::{Order, Progress, Task, VmTask};
use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_api::vm::{Desired, VmView};
use serde_json::json;

use crate::error::Error;
use crate::exit::{has_failed, runs};
use crate::plan::patch::Template;
use crate::plan::present::Images;
use crate::revision;

/// The state from which the named services get new replicas, and warnings about it. After a failed rollout,
/// only a service whose replicas all have the new release gets more of it.
///
/// # Errors
/// The cluster has no revision that can be read.
pub fn wanted(
    known: &Application,
    names: &[String],
    vms: &[VmView],
    images: &Images,
) -> Result<(ApplicationSpec, Vec<String>), Error> {
    let is_under_way = known.rollout.as_ref().is_some_and(|last| {
        last.ended_at_ms.is_none()
            && last.error.is_none()
            && matches!(last.goal, Goal::Apply | Goal::Rollback)
    });
    let attempt = known.revisions.first().filter(|newest| !newest.complete);
    let attempt = attempt.and_then(|attempt| revision::restore(attempt, images).ok());
    let has_arrived = |name: &str| {
        let Some((wanted, _)) = &attempt else { return false };
        let Some(service) = wanted.service(name) else { return false };
        let template = Template { wanted, service, is_rollback: false };
        let mut replicas =
            vms.iter().filter(|vm| vm.spec.labels.get(SERVICE) == Some(&service.name)).peekable();
        replicas.peek().is_some()
            && replicas.all(|vm| !has_failed(vm) && template.patch(vm, images) == json!({}))
    };
    let source = revision::with_services(known, names, |name| is_under_way || has_arrived(name))?;
    revision::restore(&source, images)
}

/// Whether a user has stopped the application, and its new VMs can wait for the next start. Only
/// `compose start` copies files into such VMs.
pub fn stays_stopped(wanted: &ApplicationSpec, options: &RolloutOptions, vms: &[VmView]) -> bool {
    let mut scaled = wanted.services.iter().filter(|service| options.selects(&service.name));
    !vms.iter().any(runs)
        && vms.iter().any(|vm| vm.desired == Desired::Stopped)
        && (wanted.together || scaled.all(|service| service.files.is_empty()))
}

/// Gives the services that are not scaled the replicas that they have. The order becomes the next `baseline`,
/// and a revision knows nothing of earlier scaling.
pub fn leave_others(order: &mut Order, baseline: Option<&ApplicationSpec>, exists: impl Fn(&str) -> bool) {
    let Order { application: ApplicationSpec { services, inactive, .. }, options, .. } = order;
    services.retain_mut(|service| {
        if options.selects(&service.name) {
            return true;
        }
        match baseline.and_then(|baseline| baseline.service(&service.name)) {
            Some(maintained) => service.clone_from(maintained),
            None => service.vms.retain(|vm| exists(vm)),
        }
        // Otherwise a service whose VMs a user has removed would count as scaled to zero.
        inactive.extend(service.vms.is_empty().then(|| service.as_inactive()));
        !service.vms.is_empty()
    });
}

/// The order that continues a `running` one with the numbers of `scale`, if another client can continue it.
pub fn join(running: &Order, progress: &Progress, scale: &Order) -> Option<Order> {
    let has_ahead = |service: &ServiceSpec, is_task: fn(&VmTask) -> bool| {
        progress.steps.is_none()
            || progress.remaining().iter().any(|step| {
                matches!(&step.task, Task::Vm(_, task) if is_task(task)) && service.vms.contains(&step.name)
            })
    };
    let services = || running.application.services.iter();
    let copies = |it: &ServiceSpec| !it.files.is_empty() && has_ahead(it, |task| *task == VmTask::CopyFiles);
    if running.goal == Goal::Remove || progress.error.is_some() || services().any(copies) {
        return None;
    }
    let mut order = running.clone();
    let Order { goal, application, options } = &mut order;
    // Work that has run again, and VMs that were created again, must not have a second turn.
    options.rerun.retain(|name| {
        services().any(|it| it.name == *name && has_ahead(it, |task| matches!(task, VmTask::Start(_))))
    });
    if options.force_recreate || options.renew_anonymous {
        let ahead = services().filter(|it| has_ahead(it, |task| matches!(task, VmTask::Remove(_))));
        options.services = ahead.map(|it| it.name.clone()).filter(|it| running.options.selects(it)).collect();
        options.force_recreate &= !options.services.is_empty();
        options.renew_anonymous &= !options.services.is_empty();
    }
    for scaled in scale.application.services.iter().filter(|it| scale.options.selects(&it.name)) {
        match application.services.iter_mut().find(|it| it.name == scaled.name) {
            Some(service) if *goal == Goal::Scale => service.clone_from(scaled),
            Some(service) if service.series == scaled.series => {
                service.vms.clone_from(&scaled.vms);
                service.balancer = service.balancer.or(scaled.balancer);
            }
            Some(_) => return None,
            None => {
                application.inactive.remove(&scaled.name)?;
                application.services.push(scaled.clone());
            }
        }
        if *goal == Goal::Scale && !options.selects(&scaled.name) {
            options.services.push(scaled.name.clone());
        }
    }
    for volume in &mut application.volumes {
        volume.shared |= scale.application.volumes.iter().any(|it| it.name == volume.name && it.shared);
    }
    Some(order)
}

//! Warm starts: a VM continues from a template instead of booting its kernel.
//!
//! The first VM of a shape boots, and asks for a template. A thread makes it meanwhile
//! (`make.rs`). No start waits for it, and whatever goes wrong with a template, VMs boot instead. The
//! templates of recent shapes are made without such a VM (`ahead.rs`). An image that starts warm again gets a
//! template of its own, whose guest has mounted it.

mod ahead;
mod guest;
mod make;
mod recent;
mod trial;

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

use blixard_agent_api::VmPlan;

use crate::disk::Space;
use crate::error::sentence;
use crate::host::Host;
use crate::host::templates::Task;
use crate::shape::Shape;
use crate::template_files::Template;

/// Makes and verifies templates until the agent ends.
pub fn run(host: &Host) -> ! {
    make::remove_remains(host);
    let mut ahead = ahead::Ahead::load(host);
    loop {
        match host.templates.next_task() {
            Task::Make(shape) => {
                host.templates.add_task(Task::LookAhead);
                provide(host, shape, true);
            }
            // One at a time, so that the shapes that VMs ask for come first.
            Task::LookAhead => {
                if let Some(shape) = ahead.next(host) {
                    provide(host, shape, false);
                    host.templates.add_task(Task::LookAhead);
                }
            }
            Task::Verify(shape) => {
                if host.templates.get(&shape).is_some_and(|template| !template.is_intact()) {
                    give_up(host, &shape, "the disk has damaged it");
                }
            }
        }
    }
}

fn provide(host: &Host, shape: Shape, is_used: bool) {
    let begin = Instant::now();
    if !host.templates.wants(&shape, shape.template_bytes(), begin) {
        return;
    }
    match make::make(host, &shape) {
        Ok(template) => {
            let (vcpus, memory_mib, mib) = (shape.vcpus, shape.memory_mib, template.bytes() >> 20);
            let what = if shape.image.is_some() { "template of an image" } else { "template" };
            host.templates.add(shape, template, is_used, Instant::now());
            tracing::info!(vcpus, memory_mib, mib, ms = begin.elapsed().as_millis(), "{what} made");
        }
        Err(error) => give_up(host, &shape, &sentence(&error)),
    }
}

/// Stops using the template of a shape. It is made again after a pause.
pub(crate) fn give_up(host: &Host, shape: &Shape, reason: &str) {
    let (kernel, vcpus, memory_mib) = (shape.kernel.digest.short(), shape.vcpus, shape.memory_mib);
    let what = if shape.image.is_some() {
        "the template of an image has failed: its VMs use the one for all images"
    } else {
        "no template: VMs of this shape boot"
    };
    tracing::warn!(project = shape.project.as_str(), kernel, vcpus, memory_mib, reason, "{what}");
    host.templates.fail(shape, reason, Instant::now());
}

/// A template that is open for one VM.
pub(crate) struct Opened {
    pub shape: Shape,
    pub template: Arc<Template>,
    /// State and memory.
    pub files: [OwnedFd; 2],
    pub working_set: Option<OwnedFd>,
}

/// Opens the template for a VM. Returns `None` if the VM has to boot.
pub(crate) fn open(host: &Host, plan: &VmPlan) -> Option<Opened> {
    // The host's plan is not held, because its next change would then have to copy all VMs.
    let cpu = host.core().plan.as_ref().and_then(|it| it.cpu.clone());
    let shape = Shape::of(plan, host.init.as_ref().ok()?.digest, cpu.as_ref())?;
    let (now, of_image) = (Instant::now(), shape.with_image_of(plan));
    let for_all = host.templates.take(&shape, now)?;
    let own = host.templates.take_for_image(&of_image, now);
    let (shape, template) = own.map_or((shape, for_all), |template| (of_image, template));
    let files = template.open().inspect_err(|error| give_up(host, &shape, &error.to_string())).ok()?;
    Some(Opened { shape, files, working_set: template.working_set(), template })
}

/// Removes templates whose kernel or image is gone, and all of them if disk space is short. Returns true if
/// that may have freed space, or will when their spare VMMs have ended.
pub(crate) fn clean(host: &Host) -> bool {
    let is_crowded = Space::of(&host.config.state).is_crowded();
    let lacks_image = |shape: &Shape| shape.image.as_ref().is_some_and(|(image, _)| !host.store.has(image));
    host.templates.remove(|shape| is_crowded || !host.store.has(&shape.initramfs) || lacks_image(shape))
        || (is_crowded && host.core().spares.hold_templates())
}

//! What the cluster stores of applied files. Each complete revision is one release: a rollout that only
//! changes numbers of replicas adds none.

mod content;

use std::collections::BTreeSet;

use blixard_api::application::{Application, KeepRevision, Revision};
use blixard_api::application_spec::{ApplicationSpec, InactiveService, SERVICE};
use blixard_api::job::JobView;
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::Order;
use blixard_api::upgrade::spelling;
use blixard_api::vm::VmView;

pub use self::content::stored;
use self::content::{Content, settings_hash};
use crate::error::{Error, Kind};
use crate::plan::jobs;
use crate::plan::present::Images;

/// The revision of a rollout that is under way.
pub fn unfinished(order: &Order) -> KeepRevision {
    let mut content = Content::of(&order.application);
    content.rollback = order.goal == Goal::Rollback;
    content.revision(false)
}

/// The wanted state in the content of a revision, if this version can read it.
pub fn wanted_in(content: &str) -> Option<ApplicationSpec> {
    serde_json::from_str::<Content>(content).ok().map(|content| content.wanted)
}

/// Whether an order brings another release than the last complete one.
pub(crate) fn is_release(order: &Order, known: Option<&Application>, images: &Images) -> bool {
    let mut content = Content::of(&order.application);
    content.look_up(&order.application.services, images);
    content.look_up(&order.application.jobs, images);
    let last = known.and_then(last_complete).and_then(Content::read);
    matches!(order.goal, Goal::Apply | Goal::Rollback) && last.is_none_or(|last| !content.repeats(&last))
}

/// The revision of a rollout that has led to these VMs. If that repeats the last release, it takes the place
/// of its revision. The state replaces only incomplete ones, so the first call then returns that revision as
/// incomplete, and the caller calls again when it has stored it.
pub(crate) fn complete(
    wanted: &ApplicationSpec,
    known: Option<&Application>,
    vms: &[VmView],
    images: &Images,
) -> KeepRevision {
    let mut content = Content::of(wanted);
    for vm in vms {
        let service = vm.spec.labels.get(SERVICE).cloned().unwrap_or_default();
        if !content.digests.contains_key(&service) {
            let image = images.with_files_of(vm).filter(|_| !vm.image_differs);
            content.settings.extend(image.map(|image| (service.clone(), settings_hash(image))));
            content.digests.insert(service, vm.image_digest.clone());
        }
    }
    content.look_up(&wanted.jobs, images);
    let (newest, last) = (known.and_then(|known| known.revisions.first()), known.and_then(last_complete));
    // Only a revision that was complete has digests. What a failed rollout wanted has not been released.
    let replaced = newest.and_then(Content::read).filter(|newest| !newest.digests.is_empty());
    for earlier in replaced.into_iter().chain(last.and_then(Content::read)) {
        if content.repeats(&earlier) {
            content.inactive.clone().iter().for_each(|name| content.adopt(&earlier, name));
        }
    }
    let repeated = last.filter(|last| Content::read(last).is_some_and(|last| content.repeats(&last)));
    let new = content.revision(true);
    match repeated.filter(|last| last.content != new.content) {
        Some(last) => KeepRevision { complete: false, content: last.content.clone() },
        None => new,
    }
}

fn last_complete(known: &Application) -> Option<&Revision> {
    known.revisions.iter().find(|revision| revision.complete)
}

/// Whether the cluster knows what was applied last, and that it was completed.
pub fn is_complete(known: &Application) -> bool {
    known.revisions.first().is_some_and(|newest| newest.complete)
}

/// Whether the newest revision is complete, and has the present images of these jobs. A job takes a new
/// image without any step of a rollout.
pub fn is_current(known: &Application, wanted: &ApplicationSpec, images: &Images) -> bool {
    let has_images = |last: Content| {
        let mut now = last.clone();
        now.look_up(&wanted.jobs, images);
        wanted.jobs.iter().all(|job| now.has_image_of(&last, &job.name))
    };
    is_complete(known) && known.revisions.first().and_then(Content::read).is_none_or(has_images)
}

/// The names of the jobs that belong to the release which a rollback leaves, or to a later attempt.
pub(crate) fn released_jobs(known: &Application, present: &[JobView]) -> BTreeSet<String> {
    let Some(last) = last_complete(known) else { return BTreeSet::new() };
    let listed = Content::read(last).map(|content| content.wanted.jobs).unwrap_or_default();
    let later = present.iter().filter(|job| job.created_at_ms > last.at_ms).map(|job| job.name.as_str());
    listed.iter().map(jobs::name).chain(later).map(str::to_owned).collect()
}

/// Whether no client has seen the end of the last rollback. Another one then repeats it and does not undo it.
pub fn repeats_rollback(known: &Application) -> bool {
    match &known.rollout {
        Some(last) => last.goal == Goal::Rollback && !last.reported,
        None => known.revisions.first().and_then(Content::read).is_some_and(|content| content.rollback),
    }
}

/// What a rollback goes to. A release may have left out services and jobs that the newest one has changed.
/// They go back to their own last release.
///
/// # Errors
/// There is none.
pub fn previous(known: &Application) -> Result<Revision, Error> {
    let newest = first(known)?;
    if repeats_rollback(known) {
        return Ok(newest.clone());
    }
    let left = Content::read(newest);
    // Stored histories may have several revisions of one release.
    let is_left = |revision: &&Revision| {
        let both = left.as_ref().filter(|_| newest.complete).zip(Content::read(revision));
        both.is_some_and(|(left, earlier)| left.repeats(&earlier))
    };
    let mut earlier = known.revisions.iter().skip(1).skip_while(is_left);
    let target = earlier
        .next()
        .ok_or_else(|| unknown(&format!("the application {:?} has no earlier revision", known.name)))?;
    let (Some(mut content), Some(left)) = (Content::read(target), &left) else { return Ok(target.clone()) };
    let older: Vec<Content> = earlier.map_while(Content::read).collect();
    for name in content.inactive.clone().iter().filter(|name| left.entry(name).is_some()) {
        if let Some(source) = last_with(&older, name) {
            content.adopt(source, name);
        }
    }
    Ok(with_content(target, content))
}

/// The last release with these services as they were last applied, whether or not it has left them out. A
/// service comes from an incomplete revision if `has_arrived` says so, or if it is new in that one.
pub(crate) fn with_services(
    known: &Application,
    names: &[String],
    has_arrived: impl Fn(&str) -> bool,
) -> Result<Revision, Error> {
    let newest = first(known)?;
    let base = last_complete(known).unwrap_or(newest);
    let Some(mut content) = Content::read(base) else { return Ok(base.clone()) };
    let attempt = Content::read(newest).filter(|_| !newest.complete);
    let releases: Vec<Content> =
        known.revisions.iter().filter(|it| it.complete).map_while(Content::read).collect();
    for name in names {
        let (attempt, release) =
            (attempt.as_ref().filter(|it| it.entry(name).is_some()), last_with(&releases, name));
        if let Some(source) = attempt.filter(|_| has_arrived(name)).or(release).or(attempt) {
            content.adopt(source, name);
        }
    }
    Ok(with_content(base, content))
}

/// The newest of these contents that has not left out a service or job, if it has that entry.
fn last_with<'a>(contents: &'a [Content], name: &String) -> Option<&'a Content> {
    contents.iter().find(|it| !it.inactive.contains(name)).filter(|it| it.entry(name).is_some())
}

fn with_content(revision: &Revision, content: Content) -> Revision {
    let KeepRevision { complete, content } = content.revision(revision.complete);
    Revision { at_ms: revision.at_ms, complete, content }
}

/// What was applied last.
///
/// # Errors
/// It is not known, or was not completed.
pub fn newest(known: &Application) -> Result<&Revision, Error> {
    let newest = Some(first(known)?).filter(|newest| newest.complete);
    newest.ok_or_else(|| unknown(&format!("the last change of {:?} was not completed", known.name)))
}

fn first(known: &Application) -> Result<&Revision, Error> {
    let nothing = || unknown(&format!("the cluster has kept nothing of an application {:?}", known.name));
    known.revisions.first().ok_or_else(nothing)
}

fn unknown(why: &str) -> Error {
    Error::State {
        message: format!("{why}, so its file is needed"),
        suggestion: "blixard apply -f FILE, with the version of the file that you want".into(),
        kind: Kind::NotFound,
    }
}

/// The wanted state of a revision with the images that it had, and warnings about those that are gone.
///
/// # Errors
/// The revision cannot be read.
pub fn restore(revision: &Revision, images: &Images) -> Result<(ApplicationSpec, Vec<String>), Error> {
    if revision.content.is_empty() {
        return Err(unknown("what was applied then was too large to be kept"));
    }
    let content = Content::read(revision)
        .ok_or_else(|| unknown("another version of blixard has applied what is kept"))?;
    let Content { together, inactive, mut digests, settings, records_data, default_sizes, wanted, .. } =
        content;
    let inactive = inactive.into_iter().map(|name| (name, InactiveService::default())).collect();
    let mut wanted = ApplicationSpec { inactive, together, data_unknown: !records_data, ..wanted };
    let mut warnings = vec![];
    for service in wanted.services.iter_mut().chain(&mut wanted.jobs) {
        spelling::make_typed(&mut service.spec);
        service.spec.default_sizes = default_sizes.get(&service.name).copied().unwrap_or_default();
    }
    // A stored job may have no digest. It has had the image of a service with the same name for it.
    for job in &wanted.jobs {
        let mut alike = wanted.services.iter().filter(|service| service.spec.image == job.spec.image);
        if let Some(digest) = alike.find_map(|service| digests.get(&service.name)).cloned() {
            digests.entry(job.name.clone()).or_insert(digest);
        }
    }
    for service in wanted.services.iter_mut().chain(&mut wanted.jobs) {
        let image = &mut service.spec.image;
        let Some(digest) = digests.get(&service.name) else { continue };
        let has_settings = |name: &str| {
            let found = images.named(name).or_else(|| images.with_digest(name));
            let hash = found.filter(|found| found.digest == *digest).map(settings_hash);
            hash.is_some() && settings.get(&service.name).is_none_or(|wanted| hash.as_ref() == Some(wanted))
        };
        match images.reference(image, digest) {
            Some(reference) => {
                let others = images.0.iter().map(|other| other.name.as_str());
                let exact = std::iter::once(reference).chain(others).find(|name| has_settings(name));
                if exact.is_none() {
                    warnings.push(format!(
                        "{} gets the earlier files of {image}, but the cluster no longer has their earlier settings",
                        service.name
                    ));
                }
                *image = exact.unwrap_or(reference).to_owned();
            }
            None if images.named(image).is_some() => warnings.push(format!(
                "{image} refers to a newer image by now, which {} keeps: the cluster no longer has the earlier one",
                service.name
            )),
            // It is pulled again.
            None => {}
        }
    }
    Ok((wanted, warnings))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rollback_restores_the_image_that_a_name_referred_to() {
        let service = json!({ "name": "app", "vms": ["app"], "spec": { "image": "shop:latest" } });
        let content = json!({
            "together": true, "inactive": ["x"], "digests": { "app": "sha256:1" },
            "wanted": { "name": "shop", "services": [service] },
        });
        let revision = Revision { at_ms: 1, complete: true, content: content.to_string() };
        let image = |all: &[(&str, &str)]| {
            let views = all.iter().map(|(name, digest)| {
                json!({
                    "name": name, "digest": digest, "size_bytes": 1, "fs": "erofs", "created_at_ms": 1,
                    "config": {},
                })
            });
            let images = Images(serde_json::from_value(views.collect()).unwrap());
            let (wanted, warnings) = restore(&revision, &images).unwrap();
            assert!(wanted.together && wanted.data_unknown && wanted.inactive.contains_key("x"));
            (wanted.services[0].spec.image.clone(), warnings.len())
        };
        assert_eq!(image(&[("shop", "sha256:1")]), ("shop:latest".into(), 0));
        assert_eq!(image(&[("shop", "sha256:2"), ("old", "sha256:1")]), ("sha256:1".into(), 0));
        assert_eq!(image(&[("shop", "sha256:2")]), ("shop:latest".into(), 1));
        assert_eq!(image(&[]), ("shop:latest".into(), 0));
    }

    #[test]
    fn a_rollback_skips_stored_revisions_of_scaling_and_finds_the_image_of_a_stored_job() {
        let revision = |digest: &str, vms: &[&str]| {
            let service = json!({ "name": "app", "vms": vms, "series": "app-", "spec": { "image": "shop" } });
            let job = json!({ "name": "bills", "vms": ["bills"], "spec": { "image": "shop" } });
            let wanted = json!({ "name": "shop", "services": [service], "jobs": [job] });
            let content = json!({ "digests": { "app": digest }, "wanted": wanted }).to_string();
            Revision { at_ms: 1, complete: true, content }
        };
        let revisions = vec![
            revision("sha256:2", &["app-1", "app-2"]),
            revision("sha256:2", &["app-1"]),
            revision("sha256:1", &["app-1"]),
        ];
        let views = [("shop", "sha256:2"), ("sha256:1", "sha256:1")].map(|(name, digest)| {
            json!({
                "name": name, "digest": digest, "size_bytes": 1, "fs": "erofs", "created_at_ms": 1,
                "config": {},
            })
        });
        let images = Images(serde_json::from_value(json!(views)).unwrap());
        let target = previous(&Application { revisions, ..Application::default() }).unwrap();
        let (wanted, _) = restore(&target, &images).unwrap();
        assert_eq!([&wanted.services[0].spec.image, &wanted.jobs[0].spec.image], ["sha256:1"; 2]);
    }
}

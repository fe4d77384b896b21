//! The differences between the older state and the hosts, with the next step for each.

use std::collections::BTreeSet;
use std::net::IpAddr;

use blixard_agent_api::BlobRef;
use blixard_api::restore::{Difference, FinishRestore};
use blixard_api::vm::Desired;
use blixard_api::{DEFAULT_PROJECT, ProjectStr};

use super::{DifferenceRecord, Note, RecoveryRefusal, Subject};
use crate::{NodeId, State};

/// The fields of [`FinishRestore`].
const WITHOUT: &str = "without";
pub(crate) const FORGET_MISSING: &str = "forget_missing";
const ACCEPT_VMS: &str = "accept_vms";
const OLD_SECRETS: &str = "old_secrets";
const DELETE_IMAGES: &str = "delete_images";
const KEEP_SERVICES: &str = "keep_services";

/// Kind, project and name of an object.
type Named<'a> = (&'a str, Option<&'a ProjectStr>, &'a str);

impl State {
    pub(super) fn note(&mut self, subject: Subject, note: Note) {
        if let Some(record) = self.differences.edit(subject.clone()) {
            record.notes.insert(note);
        } else if self.recovery.one().is_some() {
            self.differences.put(DifferenceRecord { subject, notes: [note].into() });
        }
    }

    pub(super) fn has_note(&self, subject: &Subject, note: &Note) -> bool {
        self.differences.get(subject).is_some_and(|record| record.notes.contains(note))
    }

    /// Removes notes that no longer hold. The record stays, so that plans do not change.
    pub(super) fn settle(&mut self, subject: &Subject, is_settled: impl Fn(&Note) -> bool) {
        if let Some(record) = self.differences.edit(subject.clone()) {
            record.notes.retain(|note| !is_settled(note));
        }
    }

    /// The part of this content that no record needs.
    pub(super) fn unknown_content<'a>(&self, blobs: impl Iterator<Item = &'a BlobRef>) -> Vec<BlobRef> {
        let needed = self.needed_on(NodeId(0));
        let is_known =
            |blob: &BlobRef| needed.here.contains(&blob.digest) || needed.elsewhere.contains(&blob.digest);
        blobs.filter(|blob| !is_known(blob)).copied().collect()
    }

    /// The hosts that were not compared, apart from removed ones for which the operator does not wait.
    pub fn unheard_hosts(&self) -> Vec<Difference> {
        let hosts = self.unheard.values().filter(|host| !host.is_given_up || self.node(host.node).is_some());
        let described = hosts.map(|host| {
            let (found, step) = if self.node(host.node).is_some() {
                ("it has not answered, so its VMs may differ", "start its node and its agent")
            } else if host.is_newer {
                ("it has joined after the backup, and VMs may have moved to it", "let it join again")
            } else {
                ("it was removed because it had no VMs, but it may have newer ones", "let it join again")
            };
            difference(("host", None, &host.name), found, step, (!host.is_given_up).then_some(WITHOUT))
        });
        described.collect()
    }

    /// All differences, those that need a decision first.
    pub fn recovery_differences(&self) -> Vec<Difference> {
        let Some(recovery) = self.recovery.one() else { return Vec::new() };
        let mut all = self.import_differences();
        for record in self.differences.values() {
            let Some(named) = self.named(&record.subject) else { continue };
            let is_missing = match record.subject {
                Subject::Vm(id) => self.is_missing_vm(id),
                Subject::Volume(id) => self.is_missing_volume(id),
                _ => false,
            };
            // The other notes of a missing object matter only once it is used again.
            let notes = record.notes.iter().filter(|note| (**note == Note::Missing) == is_missing);
            let exists = |(_, project, name): Named<'_>| {
                self.services().any(|it| Some(it.project.borrowed()) == project && it.name == name)
            };
            let notes = notes.filter(|note| **note != Note::Unlisted || exists(named));
            all.extend(notes.map(|note| describe(named, note)));
        }
        let guests = recovery.guests.keys().filter_map(|id| self.vm(*id));
        let secrets = guests.flat_map(|vm| self.withheld_secrets(vm));
        for (project, name) in secrets.map(|secret| (&secret.project, &secret.name)).collect::<BTreeSet<_>>()
        {
            let found = "running guests may have a newer value, which the older one would replace";
            let step = format!("set its present value: {} secret set {name}", program(Some(project)));
            all.push(difference(("secret", Some(project), name), found, &step, Some(OLD_SECRETS)));
        }
        for blob in self.unknown_content(recovery.content.iter()) {
            let found = format!("a newer image or kernel of {} bytes that no VM uses", blob.size_bytes);
            let (name, step) = (blob.digest.to_string(), "pull, import or build it again");
            all.push(difference(("image", None, &name), &found, step, Some(DELETE_IMAGES)));
        }
        all.sort_by_key(|difference| difference.needs.is_none());
        all
    }

    /// Checks that the options cover each difference that needs a decision.
    pub(super) fn check_decided(&self, options: &FinishRestore) -> Result<(), RecoveryRefusal> {
        if self.running_import().is_some() {
            return Err(RecoveryRefusal::Importing);
        }
        let hosts: BTreeSet<&String> = self.unheard.values().map(|host| &host.name).collect();
        if let Some(name) = options.without.iter().find(|name| !hosts.contains(name)) {
            return Err(RecoveryRefusal::NoHost(name.clone()));
        }
        let is_decided = |difference: &Difference| match difference.needs.as_deref() {
            Some(WITHOUT) => options.without.contains(&difference.name),
            Some(FORGET_MISSING) => options.forget_missing,
            Some(ACCEPT_VMS) => options.accept_vms,
            Some(OLD_SECRETS) => options.old_secrets,
            Some(DELETE_IMAGES) => options.delete_images,
            // See `check_services_decided`.
            Some(KEEP_SERVICES) => true,
            other => other.is_none(),
        };
        let all = self.unheard_hosts().into_iter().chain(self.recovery_differences());
        refuse_open(all.filter(|difference| !is_decided(difference)))
    }

    /// For the proposer of a finish without `keep_services`. The log has such commands that have succeeded,
    /// so `apply` cannot check this.
    ///
    /// # Errors
    /// A service may have been removed since the backup.
    pub fn check_services_decided(&self) -> Result<(), RecoveryRefusal> {
        let all = self.recovery_differences().into_iter();
        refuse_open(all.filter(|difference| difference.needs.as_deref() == Some(KEEP_SERVICES)))
    }

    /// `None` if a user has removed the object.
    fn named<'a>(&'a self, subject: &'a Subject) -> Option<Named<'a>> {
        Some(match subject {
            Subject::Vm(id) => {
                let vm = self.vm(*id).filter(|vm| vm.desired != Desired::Gone)?;
                ("vm", Some(vm.project.borrowed()), vm.name.as_str())
            }
            Subject::Volume(id) => {
                let volume = self.volume(*id).filter(|volume| volume.removed_since == 0)?;
                ("volume", Some(volume.project.borrowed()), volume.name.as_str())
            }
            Subject::Network(name) => {
                self.network(name).map(|it| ("network", Some(it.project()), it.own_name()))?
            }
            Subject::Job(id) => {
                self.jobs.get(id).map(|job| ("job", Some(job.project.borrowed()), job.name.as_str()))?
            }
            Subject::Application(project, name) => ("application", Some(project.borrowed()), name.as_str()),
            Subject::Service(project, name) => ("service", Some(project.borrowed()), name.as_str()),
            Subject::Quota(project) => ("quota", Some(project.borrowed()), project.as_str()),
            Subject::Node(id) => ("host", None, self.node(*id)?.name.as_str()),
            Subject::Mesh => ("mesh", None, "settings"),
            Subject::Pool(name) => ("address-pool", None, name.as_str()),
            Subject::Address(address) => {
                let given = address.parse::<IpAddr>().ok().and_then(|address| self.addresses.get(&address));
                ("address", given.map(|given| given.project.borrowed()), address.as_str())
            }
        })
    }
}

fn refuse_open(mut open: impl Iterator<Item = Difference>) -> Result<(), RecoveryRefusal> {
    let Some(Difference { kind, name, found, .. }) = open.next() else { return Ok(()) };
    Err(RecoveryRefusal::Undecided { first: format!("{kind} {name}: {found}"), count: open.count() + 1 })
}

pub(crate) fn difference(
    (kind, project, name): Named<'_>,
    found: &str,
    step: &str,
    needs: Option<&str>,
) -> Difference {
    Difference {
        kind: kind.to_owned(),
        project: project.map(ProjectStr::to_owned),
        name: name.to_owned(),
        found: found.to_owned(),
        next_step: step.to_owned(),
        needs: needs.map(str::to_owned),
    }
}

/// The beginning of a command in this project.
pub(crate) fn program(project: Option<&ProjectStr>) -> String {
    let other = project.filter(|project| *project != DEFAULT_PROJECT);
    other.map_or_else(|| "blixard".to_owned(), |project| format!("blixard -p {project}"))
}

fn describe(named: Named<'_>, note: &Note) -> Difference {
    let (kind, project, name) = named;
    let blixard = program(project);
    let inspect = match kind {
        "vm" => format!("check it: {blixard} inspect {name}"),
        "quota" => format!("check it: {blixard} outbound show"),
        "mesh" => "check it: blixard cluster mesh".to_owned(),
        "service" | "address" | "address-pool" => format!("check it: {blixard} {kind} ls"),
        _ => format!("check it: {blixard} {kind} inspect {name}"),
    };
    let with = |found: &str, step: String, needs| difference(named, found, &step, needs);
    match note {
        Note::New if kind == "vm" => with(
            "it is newer, and was adopted; its host does not know labels, aliases, placement and restart policy",
            format!("set them again: {blixard} update {name}"),
            None,
        ),
        Note::New => with("it is newer, and was adopted", inspect, None),
        Note::Adopted(what) => with(&format!("adopted from its host: {what}"), inspect, None),
        Note::Yielded(what) => with(&format!("another {kind} has {what}"), inspect, None),
        Note::Displaced(what) => with(what, inspect, None),
        Note::Unlisted => with(
            "a host of its VMs no longer lists it, so it was removed or selects other VMs",
            format!("if it was removed: {blixard} service rm {name}"),
            Some(KEEP_SERVICES),
        ),
        Note::PartialMemo => with(
            "its plan had no room for all services and addresses of its VMs, so some are as in the backup",
            "check them in each project: blixard service ls, blixard address ls".to_owned(),
            None,
        ),
        Note::Missing if kind == "vm" => with(
            "its host no longer has it, so it was removed or has moved",
            format!("{blixard} rm {name}, or if its host has kept its disk: {blixard} start {name}"),
            Some(FORGET_MISSING),
        ),
        Note::Missing => {
            with("its host no longer has it", format!("{blixard} volume rm {name}"), Some(FORGET_MISSING))
        }
        Note::Unclaimed => with(
            "its node no longer lists it; it stays, because its storage has it unless it was removed",
            inspect,
            None,
        ),
        Note::Stopped(why) => with(
            &format!("it was stopped, because {why}"),
            format!("{blixard} start {name}"),
            Some(ACCEPT_VMS),
        ),
        Note::UnknownSecrets => with(
            "it uses unknown secrets, so it is not started again",
            format!("{blixard} update --secret NAME {name}"),
            Some(ACCEPT_VMS),
        ),
        Note::UnknownWorkload => with(
            "it is in rescue mode and its command is unknown, so it is not started again",
            format!("{blixard} update --image IMAGE {name}"),
            Some(ACCEPT_VMS),
        ),
        Note::LeftOut(what) => with(
            &format!("its copy of {what} was not adopted, because that was removed or is on another host"),
            format!("look for its disk: blixard volume ls --kept --node {name}"),
            None,
        ),
        Note::RunDropped(run) => with(
            &format!("run {run} may have taken place, and counts as failed"),
            format!("if it has not: {blixard} job run {name}"),
            None,
        ),
        Note::Unmaintained => with(
            "it may have changed, so its rollout has ended and lost replicas are not replaced",
            format!("{blixard} apply -f FILE"),
            None,
        ),
        Note::QuotaRaised => {
            with("it was raised to what the project uses", format!("{blixard} quota show"), None)
        }
        Note::DrainEnded => with(
            "its drain has ended, and it is still cordoned",
            format!("blixard node drain {name}, or blixard node uncordon {name}"),
            None,
        ),
    }
}

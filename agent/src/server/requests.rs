//! Carries out the requests of the node, except those with plans.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use blixard_agent_api::request::OBSERVE_WAIT_MS_MAX;
use blixard_agent_api::usage::Scope;
use blixard_agent_api::{BlobRef, Problem, ProblemKind, Reply, Request};
use blixard_ipc::Message;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use super::{Counted, Server};
use crate::disk::handover;
use crate::error::{refused, sentence};
use crate::named::{capture, copying, work};
use crate::permits::Permit;
use crate::plan_check::check_project;
use crate::store::StoreError;
use crate::system::boottime_ms;
use crate::{doctor, guest_stream, kept, launch, lease, moves, sleep, usage, vmm_stats};

/// Maximum number of copies of content at a time.
const COPIES_MAX: usize = 4;
/// Maximum number of examinations of the host at a time. Each starts a VMM.
const EXAMINATIONS_MAX: usize = 2;
/// Maximum number of requests about the routing at a time. Each takes one of netd's few connections.
const ROUTINGS_MAX: usize = 3;

pub(super) type Answer = Result<(Reply, Vec<OwnedFd>), Problem>;

impl Server {
    /// Handles a request from this process of the node.
    pub(super) fn handle(&self, request: Request, message: Message, node: i32) -> Answer {
        let (host, bytes) = (&self.host, message.bytes.len());
        let mut passed = message.descriptors.into_iter();
        match request {
            Request::Apply(plan) => {
                self.apply(plan, bytes, node)?;
                Ok((Reply::Report(Box::new(host.report_after(0, 0, Instant::now()))), vec![]))
            }
            Request::Change { change, seen } => {
                self.change(change, bytes, node)?;
                Ok((Reply::Changes(Box::new(host.changes_after(seen, Instant::now()))), vec![]))
            }
            Request::ObserveChanges { seen, wait_ms } => {
                let wait = Duration::from_millis(wait_ms.min(OBSERVE_WAIT_MS_MAX));
                Ok((Reply::Changes(Box::new(host.changes_after(seen, Instant::now() + wait))), vec![]))
            }
            Request::StoredPlan => {
                let plan = host.core().plan.clone();
                Ok((Reply::Plan(Box::new(plan.as_deref().cloned().unwrap_or_default())), vec![]))
            }
            Request::Observe { agent_instance, revision, wait_ms } => {
                let wait = Duration::from_millis(wait_ms.min(OBSERVE_WAIT_MS_MAX));
                let report = host.report_after(agent_instance, revision, Instant::now() + wait);
                Ok((Reply::Report(Box::new(report)), vec![]))
            }
            Request::Renew { until_ms, generation } => {
                if !host.freezer.accepts_renewals_from(node) {
                    return Err(refused(ProblemKind::NotNow, "this node has sent no plan yet"));
                }
                lease::renew(host, until_ms, generation)?;
                ignore_poison(self.contact.lock()).renew(boottime_ms());
                Ok((Reply::Done, vec![]))
            }
            Request::Route(update) => {
                // The node of another cluster would remove the tunnels of the VMs that run here.
                if !host.freezer.accepts_renewals_from(node) {
                    return Err(refused(ProblemKind::NotNow, "this node has sent no plan yet"));
                }
                let _one = Counted::take(&self.routings, ROUTINGS_MAX)
                    .ok_or_else(|| refused(ProblemKind::Host, "netd is still changing the routing"))?;
                let status = host.netd.route(update).map_err(|e| refused(ProblemKind::Host, sentence(&e)))?;
                Ok((Reply::Routing(status), vec![]))
            }
            Request::PutKey { wanted, key } => {
                // The node of another cluster would name a key that this cluster lacks.
                if !host.freezer.accepts_renewals_from(node) {
                    return Err(refused(ProblemKind::NotNow, "this node has sent no plan yet"));
                }
                host.put_key(&wanted, key);
                Ok((Reply::Done, vec![]))
            }
            Request::Admit(admission) => {
                host.netd.admit(admission).map_err(|error| refused(ProblemKind::Host, sentence(&error)))?;
                Ok((Reply::Done, vec![]))
            }
            Request::PutBlob(blob) => {
                let (Some(file), None) = (passed.next(), passed.next()) else {
                    return Err(refused(ProblemKind::Invalid, "exactly one descriptor is needed"));
                };
                self.put(&blob, file).map(|()| (Reply::Done, vec![]))
            }
            Request::OpenBlob { digest } => {
                let known = host.store.list().into_iter().find(|blob| blob.digest == digest);
                let blob =
                    known.ok_or_else(|| refused(ProblemKind::NotFound, format!("no {digest} here")))?;
                let file = host.store.open_blob(&blob);
                file.map(|file| (Reply::Stream, vec![file]))
                    .map_err(|error| refused(ProblemKind::Host, sentence(&error)))
            }
            Request::OpenExec { vm } => {
                self.known(vm)?;
                let _awake = sleep::wake(host, vm)?;
                self.running(vm, true)?;
                let _permit = self.permit(vm)?;
                stream(guest_stream::exec(&host.config.sockets_of(vm)))
            }
            Request::OpenConsole { vm } => {
                self.known(vm)?;
                // A VM that is paused refuses to wake, but has a console.
                let awake = sleep::wake(host, vm);
                self.running(vm, false)
                    .map_err(|problem| awake.as_ref().err().cloned().unwrap_or(problem))?;
                stream(guest_stream::console(&host.config.sockets_of(vm)))
            }
            Request::OpenLog { vm } => {
                self.known(vm)?;
                if !host.config.files_of(vm).join(launch::CONSOLE_LOG).exists() {
                    return Err(refused(ProblemKind::NotNow, "it has printed nothing yet"));
                }
                stream(guest_stream::log(&host.config.files_of(vm)))
            }
            Request::OpenOutput { vm } => {
                self.known(vm)?;
                if !host.config.files_of(vm).join(launch::OUTPUT_LOG).exists() {
                    return Err(refused(ProblemKind::NotNow, "its output is not recorded"));
                }
                stream(guest_stream::output(&host.config.files_of(vm)))
            }
            Request::Metrics { vm } => {
                self.running(vm, false)?;
                let _permit = self.permit(vm)?;
                let mut samples = vmm_stats::read(&host.config.sockets_of(vm))
                    .map_err(|error| refused(ProblemKind::Host, sentence(&error)))?;
                let plan = host.core().planned.get(&vm).cloned();
                for (index, nic) in plan.iter().flat_map(|plan| plan.nics()).enumerate() {
                    if vmm_stats::is_kernel_served(&samples)
                        && let Ok(traffic) = host.netd.traffic(&nic.spec.id)
                    {
                        vmm_stats::set_traffic(&mut samples, index, &traffic);
                    }
                }
                Ok((Reply::Metrics(samples), vec![]))
            }
            Request::Usage => self.usage(Scope::All),
            Request::CpuUsage => self.usage(Scope::Cpu),
            Request::StopAll { within_ms } => self.stop_all(within_ms).map(|()| (Reply::Done, vec![])),
            Request::DropVolume { id } => crate::snapshot::take_out(host, id)
                .and_then(|()| kept::delete(host, id))
                .map(|()| (Reply::Done, vec![])),
            Request::AttachVolume { id, vm } => crate::snapshot::take_out(host, id)
                .and_then(|()| kept::attach(host, id, vm))
                .map(|()| (Reply::Done, vec![])),
            Request::AssignVolume { id, project } => {
                check_project(&project).map_err(|message| refused(ProblemKind::Invalid, message))?;
                crate::snapshot::take_out(host, id)
                    .and_then(|()| kept::assign(host, id, project))
                    .map(|()| (Reply::Done, vec![]))
            }
            Request::ExportVolume { id } => {
                let _one = self.copy_permit()?;
                copying::export(host, id).map(|file| (Reply::Stream, vec![file]))
            }
            Request::OpenImport => handover::open(&host.config).map(|files| (Reply::Stream, files)),
            Request::ImportVolume { id } => {
                let (Some(file), None) = (passed.next(), passed.next()) else {
                    return Err(refused(ProblemKind::Invalid, "exactly one descriptor is needed"));
                };
                let _one = self.copy_permit()?;
                work::import(host, id.untyped(), file).map(|()| (Reply::Done, vec![]))
            }
            Request::RestoreVolume { id, vm } => {
                let _one = self.copy_permit()?;
                copying::restore(host, id, vm).map(|()| (Reply::Done, vec![]))
            }
            Request::Capture { disks } => {
                let _one = self.copy_permit()?;
                let (reply, files) = capture::capture(host, &disks)?.into_reply();
                Ok((Reply::Captured(reply), files))
            }
            Request::ImportDisk { vm } => {
                let (Some(file), None) = (passed.next(), passed.next()) else {
                    return Err(refused(ProblemKind::Invalid, "exactly one descriptor is needed"));
                };
                let _one = self.copy_permit()?;
                copying::import_disk(host, vm, &file.into()).map(|()| (Reply::Done, vec![]))
            }
            // The node of another cluster must not read or write the disks of this one.
            Request::Move { .. } | Request::Standby(_) if !host.freezer.accepts_renewals_from(node) => {
                Err(refused(ProblemKind::NotNow, "this node has sent no plan yet"))
            }
            Request::Standby(request) => {
                crate::standby::handle(host, request).map(|(reply, files)| (Reply::Standby(reply), files))
            }
            Request::Move { id, request } => {
                moves::handle(host, id, request).map(|(reply, files)| (Reply::Move(reply), files))
            }
            Request::Doctor => {
                let _one = Counted::take(&self.examinations, EXAMINATIONS_MAX)
                    .ok_or_else(|| refused(ProblemKind::Host, "the host is being examined already"))?;
                let mut findings = doctor::examine(&host.config);
                findings.push(doctor::volumes(host.disks.as_ref()));
                findings.push(doctor::templates(host.templates.status(Instant::now())));
                findings.extend(doctor::saved_memory(host));
                findings.extend(doctor::kept_disks(host.kept.disks().len()));
                Ok((Reply::Findings(findings), vec![]))
            }
        }
    }

    fn usage(&self, scope: Scope) -> Answer {
        let cgroups = self.host.cgroups.as_ref().map_err(|why| refused(ProblemKind::Host, why.as_str()))?;
        // The node would conclude from an empty list that no VM runs.
        let tree = cgroups.as_ref().ok_or_else(|| refused(ProblemKind::Host, "VMs run without cgroups"))?;
        let usage = usage::read(tree, self.host.disks.as_ref(), scope);
        let mut usage = usage.map_err(|error| refused(ProblemKind::Host, sentence(&error)))?;
        let core = self.host.core();
        for vm in &mut usage.vms {
            for bytes in vm.memory_bytes.iter_mut().chain(&mut vm.used_bytes) {
                *bytes = bytes.saturating_add(core.spare_bytes(vm.vm));
            }
        }
        Ok((Reply::Usage(usage), vec![]))
    }

    fn put(&self, blob: &BlobRef, file: OwnedFd) -> Result<(), Problem> {
        let _one = Counted::take(&self.copies, COPIES_MAX)
            .ok_or_else(|| refused(ProblemKind::Host, "too many copies at a time"))?;
        self.host.store.put(blob, file).map_err(|error| {
            let kind = match error {
                StoreError::Io { .. } | StoreError::NoSpace { .. } => ProblemKind::Host,
                _ => ProblemKind::Invalid,
            };
            refused(kind, sentence(&error))
        })?;
        self.host.content_changed();
        Ok(())
    }

    /// Limits how many volumes are copied at a time for requests.
    fn copy_permit(&self) -> Result<Counted<'_>, Problem> {
        Counted::take(&self.volume_copies, COPIES_MAX)
            .ok_or_else(|| refused(ProblemKind::Busy, "too many volumes are being copied; try again later"))
    }

    fn permit(&self, vm: VmId) -> Result<Permit<'_>, Problem> {
        let full = || refused(ProblemKind::Host, "too many requests wait for this VM or others");
        self.permits.take(vm).ok_or_else(full)
    }

    fn known(&self, vm: VmId) -> Result<(), Problem> {
        let core = self.host.core();
        let known = core.vms.contains_key(&vm) && !core.is_displaced(vm);
        if known { Ok(()) } else { Err(refused(ProblemKind::NotFound, format!("no VM {vm} here"))) }
    }

    fn running(&self, vm: VmId, ready: bool) -> Result<(), Problem> {
        self.known(vm)?;
        let core = self.host.core();
        let Some(vmm) = core.vms.get(&vm).and_then(|entry| entry.vmm.running()) else {
            return Err(refused(ProblemKind::NotNow, "it does not run"));
        };
        if ready && !vmm.status.as_ref().is_some_and(|status| status.guest_ready) {
            return Err(refused(ProblemKind::NotNow, "its guest is not ready"));
        }
        Ok(())
    }
}

fn stream(opened: Result<OwnedFd, guest_stream::StreamError>) -> Answer {
    match opened {
        Ok(fd) => Ok((Reply::Stream, vec![fd])),
        Err(error) => Err(refused(ProblemKind::Host, sentence(&error))),
    }
}

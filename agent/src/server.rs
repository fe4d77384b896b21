//! Serves the node: checks the caller and the request, stores the plan, returns reports.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_agent_api::protocol::{self, Numbered};
use blixard_agent_api::request::OBSERVE_WAIT_MS_MAX;
use blixard_agent_api::usage::Scope;
use blixard_agent_api::{AgentError, BlobRef, Problem, ProblemKind, Reply, Request};
use blixard_ipc::{Connection, IpcError, Listener, MESSAGE_BYTES_MAX, Message, Threads};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use self::plans::PlanFiles;
use crate::error::{refused, sentence};
use crate::guest_stream;
use crate::host::Host;
use crate::host::moments::Contact;
use crate::launch;
use crate::lease;
use crate::named::{capture, copying, work};
use crate::permits::{Permit, Permits};
use crate::plan_check::check_project;
use crate::store::StoreError;
use crate::system::boottime_ms;
use crate::volume::handover;
use crate::{doctor, kept, moves, shutdown, sleep, usage, vmm_stats};

mod plans;

/// Maximum number of connections at a time: twice as many as a node has threads for requests, so that no
/// request is refused because of others. Requests that take long have limits of their own ([`Permits`] and
/// the next two).
const CONNECTIONS_MAX: usize = 1024;
/// Maximum number of copies of content at a time.
const COPIES_MAX: usize = 4;
/// Maximum number of examinations of the host at a time. Each starts a VMM.
const EXAMINATIONS_MAX: usize = 2;
/// Maximum number of requests about the routing at a time. Each takes one of netd's few connections.
const ROUTINGS_MAX: usize = 3;
/// How long the node may take to read a reply.
const REPLY_TIME_MAX: Duration = Duration::from_secs(30);

/// The server.
#[derive(Debug)]
pub struct Server {
    /// Apart from the shared state, because a renewal must not wait for that.
    contact: Mutex<Contact>,
    host: Arc<Host>,
    connections: AtomicUsize,
    copies: AtomicUsize,
    volume_copies: AtomicUsize,
    examinations: AtomicUsize,
    routings: AtomicUsize,
    permits: Permits,
    /// Locked while a plan is stored, because two at once would race for the file.
    storing: Mutex<PlanFiles>,
}

/// Counts one operation until it is dropped.
struct Counted<'a>(&'a AtomicUsize);

impl<'a> Counted<'a> {
    fn take(counter: &'a AtomicUsize, most: usize) -> Option<Self> {
        let counted = Self(counter);
        (counter.fetch_add(1, Ordering::AcqRel) < most).then_some(counted)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

type Answer = Result<(Reply, Vec<OwnedFd>), Problem>;

impl Server {
    /// A server for this host.
    pub fn new(host: Arc<Host>) -> Arc<Self> {
        Arc::new(Self {
            host,
            contact: Mutex::default(),
            connections: AtomicUsize::new(0),
            copies: AtomicUsize::new(0),
            volume_copies: AtomicUsize::new(0),
            examinations: AtomicUsize::new(0),
            routings: AtomicUsize::new(0),
            permits: Permits::default(),
            storing: Mutex::default(),
        })
    }

    /// Accepts connections until the agent ends.
    ///
    /// # Errors
    /// Connections cannot be accepted any more.
    pub fn serve(self: &Arc<Self>, listener: &Listener) -> Result<(), IpcError> {
        let threads = Threads::new("request");
        loop {
            let connection = listener.accept()?;
            let is_node = match connection.peer() {
                Ok(peer) if peer.uid == self.host.config.node_uid => true,
                // Root may only send the request for the shutdown of the host.
                Ok(peer) if peer.uid == 0 => false,
                Ok(peer) => {
                    tracing::warn!(peer.uid, peer.pid, "refused a connection that is not the node's");
                    continue;
                }
                Err(error) => {
                    tracing::warn!(error = sentence(&error), "refused a connection whose caller is unknown");
                    continue;
                }
            };
            let server = Arc::clone(self);
            let spawned = threads.run(move || {
                let Some(_one) = Counted::take(&server.connections, CONNECTIONS_MAX) else {
                    let problem = refused(ProblemKind::Host, "too many requests at a time");
                    let reply = Numbered::new(Reply::Refused(problem));
                    let _ = connection.send(&reply, &[], Instant::now() + REPLY_TIME_MAX);
                    return;
                };
                let served = if is_node {
                    server.serve_connection(&connection)
                } else {
                    server.serve_root(&connection)
                };
                if let Err(error) = served {
                    tracing::debug!(error = sentence(&error), "connection ended");
                }
            });
            if let Err(error) = spawned {
                tracing::warn!(%error, "cannot start a thread for a connection");
            }
        }
    }

    /// Serves root, which is not the node: only the request for the shutdown of the host.
    fn serve_root(&self, connection: &Connection) -> Result<(), IpcError> {
        let Some(message) = connection.receive(MESSAGE_BYTES_MAX, Some(Instant::now() + REPLY_TIME_MAX))?
        else {
            return Ok(());
        };
        let Ok(Request::StopAll { within_ms }) = message.decode() else {
            tracing::warn!("refused a request that is not the node's");
            return Ok(());
        };
        let reply = self.stop_all(within_ms).map_or_else(Reply::Refused, |()| Reply::Done);
        connection.send(&reply, &[], Instant::now() + REPLY_TIME_MAX)
    }

    fn stop_all(&self, within_ms: u64) -> Result<(), Problem> {
        if within_ms > shutdown::WITHIN_MS_MAX {
            let most = shutdown::WITHIN_MS_MAX;
            return Err(refused(ProblemKind::Invalid, format!("at most {most} milliseconds are allowed")));
        }
        tracing::info!(within_ms, "the host shuts down: stopping all VMs");
        shutdown::stop_all(&self.host, Duration::from_millis(within_ms))
    }

    fn usage(&self, scope: Scope) -> Answer {
        let cgroups = self.host.cgroups.as_ref().map_err(|why| refused(ProblemKind::Host, why.as_str()))?;
        // The node would conclude from an empty list that no VM runs.
        let tree = cgroups.as_ref().ok_or_else(|| refused(ProblemKind::Host, "VMs run without cgroups"))?;
        let usage = usage::read(tree, self.host.volumes.as_ref(), scope);
        let mut usage = usage.map_err(|error| refused(ProblemKind::Host, sentence(&error)))?;
        let core = self.host.core();
        for vm in &mut usage.vms {
            for bytes in vm.memory_bytes.iter_mut().chain(&mut vm.used_bytes) {
                *bytes = bytes.saturating_add(core.spare_bytes(vm.vm));
            }
        }
        Ok((Reply::Usage(usage), vec![]))
    }

    fn serve_connection(&self, connection: &Connection) -> Result<(), IpcError> {
        while let Some(message) = connection.receive(MESSAGE_BYTES_MAX, None)? {
            let node = connection.peer()?.pid;
            let answer = match protocol::open(&message) {
                Ok(Some(request)) => self.handle(request, message, node),
                Ok(None) => {
                    connection.send(
                        &self.handle_unnumbered(&message),
                        &[],
                        Instant::now() + REPLY_TIME_MAX,
                    )?;
                    continue;
                }
                Err(error) => Err(refused(ProblemKind::Invalid, sentence(&error))),
            };
            let (reply, passed) = answer.unwrap_or_else(|problem| (Reply::Refused(problem), vec![]));
            let passed: Vec<BorrowedFd> = passed.iter().map(AsFd::as_fd).collect();
            connection.send(&Numbered::new(reply), &passed, Instant::now() + REPLY_TIME_MAX)?;
        }
        Ok(())
    }

    /// Handles a message without this agent's protocol number.
    fn handle_unnumbered(&self, message: &Message) -> Reply {
        if let Ok(Request::StopAll { within_ms }) = message.decode() {
            return self.stop_all(within_ms).map_or_else(Reply::Refused, |()| Reply::Done);
        }
        // Such a node cannot renew the lease, but it repeats its request every second.
        lease::take_from_file(&self.host);
        Reply::Refused(refused(ProblemKind::NotNow, AgentError::OtherProtocol.to_string()))
    }

    /// Handles a request from this process of the node.
    fn handle(&self, request: Request, message: Message, node: i32) -> Answer {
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
                work::import(host, id, file).map(|()| (Reply::Done, vec![]))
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
            Request::Move { id, request } => {
                // The node of another cluster must not read or write the disks of this one.
                if !host.freezer.accepts_renewals_from(node) {
                    return Err(refused(ProblemKind::NotNow, "this node has sent no plan yet"));
                }
                moves::handle(host, id, request).map(|(reply, files)| (Reply::Move(reply), files))
            }
            Request::Doctor => {
                let _one = Counted::take(&self.examinations, EXAMINATIONS_MAX)
                    .ok_or_else(|| refused(ProblemKind::Host, "the host is being examined already"))?;
                let mut findings = doctor::examine(&host.config);
                findings.push(doctor::volumes(host.volumes.as_ref()));
                findings.push(doctor::templates(host.templates.status(Instant::now())));
                findings.extend(doctor::kept_disks(host.kept.volumes().len()));
                Ok((Reply::Findings(findings), vec![]))
            }
        }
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

#[cfg(test)]
mod tests {
    use std::path::Path;

    use blixard_agent_api::{AgentClient, Generation, HostPlan, MovePlan, MovesPlan, VmPlan};

    use super::*;
    use crate::plan_file;
    use crate::vm::{RunningVmm, VmmState};
    use crate::vmm_watch::VmmProcess;

    /// Serves this process as the node until the process ends.
    fn serve(folder: &Path) -> (Arc<Server>, AgentClient) {
        let mut host = crate::host::tests::host(folder);
        host.config.node_uid = nix::unistd::geteuid().as_raw();
        let (server, socket) = (Server::new(Arc::new(host)), folder.join("agent.sock"));
        let (serving, listener) = (Arc::clone(&server), Listener::bind(&socket, 0o600).unwrap());
        std::thread::spawn(move || serving.serve(&listener));
        (server, AgentClient::new(socket))
    }

    #[test]
    fn a_connection_above_the_limit_is_refused_until_another_one_ends() {
        let folder = tempfile::tempdir().unwrap();
        let (server, node) = serve(folder.path());
        let take = |_| Counted::take(&server.connections, CONNECTIONS_MAX).unwrap();
        let others: Vec<Counted> = (0..CONNECTIONS_MAX).map(take).collect();
        let connection = Connection::connect(&folder.path().join("agent.sock")).unwrap();
        let message = connection.receive(MESSAGE_BYTES_MAX, Some(Instant::now() + REPLY_TIME_MAX)).unwrap();
        let reply: Reply = protocol::open(&message.unwrap()).unwrap().unwrap();
        assert_eq!(reply, Reply::Refused(refused(ProblemKind::Host, "too many requests at a time")));
        drop(others);
        node.observe(0, 0, 0).unwrap();
    }

    #[test]
    fn a_node_with_another_protocol_changes_nothing_and_its_lease_file_counts() {
        use blixard_agent_api::HeldLease;
        use serde_json::json;

        let folder = tempfile::tempdir().unwrap();
        let (server, node) = serve(folder.path());
        node.apply(HostPlan { generation: Generation(4), ..HostPlan::default() }).unwrap();
        node.renew(Some(1), Generation(4)).unwrap();
        let apply = Request::Apply(HostPlan { generation: Generation(5), ..HostPlan::default() });
        let unknown = json!({"protocol": protocol::PROTOCOL + 1, "body": "unknown"});
        let known = json!({"protocol": protocol::PROTOCOL + 1, "body": apply});
        for (request, minutes) in [json!(apply), unknown, known].iter().zip(5..) {
            let (boot, until_ms) = (server.host.boot_id.clone(), boottime_ms() + minutes * 60_000);
            HeldLease { boot, until_ms, generation: Generation(4) }
                .put(&server.host.config.node_lease)
                .unwrap();
            let connection = Connection::connect(&folder.path().join("agent.sock")).unwrap();
            let (reply, _) = connection.call::<Reply>(request, &[], Instant::now() + REPLY_TIME_MAX).unwrap();
            assert!(matches!(reply, Reply::Refused(it) if it.message.contains("different versions")));
            assert_eq!(server.host.freezer.lease().unwrap().until_ms, until_ms);
        }
        assert_eq!(node.observe(0, 0, 0).unwrap().generation, Generation(4));
    }

    #[test]
    fn a_live_handover_is_only_appended_to_the_journal_and_no_other_whole_plan_is() {
        let folder = tempfile::tempdir().unwrap();
        let (_, node) = serve(folder.path());
        let vm: VmPlan = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
        let vm = VmPlan { nic: None, project: "shop".into(), ..vm };
        let (id, project, live) = (VmId::from_u128(99), vm.project.clone(), Some(vm.vm));
        let moved = MovePlan { id, project, vms: vec![vm.vm], volumes: vec![], stored: vec![], live };
        let plan = |number| HostPlan {
            generation: Generation(number),
            vms: vec![vm.clone()],
            ..HostPlan::default()
        };
        let moves = MovesPlan { incoming: vec![moved], ..MovesPlan::default() };
        node.apply(HostPlan { moves, ..plan(4) }).unwrap();

        let state = folder.path().join("state");
        std::fs::create_dir(state.join("plan.new")).unwrap();
        node.apply(plan(5)).unwrap();
        node.apply(plan(6)).unwrap_err();
        assert_eq!(node.observe(0, 0, 0).unwrap().generation, Generation(5));
        // The next agent would find this after a power loss.
        assert_eq!(plan_file::load(&state).unwrap().unwrap().plan, plan(5));
        std::fs::remove_dir(state.join("plan.new")).unwrap();
        node.apply(plan(6)).unwrap();
        assert_eq!(plan_file::load(&state).unwrap().unwrap().plan, plan(6));
        assert!(!crate::plan_journal::exists(&state));
    }

    #[test]
    fn an_exec_is_refused_for_now_while_the_guest_is_not_ready() {
        let folder = tempfile::tempdir().unwrap();
        let (server, node) = serve(folder.path());
        let (vm, (_reader, writer)) = (VmId::from_u128(1), std::io::pipe().unwrap());
        let process = Arc::new(VmmProcess { pid: 0, pidfd: writer.into(), stderr: None });
        server.host.change(vm, |entry| entry.vmm = VmmState::Running(RunningVmm::new(process, None)));
        let Err(AgentError::Refused(problem)) = node.open_exec(vm) else { panic!("not refused") };
        assert_eq!(problem, refused(ProblemKind::NotNow, "its guest is not ready"));
    }
}

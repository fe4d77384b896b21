//! The simulated agent's replies to the requests of a node.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use blixard_agent_api::moves::{Manifest, MoveReply, MoveRequest};
use blixard_agent_api::protocol::{self, Numbered};
use blixard_agent_api::request::FindingState;
use blixard_agent_api::usage::Scope;
use blixard_agent_api::{
    Capture, CapturedDisk, Finding, Problem, ProblemKind, Reply, ReportVersion, Request, WantedDisk,
};
use blixard_ipc::{Connection, IpcError, MESSAGE_BYTES_MAX};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use super::{Moves, PATIENCE, Shared};
use crate::sim_guest;

pub(super) fn answer(shared: &Shared, connection: &Connection) -> Result<(), IpcError> {
    while let Some(message) = connection.receive(MESSAGE_BYTES_MAX, None)? {
        let is_other = shared.world().has_other_protocol;
        let Some(request) = protocol::open(&message)?.filter(|_| !is_other) else {
            let (reply, _) = match message.decode() {
                Ok(renewal @ Request::Renew { .. }) => reply(shared, renewal, Vec::new()),
                _ => refused(ProblemKind::Invalid, "an unknown request"),
            };
            connection.send(&reply, &[], Instant::now() + PATIENCE)?;
            continue;
        };
        let (reply, passed) = reply(shared, request, message.descriptors);
        if shared.ended.load(Ordering::SeqCst) {
            return Ok(());
        }
        let passed: Vec<_> = passed.iter().map(AsFd::as_fd).collect();
        connection.send(&Numbered::new(reply), &passed, Instant::now() + PATIENCE)?;
    }
    Ok(())
}

fn file_of(content: &[u8]) -> io::Result<File> {
    let mut file = tempfile::tempfile()?;
    file.write_all(content)?;
    Ok(file)
}

fn refused(kind: ProblemKind, message: &str) -> (Reply, Vec<OwnedFd>) {
    (Reply::Refused(Problem { kind, message: message.into() }), Vec::new())
}

fn as_changes(answer: (Reply, Vec<OwnedFd>)) -> (Reply, Vec<OwnedFd>) {
    match answer {
        (Reply::Report(report), passed) => (Reply::Changes(Box::new((*report).into())), passed),
        other => other,
    }
}

fn import(shared: &Shared, id: VmId, passed: Vec<OwnedFd>) -> (Reply, Vec<OwnedFd>) {
    let mut content = Vec::new();
    let read = passed.into_iter().next().map(|disk| File::from(disk).read_to_end(&mut content));
    if !matches!(read, Some(Ok(_))) {
        return refused(ProblemKind::Invalid, "the disk cannot be read");
    }
    shared.change(|world| world.volumes.insert(id, content));
    (Reply::Done, vec![])
}

fn reply(shared: &Shared, request: Request, passed: Vec<OwnedFd>) -> (Reply, Vec<OwnedFd>) {
    let plain = |reply| (reply, Vec::new());
    match request {
        Request::Apply(plan) => {
            if plan.generation < shared.world().plan.generation {
                return refused(ProblemKind::Stale, "an older plan than the stored one");
            }
            let stored = shared.world().plan.cluster;
            if ![0, stored].contains(&plan.cluster) && stored != 0 && !shared.world().vms.is_empty() {
                return refused(ProblemKind::Invalid, "a plan of another cluster");
            }
            shared.change(|world| {
                world.keep_disks(&plan);
                world.plan = plan;
                world.plans += 1;
            });
            plain(Reply::Report(Box::new(shared.world().report())))
        }
        Request::Observe { agent_instance, revision, wait_ms } => {
            let deadline = Instant::now() + Duration::from_millis(wait_ms);
            let mut world = shared.world();
            while world.instance == agent_instance && world.revision <= revision {
                let left = deadline.saturating_duration_since(Instant::now());
                if left.is_zero() || shared.ended.load(Ordering::SeqCst) {
                    break;
                }
                world = ignore_poison(shared.changed.wait_timeout(world, left)).0;
            }
            plain(Reply::Report(Box::new(world.report())))
        }
        Request::Renew { until_ms, generation } => {
            if shared.world().plan.generation < generation {
                return refused(ProblemKind::NotNow, "the plan here is older");
            }
            shared.change(|world| world.lease = until_ms);
            plain(Reply::Done)
        }
        Request::PutBlob(blob) => {
            let file = passed.into_iter().next().map(File::from);
            let whole = |file: &File| file.metadata().is_ok_and(|data| data.size() == blob.size_bytes);
            let Some(file) = file.filter(whole) else {
                return refused(ProblemKind::Invalid, "the content has another length");
            };
            shared.change(|world| {
                world.blobs.insert(blob);
                world.contents.insert(blob.digest, file);
            });
            plain(Reply::Done)
        }
        // Opened again, because copies of a descriptor share their position.
        Request::OpenBlob { digest } => match shared.world().contents.get(&digest) {
            None => refused(ProblemKind::NotFound, "there is no such content here"),
            Some(file) => match File::open(format!("/proc/self/fd/{}", file.as_raw_fd())) {
                Ok(file) => (Reply::Stream, vec![file.into()]),
                Err(error) => refused(ProblemKind::Host, &error.to_string()),
            },
        },
        Request::OpenExec { vm } | Request::OpenConsole { vm } => match shared.world().vms.get(&vm) {
            None => refused(ProblemKind::NotFound, "there is no such VM here"),
            Some(vm) if !vm.guest_ready => refused(ProblemKind::NotNow, "the guest is not ready"),
            Some(_) => sim_guest::stream(Arc::clone(&shared.received), vm).map_or_else(
                |error| refused(ProblemKind::Host, &error.to_string()),
                |stream| (Reply::Stream, vec![stream]),
            ),
        },
        Request::OpenLog { vm } => match shared.world().logs.get(&vm).map(File::try_clone) {
            None => refused(ProblemKind::NotFound, "there is no such VM here"),
            Some(Err(error)) => refused(ProblemKind::Host, &error.to_string()),
            Some(Ok(log)) => (Reply::Stream, vec![log.into()]),
        },
        Request::OpenOutput { vm } => match shared.world().outputs.get(&vm).map(File::try_clone) {
            None => refused(ProblemKind::NotNow, "its output is not recorded"),
            Some(Err(error)) => refused(ProblemKind::Host, &error.to_string()),
            Some(Ok(output)) => (Reply::Stream, vec![output.into()]),
        },
        Request::Metrics { vm } => {
            while shared.world().hanging.contains(&vm) && !shared.ended.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(20));
            }
            match shared.world().vms.contains_key(&vm) {
                false => refused(ProblemKind::NotFound, "there is no such VM here"),
                true => plain(Reply::Metrics(crate::sim_samples::of_small_vm())),
            }
        }
        Request::DropVolume { id } => {
            let was_here = shared.change(|world| {
                let before = world.kept.len();
                world.kept.retain(|kept| kept.id != id);
                world.kept.len() < before
            });
            if was_here {
                plain(Reply::Done)
            } else {
                refused(ProblemKind::NotFound, "there is no such volume here")
            }
        }
        Request::AttachVolume { id, vm } => {
            shared.change(|world| {
                world.kept.retain(|kept| kept.id != id);
                world.attached.push((id, vm));
            });
            plain(Reply::Done)
        }
        Request::AssignVolume { id, project } => {
            shared.change(|world| {
                if let Some(kept) = world.kept.iter_mut().find(|kept| kept.id == id) {
                    kept.project = project;
                }
            });
            plain(Reply::Done)
        }
        Request::ExportVolume { id } => match shared.world().content(id).map(file_of) {
            None => refused(ProblemKind::NotFound, "there is no such volume here"),
            Some(Err(error)) => refused(ProblemKind::Host, &error.to_string()),
            Some(Ok(file)) => (Reply::Stream, vec![file.into()]),
        },
        Request::ImportVolume { .. } if shared.world().missed_imports > 0 => {
            shared.change(|world| world.missed_imports -= 1);
            refused(ProblemKind::NotFound, "the plan has no such volume")
        }
        Request::ImportVolume { id } => import(shared, id.untyped(), passed),
        Request::ImportDisk { vm } => import(shared, vm, passed),
        Request::OpenImport => refused(ProblemKind::Invalid, "the volumes of this host are not files"),
        Request::RestoreVolume { id, vm } => {
            shared.change(|world| world.restored.push((id, vm)));
            plain(Reply::Done)
        }
        Request::Capture { disks } => {
            let whole = |wanted: &WantedDisk| {
                let file = file_of(shared.world().volumes.get(&wanted.id)?).ok()?;
                Some(CapturedDisk { file: file.into(), mark: None, changed: None, modified: None })
            };
            let Some(disks) = disks.iter().map(whole).collect() else {
                return refused(ProblemKind::NotFound, "there is no such volume here");
            };
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let at_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
            let (reply, files) = Capture { at_ms, disks }.into_reply();
            (Reply::Captured(reply), files)
        }
        Request::Usage | Request::CpuUsage => {
            let scope = if matches!(request, Request::Usage) { Scope::All } else { Scope::Cpu };
            let mut world = shared.world();
            if world.refuses_usage {
                return refused(ProblemKind::Host, "VMs run without cgroups");
            }
            world.usages += 1;
            plain(Reply::Usage(world.usage(scope)))
        }
        Request::Route(update) => plain(Reply::Routing(ignore_poison(shared.netd.lock()).route(update))),
        Request::Change { change, .. } => {
            let mut plan = shared.world().plan.clone();
            if plan.generation != change.base {
                return refused(ProblemKind::NotNow, "the agent needs the whole plan");
            }
            change.apply_to(&mut plan);
            // Tests find VMs by their places in a whole plan.
            plan.vms.sort_by_key(|vm| vm.vm);
            as_changes(reply(shared, Request::Apply(plan), passed))
        }
        Request::ObserveChanges { seen: ReportVersion { agent_instance, revision }, wait_ms } => {
            as_changes(reply(shared, Request::Observe { agent_instance, revision, wait_ms }, passed))
        }
        Request::StoredPlan => plain(Reply::Plan(Box::new(shared.world().plan.clone()))),
        Request::Move { request, .. } => match (shared.world().moves, request) {
            (Some(Moves::Stuck), _) => refused(ProblemKind::NotNow, "this agent is never ready"),
            (_, MoveRequest::Describe) => plain(Reply::Move(MoveReply::Manifest(Manifest::default()))),
            (_, MoveRequest::Prepare(_) | MoveRequest::Complete) => plain(Reply::Move(MoveReply::Done)),
            _ => refused(ProblemKind::Invalid, "this agent has no VMM"),
        },
        Request::Standby(request) => {
            let world = &mut *shared.world();
            match world.standbys.answer(&world.plan, request) {
                Ok((reply, files)) => (Reply::Standby(reply), files),
                Err(error) => refused(ProblemKind::NotNow, &error.to_string()),
            }
        }
        Request::StopAll { .. } | Request::Admit(_) | Request::PutKey { .. } => {
            refused(ProblemKind::Invalid, "this agent has no host")
        }
        Request::Doctor => plain(Reply::Findings(vec![Finding {
            code: None,
            check: "simulation".into(),
            state: FindingState::Ok,
            found: "this agent has no host".into(),
            fix: None,
        }])),
    }
}

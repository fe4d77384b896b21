//! Name servers for guests. VMs that start get them with the plan; running ones are told when they change,
//! over exec streams, so that neither agent nor VMM has to know about it. So are guests that continue after a
//! move, a pause or a suspension: they have the names of another host or of an earlier time.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_agent_api::{HostPlan, HostReport, Phase, PlanChange, Start, VmReport};
use blixard_api::VmId;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::names::NameOptions;
use futures::StreamExt;
use tokio::task::JoinSet;

use super::Agent;
use super::local::Local;
use crate::errors::chain;
use crate::watch;

/// How many guests are told at once. Each takes a thread until it answers.
const AT_ONCE: usize = 4;
/// How long a guest may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// First and longest pause before guests that could not be told are tried again.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// How often the node tries to tell a guest that does not answer.
const ATTEMPTS: u32 = 5;

/// How guests of this host resolve names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names {
    /// Name servers, at most 3.
    pub servers: Vec<IpAddr>,
    /// Search domains and options.
    pub options: NameOptions,
}

impl Names {
    /// Adds them to a plan.
    pub fn add_to(&self, plan: &mut HostPlan) {
        for vm in plan.vms.iter_mut().filter(|vm| vm.nic.is_some() && vm.resolvers.is_empty()) {
            vm.resolvers.clone_from(&self.servers);
        }
        plan.name_options.clone_from(&self.options);
    }
}

/// Decides which guests get a new `resolv.conf`, and its text. Pure.
#[derive(Debug, Clone, Default)]
pub(super) struct Readers {
    /// The VMs whose users have chosen search domains or options, or with `None` servers.
    own: BTreeMap<VmId, Option<NameOptions>>,
    /// The guests that cannot be told under this plan: they are incoming, paused or suspended.
    held: BTreeMap<VmId, Start>,
    /// The guests that the agent may have held before this plan. A restarted node knows no earlier plan.
    were_held: BTreeMap<VmId, Start>,
}

impl Readers {
    /// `plan` has no names of this host yet, and the agent has made the report `before` without it.
    pub(super) fn of(plan: &HostPlan, before: Option<&HostReport>) -> Self {
        let mut readers = Self::default();
        for vm in &plan.vms {
            let options = vm.domains.as_ref().map(|own| &own.name_options).filter(|own| !own.is_empty());
            if !vm.resolvers.is_empty() {
                readers.own.insert(vm.vm, None);
            } else if let Some(options) = options {
                readers.own.insert(vm.vm, Some(options.clone()));
            }
            if vm.inactive.is_some() || plan.moves.incoming.iter().any(|moved| moved.live == Some(vm.vm)) {
                readers.held.insert(vm.vm, vm.start);
            }
        }
        if let Some(report) = before {
            let is_held = |vm: &&VmReport| match vm.phase {
                Phase::Paused | Phase::Suspended => true,
                Phase::Preparing => !report.arriving.is_empty(),
                _ => false,
            };
            readers.were_held = report.vms.iter().filter(is_held).map(|vm| (vm.vm, vm.start)).collect();
        }
        readers
    }

    /// Adds what `older` knows about the VMs that a change leaves as they are.
    pub(super) fn and_unchanged(mut self, mut older: Self, change: &PlanChange) -> Self {
        for vm in change.plan.vms.iter().map(|vm| &vm.vm).chain(&change.dropped) {
            older.own.remove(vm);
            older.held.remove(vm);
        }
        self.own.append(&mut older.own);
        self.held.append(&mut older.held);
        self
    }

    fn may_be_told(&self, vm: VmId) -> bool {
        !self.held.contains_key(&vm) && self.own.get(&vm).is_none_or(Option::is_some)
    }

    /// The `resolv.conf` of a guest.
    fn text(&self, vm: VmId, names: &Names) -> String {
        match self.own.get(&vm) {
            Some(Some(own)) => names.options.clone().replaced_by(own).resolv_conf(&names.servers),
            _ => names.options.resolv_conf(&names.servers),
        }
    }
}

/// The newest name servers, and what running guests were told.
#[derive(Debug, Clone)]
pub struct NameService {
    /// How guests resolve names from now on.
    pub names: watch::Sender<Names>,
    /// File with the text that all running guests have. With it, a restarted node does not tell them again.
    pub file: Option<PathBuf>,
}

impl NameService {
    /// Tells the guests in `left`, which run since before the agent got a plan with these names.
    async fn tell(
        self,
        agent: Arc<dyn Agent>,
        local: Arc<Local>,
        left: Arc<Mutex<Untold>>,
        readers: Readers,
        names: Names,
    ) {
        let mut pause = PAUSE.0;
        loop {
            if let Some(seen) = local.host().seen {
                let ready = {
                    let mut left = ignore_poison(left.lock());
                    left.keep_running(&seen.report);
                    left.ready(&seen.report)
                };
                let asked = futures::stream::iter(ready).map(|vm| {
                    let (agent, text) = (Arc::clone(&agent), readers.text(vm, &names));
                    let asking = tokio::task::spawn_blocking(move || tell_one(agent.as_ref(), vm, text));
                    async move { (vm, asking.await.unwrap_or_else(|error| Err(error.to_string()))) }
                });
                let mut asked = asked.buffer_unordered(AT_ONCE);
                while let Some((vm, answer)) = asked.next().await {
                    if let Err(reason) = &answer {
                        tracing::debug!(%vm, "cannot tell the guest its name servers: {reason}");
                    }
                    ignore_poison(left.lock()).tried(vm, answer.is_ok());
                }
            }
            if ignore_poison(left.lock()).0.is_empty() {
                break;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
        if let Some(file) = &self.file
            && let Err(error) = std::fs::write(file, names.options.resolv_conf(&names.servers))
        {
            // The guests are told again after the next restart.
            tracing::debug!("cannot store what guests know: {error}");
        }
    }
}

/// Keeps the name servers of running guests up to date.
#[derive(Debug)]
pub(super) struct RunningGuests {
    service: NameService,
    /// The `resolv.conf` that the guests have, if it is known.
    text: Option<String>,
    /// See [`Readers::held`], for the newest plan.
    held: BTreeMap<VmId, Start>,
    /// The guests that the newest round has yet to tell.
    left: Arc<Mutex<Untold>>,
    /// The tasks that send it to the guests.
    round: JoinSet<()>,
}

impl RunningGuests {
    /// The guests may have been running since before this node started.
    pub(super) fn new(service: NameService) -> Self {
        let text = service.file.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
        Self { service, text, held: BTreeMap::new(), left: Arc::default(), round: JoinSet::new() }
    }

    /// Tells the guests that may have other names than these. `local` has a report that came after the agent
    /// had got the plan of `readers` with these names.
    pub(super) fn update(
        &mut self,
        names: &Names,
        mut readers: Readers,
        agent: &Arc<dyn Agent>,
        local: &Arc<Local>,
    ) {
        let Some(seen) = local.host().seen else { return };
        // A host that has just booted has no network yet. VMs that start then get no servers, so they must be
        // told the next ones, even if these are the same as before the boot.
        let text = (!names.servers.is_empty()).then(|| names.options.resolv_conf(&names.servers));
        let mut stale = std::mem::replace(&mut self.held, readers.held.clone());
        stale.append(&mut readers.were_held);
        let mut left = {
            let mut left = ignore_poison(self.left.lock());
            left.0.retain(|vm, _| readers.may_be_told(*vm));
            left.clone()
        };
        let outdated: Vec<&VmReport> = if self.text == text {
            stale.iter().filter_map(|(vm, start)| seen.vm(*vm).filter(|it| it.start == *start)).collect()
        } else {
            seen.report.vms.iter().collect()
        };
        let live = outdated.into_iter().filter(|vm| is_live(vm) && readers.may_be_told(vm.vm));
        let more: Vec<_> = live.map(|vm| (vm.vm, (vm.start, 0))).collect();
        if self.text == text && more.is_empty() {
            return;
        }
        left.0.extend(more);
        // The earlier round may have older names. It keeps its own list, because it does not end at once.
        self.round = JoinSet::new();
        self.left = Arc::new(Mutex::new(left));
        // If the node restarts before all guests have these names, it must tell them again.
        if let Some(file) = &self.service.file {
            std::fs::remove_file(file).ok();
        }
        if text.is_some() {
            let (agent, local, left) = (Arc::clone(agent), Arc::clone(local), Arc::clone(&self.left));
            self.round.spawn(self.service.clone().tell(agent, local, left, readers, names.clone()));
        }
        self.text = text;
    }
}

/// Guests that may have other name servers, with their starts and the number of failed attempts. Pure.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Untold(BTreeMap<VmId, (Start, u32)>);

impl Untold {
    /// Forgets guests that have ended or started again. A newer start has got the names with its plan.
    fn keep_running(&mut self, report: &HostReport) {
        let live: BTreeMap<VmId, Start> =
            report.vms.iter().filter(|vm| is_live(vm)).map(|vm| (vm.vm, vm.start)).collect();
        self.0.retain(|vm, (start, _)| live.get(vm) == Some(start));
    }

    fn ready(&self, report: &HostReport) -> Vec<VmId> {
        let ready = report.vms.iter().filter(|vm| vm.guest_ready && vm.phase == Phase::Running);
        ready.map(|vm| vm.vm).filter(|vm| self.0.contains_key(vm)).collect()
    }

    fn tried(&mut self, vm: VmId, done: bool) {
        if let Some((_, failed)) = self.0.get_mut(&vm) {
            *failed += 1;
            if done || *failed == ATTEMPTS {
                self.0.remove(&vm);
            }
        }
    }
}

/// Whether a VM may already have been started with older names.
fn is_live(vm: &VmReport) -> bool {
    match vm.phase {
        Phase::Preparing | Phase::Starting | Phase::Running | Phase::Paused => true,
        // A fork that has not run yet gets the names with its first start.
        Phase::Suspended => vm.start > Start(0),
        _ => false,
    }
}

/// Tells one guest. A guest that refuses is not asked again: its init is older, or its file cannot be
/// written.
fn tell_one(agent: &dyn Agent, vm: VmId, text: String) -> Result<(), String> {
    let stream = UnixStream::from(agent.open_exec(vm).map_err(|error| chain(&error))?);
    let request = Frame::ResolvConf(text).encode(|_| None).ok_or("the text is too long")?;
    ask(stream, &request).map_err(|error| error.to_string())
}

/// Sends a request and waits until the guest begins to answer. What it says makes no difference, and each
/// further read could take [`ANSWER_MAX`] again.
fn ask(mut stream: UnixStream, request: &[u8]) -> io::Result<()> {
    stream.set_read_timeout(Some(ANSWER_MAX))?;
    stream.set_write_timeout(Some(ANSWER_MAX))?;
    stream.write_all(request)?;
    stream.read_exact(&mut [0])
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::plan::DomainsPlan;
    use blixard_agent_api::{AgentClient, Epoch, Generation, Inactive, MovePlan};
    use blixard_api::MoveId;
    use blixard_tests::sim_agent::{Manner, Moves, SimAgent};

    use super::*;
    use crate::host::plan::plan_for;
    use crate::state::NodeId;
    use crate::state::testing::{Cluster, create};

    #[tokio::test(flavor = "multi_thread")]
    async fn guests_that_start_before_the_host_has_a_network_get_its_previous_name_servers() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("agent.sock");
        let host = SimAgent::start(&socket, Manner::Prompt).unwrap();
        let agent: Arc<dyn Agent> = Arc::new(AgentClient::new(&socket));
        let mut cluster = Cluster::new(16);
        let vm = cluster.vm(create(1, "a")).id;
        let report = agent.apply(plan_for(&cluster.state, NodeId(1)).unwrap()).await.unwrap();
        let local = Arc::new(Local::default());
        local.see(report);

        let usual = Names { servers: vec!["192.0.2.1".parse().unwrap()], ..Names::default() };
        let text = usual.options.resolv_conf(&usual.servers);
        let file = folder.path().join("resolv.conf");
        std::fs::write(&file, &text).unwrap();
        let names = watch::Sender::new(Names::default());
        let mut guests = RunningGuests::new(NameService { names, file: Some(file.clone()) });
        guests.update(&usual, Readers::default(), &agent, &local);
        assert!(guests.round.is_empty(), "they have these servers");

        guests.update(&Names::default(), Readers::default(), &agent, &local);
        assert!(!file.exists(), "a restarted node tells them too");
        guests.update(&usual, Readers::default(), &agent, &local);
        guests.round.join_next().await.unwrap().unwrap();
        assert!(String::from_utf8_lossy(&host.received(vm)).contains(&text));
        assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn guests_that_continue_after_a_move_or_a_suspension_get_the_names_of_this_host() {
        for (is_incoming, node_restarts) in [(true, false), (false, false), (false, true)] {
            let folder = tempfile::tempdir().unwrap();
            let socket = folder.path().join("agent.sock");
            let host = SimAgent::start(&socket, Manner::Prompt).unwrap();
            host.offer_moves(Moves::Empty);
            let agent: Arc<dyn Agent> = Arc::new(AgentClient::new(&socket));
            let mut cluster = Cluster::new(16);
            let [vm, chosen, other] =
                [(1, "a"), (2, "b"), (3, "c")].map(|(id, name)| cluster.vm(create(id, name)).id);
            let mut free = plan_for(&cluster.state, NodeId(1)).unwrap();
            let name_options = NameOptions { search: vec!["own.example".into()], options: vec![] };
            free.vms[0].domains = Some(Box::new(DomainsPlan { name_options, ..DomainsPlan::default() }));
            free.vms[1].resolvers = vec!["192.0.2.9".parse().unwrap()];
            let mut held = free.clone();
            free.generation = Generation(held.generation.0 + 1);
            for vm in &mut held.vms[..2] {
                if is_incoming {
                    let (id, project) = (VmId::from_u128(vm.vm.to_u128() + 10), vm.project.clone());
                    let (vms, live) = (vec![vm.vm], Some(vm.vm));
                    let moved = MovePlan {
                        id: MoveId::from_untyped(id),
                        project,
                        vms,
                        volumes: vec![],
                        stored: vec![],
                        live,
                    };
                    held.moves.incoming.push(moved);
                } else {
                    vm.inactive = Some(Inactive::Suspended);
                }
            }

            let names = Names { servers: vec!["192.0.2.1".parse().unwrap()], ..Names::default() };
            let file = folder.path().join("resolv.conf");
            std::fs::write(&file, names.options.resolv_conf(&names.servers)).unwrap();
            let service = NameService { names: watch::Sender::new(names.clone()), file: Some(file) };
            let (mut guests, local) = (RunningGuests::new(service.clone()), Arc::new(Local::default()));
            for (plan, rounds) in [(held, 0), (free, 1)] {
                if node_restarts {
                    guests = RunningGuests::new(service.clone());
                }
                let readers = Readers::of(&plan, local.host().seen.as_ref().map(|seen| seen.report.as_ref()));
                local.see(agent.apply(plan).await.unwrap());
                guests.update(&names, readers, &agent, &local);
                assert_eq!(guests.round.len(), rounds);
            }
            guests.round.join_next().await.unwrap().unwrap();
            let told = String::from_utf8_lossy(&host.received(vm)).into_owned();
            assert!(told.contains("nameserver 192.0.2.1\nsearch own.example\n"), "{told:?}");
            assert!(host.received(chosen).is_empty() && host.received(other).is_empty());
        }
    }

    #[test]
    fn an_endless_response_of_a_guest_does_not_delay_others() {
        let (ours, mut guest) = UnixStream::pair().unwrap();
        // The header of a frame with 256 KiB, which do not follow.
        guest.write_all(&[16, 0, 0, 0, 0, 0, 4, 0]).unwrap();
        let begun = std::time::Instant::now();
        ask(ours, b"request").unwrap();
        assert!(begun.elapsed() < ANSWER_MAX / 2);
    }

    #[test]
    fn guests_get_name_servers_when_ready_and_are_given_up_if_they_end_or_do_not_respond() {
        let vm = |id: u128, phase, start| VmReport {
            phase,
            start: Start(start),
            guest_ready: phase == Phase::Running,
            ..VmReport::pending(VmId::from_u128(id), Epoch(1))
        };
        let report = |vms: Vec<VmReport>| HostReport { vms, ..HostReport::default() };
        let before = report(vec![
            vm(1, Phase::Running, 1),
            vm(2, Phase::Starting, 1),
            vm(3, Phase::Stopped, 1),
            vm(4, Phase::Running, 1),
        ]);
        let mut left = Untold((1..=4).map(|id| (VmId::from_u128(id), (Start(1), 0))).collect());
        assert_eq!(left.ready(&before), [VmId::from_u128(1), VmId::from_u128(4)]);
        left.tried(VmId::from_u128(1), true);
        let after = report(vec![
            vm(1, Phase::Running, 1),
            vm(2, Phase::Running, 1),
            vm(3, Phase::Running, 2),
            vm(4, Phase::Running, 2),
        ]);
        left.keep_running(&after);
        assert_eq!(left.ready(&after), [VmId::from_u128(2)]);
        for _ in 0..ATTEMPTS {
            assert!(!left.0.is_empty());
            left.tried(VmId::from_u128(2), false);
        }
        assert!(left.0.is_empty());
    }
}

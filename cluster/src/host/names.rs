//! Name servers for guests. VMs that start get them with the plan; running ones are told when they change,
//! over exec streams, so that neither agent nor VMM has to know about it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{HostPlan, HostReport, Phase, Start};
use blixard_api::VmId;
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
    /// Adds them to a plan. Returns the VMs whose users have chosen other servers.
    pub fn add_to(&self, plan: &mut HostPlan) -> BTreeSet<VmId> {
        let mut others = BTreeSet::new();
        for vm in plan.vms.iter_mut().filter(|vm| vm.nic.is_some()) {
            if vm.resolvers.is_empty() {
                vm.resolvers.clone_from(&self.servers);
            } else {
                others.insert(vm.vm);
            }
            // The text for running guests has the host's search domains and options.
            if vm.domains.as_ref().is_some_and(|own| !own.name_options.is_empty()) {
                others.insert(vm.vm);
            }
        }
        plan.name_options.clone_from(&self.options);
        others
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
    async fn tell(self, agent: Arc<dyn Agent>, local: Arc<Local>, mut left: Untold, text: String) {
        let mut pause = PAUSE.0;
        loop {
            if let Some(seen) = local.host().seen {
                left.keep_running(&seen.report);
                let asked = futures::stream::iter(left.ready(&seen.report)).map(|vm| {
                    let (agent, text) = (Arc::clone(&agent), text.clone());
                    let asking = tokio::task::spawn_blocking(move || tell_one(agent.as_ref(), vm, text));
                    async move { (vm, asking.await.unwrap_or_else(|error| Err(error.to_string()))) }
                });
                let mut asked = asked.buffer_unordered(AT_ONCE);
                while let Some((vm, answer)) = asked.next().await {
                    if let Err(reason) = &answer {
                        tracing::debug!(%vm, "cannot tell the guest its name servers: {reason}");
                    }
                    left.tried(vm, answer.is_ok());
                }
            }
            if left.0.is_empty() {
                break;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
        if let Some(file) = &self.file
            && let Err(error) = std::fs::write(file, text)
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
    /// The tasks that send it to the guests.
    round: JoinSet<()>,
}

impl RunningGuests {
    /// The guests may have been running since before this node started.
    pub(super) fn new(service: NameService) -> Self {
        let text = service.file.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
        Self { service, text, round: JoinSet::new() }
    }

    /// Tells them these names, if they may have others, but not the guests in `except`. `report` came after
    /// the agent had got a plan with these names.
    pub(super) fn update(
        &mut self,
        names: &Names,
        except: &BTreeSet<VmId>,
        agent: &Arc<dyn Agent>,
        local: &Arc<Local>,
        report: &HostReport,
    ) {
        // A host that has just booted has no network yet. VMs that start then get no servers, so they must be
        // told the next ones, even if these are the same as before the boot.
        let text = (!names.servers.is_empty()).then(|| names.options.resolv_conf(&names.servers));
        if self.text == text {
            return;
        }
        // This ends an earlier round with older names.
        self.round.abort_all();
        // If the node restarts before all guests have the new names, it must tell them again.
        if let Some(file) = &self.service.file {
            std::fs::remove_file(file).ok();
        }
        if let Some(text) = &text {
            let (agent, local) = (Arc::clone(agent), Arc::clone(local));
            let left = Untold::of(report, except);
            self.round.spawn(self.service.clone().tell(agent, local, left, text.clone()));
        }
        self.text = text;
    }
}

/// Guests that may have other name servers, with their starts and the number of failed attempts. Pure.
#[derive(Debug, PartialEq, Eq)]
struct Untold(BTreeMap<VmId, (Start, u32)>);

impl Untold {
    fn of(report: &HostReport, except: &BTreeSet<VmId>) -> Self {
        let live = report.vms.iter().filter(|vm| is_live(vm.phase) && !except.contains(&vm.vm));
        Self(live.map(|vm| (vm.vm, (vm.start, 0))).collect())
    }

    /// Forgets guests that have ended or started again. A newer start has got the names with its plan.
    fn keep_running(&mut self, report: &HostReport) {
        let live: BTreeMap<VmId, Start> =
            report.vms.iter().filter(|vm| is_live(vm.phase)).map(|vm| (vm.vm, vm.start)).collect();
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

/// Whether a VM in this phase may already have been started with older names.
fn is_live(phase: Phase) -> bool {
    matches!(phase, Phase::Preparing | Phase::Starting | Phase::Running | Phase::Paused)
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
    use blixard_agent_api::{AgentClient, Epoch, VmReport};
    use blixard_tests::sim_agent::{Manner, SimAgent};

    use super::*;
    use crate::host::plan::plan_for;
    use crate::state::testing::{Cluster, create};

    #[tokio::test(flavor = "multi_thread")]
    async fn guests_that_start_before_the_host_has_a_network_get_its_previous_name_servers() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("agent.sock");
        let host = SimAgent::start(&socket, Manner::Prompt).unwrap();
        let agent: Arc<dyn Agent> = Arc::new(AgentClient::new(&socket));
        let mut cluster = Cluster::new(16);
        let vm = cluster.vm(create(1, "a")).id;
        let report = agent.apply(plan_for(&cluster.state, 1).unwrap()).await.unwrap();
        let local = Arc::new(Local::default());
        local.see(report.clone());

        let usual = Names { servers: vec!["192.0.2.1".parse().unwrap()], ..Names::default() };
        let text = usual.options.resolv_conf(&usual.servers);
        let file = folder.path().join("resolv.conf");
        std::fs::write(&file, &text).unwrap();
        let names = watch::Sender::new(Names::default());
        let mut guests = RunningGuests::new(NameService { names, file: Some(file.clone()) });
        guests.update(&usual, &BTreeSet::new(), &agent, &local, &report);
        assert!(guests.round.is_empty(), "they have these servers");

        guests.update(&Names::default(), &BTreeSet::new(), &agent, &local, &report);
        assert!(!file.exists(), "a restarted node tells them too");
        guests.update(&usual, &BTreeSet::new(), &agent, &local, &report);
        guests.round.join_next().await.unwrap().unwrap();
        assert!(String::from_utf8_lossy(&host.received(vm)).contains(&text));
        assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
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
            vm(5, Phase::Running, 1),
        ]);
        // The user of VM 5 has chosen its servers.
        let mut left = Untold::of(&before, &BTreeSet::from([VmId::from_u128(5)]));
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

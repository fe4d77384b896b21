//! Reports to the cluster when the agent of this host does not work. The report goes into the log, where
//! every node sees it. The node then gets no new VMs. If the trouble lasts, its VMs that may be started
//! elsewhere are.
//!
//! The node only reports; the leader decides what follows
//! ([`State::given_up`](crate::state::State::given_up)). The leader suspects the node. From then on no voter
//! renews its lease, neither for the agent nor for the file that the guard reads
//! ([`lease_file`](crate::background::lease_file)). When the lease ends, the VMs are frozen before they run
//! elsewhere, as on a host that is cut off.

use std::time::Duration;

use super::Agent;
use super::local::{Host, Link, Local};
use crate::liveness::Settings;
use crate::raft::Consensus;
use crate::state::{AgentTrouble, Command, NodeChange, Proposal};

/// Time between two checks while something is wrong.
const LOOK: Duration = Duration::from_secs(1);
/// An agent that has not worked for this many lease durations gets no new VMs: 10 s by default. A restart or
/// an upgrade takes less. Where hosts are slow, leases are longer, and so are restarts.
const NO_VMS_LEASES: u64 = 2;
/// An agent that has not answered, or could not store anything, for this many lease durations loses its VMs:
/// 60 s by default.
const LOST_LEASES: u64 = 12;
/// An agent that crashes again and again answers in between. It counts as working only after this long.
const STEADY_MS: u64 = 3_000;
/// Longest reason that is reported, in characters.
const REASON_MAX: usize = 300;

/// What is wrong now, and whether the agent can do nothing at all.
fn trouble(host: &Host) -> Option<(String, bool)> {
    if let Link::Down { reason } = &host.link {
        return Some((format!("the agent does not answer: {reason}"), !host.has_other_protocol));
    }
    let plan = host.trouble.as_ref().map(|trouble| (trouble.reason.clone(), trouble.is_stuck));
    let lease = host.no_lease.clone().map(|reason| (reason, true));
    // The worst one first.
    plan.clone().filter(|(_, is_stuck)| *is_stuck).or(lease).or(plan)
}

/// Since when a condition holds, and since when it no longer does.
#[derive(Debug, Default, Clone, Copy)]
struct Since {
    begin_ms: Option<u64>,
    over_ms: Option<u64>,
}

impl Since {
    /// Notes whether the condition holds now. Returns for how long it has held, including interruptions
    /// shorter than [`STEADY_MS`], or `None` when it does not hold.
    fn look(&mut self, now_ms: u64, is_so: bool) -> Option<u64> {
        if is_so {
            self.over_ms = None;
            self.begin_ms.get_or_insert(now_ms);
        } else if now_ms.saturating_sub(*self.over_ms.get_or_insert(now_ms)) >= STEADY_MS {
            self.begin_ms = None;
        }
        self.begin_ms.map(|begin_ms| now_ms.saturating_sub(begin_ms))
    }
}

/// What is remembered between two checks. It is lost when the process restarts.
#[derive(Debug, Default)]
struct Memory {
    ailing: Since,
    stuck: Since,
    /// The latest reason.
    reason: String,
    /// Whether that is a missing answer.
    silent: bool,
    /// When this process checked first.
    begun_ms: Option<u64>,
    /// A lease has ended since the agent last worked. The guard has frozen VMs, which only the agent thaws.
    frozen: bool,
}

impl Memory {
    /// Notes whether the lease of this host has ended; called while the agent does not work. Without
    /// `until_ms` the lease counts as ended one lease duration after the first check: a process that has just
    /// started may not have learned of its lease yet.
    fn note_lease(&mut self, now_ms: u64, lease_ms: u64, until_ms: Option<u64>) {
        let begun_ms = *self.begun_ms.get_or_insert(now_ms);
        self.frozen |= now_ms >= until_ms.unwrap_or(begun_ms.saturating_add(lease_ms));
    }

    /// Returns what must be reported now, if anything: new trouble, or `None` when the agent works again.
    /// `recorded` is the trouble that the cluster knows of. Pure except for this memory.
    fn due(
        &mut self,
        now_ms: u64,
        lease_ms: u64,
        host: &Host,
        recorded: Option<&AgentTrouble>,
        has_run: bool,
    ) -> Option<Option<AgentTrouble>> {
        if host.link == Link::Unknown {
            return None;
        }
        let trouble = trouble(host);
        let is_ailing = trouble.is_some();
        let is_stuck = trouble.as_ref().is_some_and(|(_, is_stuck)| *is_stuck);
        self.frozen &= is_ailing;
        let (ailing, stuck) = (self.ailing.look(now_ms, is_ailing), self.stuck.look(now_ms, is_stuck));
        if let Some((reason, _)) = trouble {
            self.reason = reason.chars().take(REASON_MAX).collect();
            self.silent = matches!(host.link, Link::Down { .. });
        }
        let Some(ailing) = ailing else { return recorded.map(|_| None) };
        // During a short recovery nothing becomes worse or better. A node that has just started does not
        // withdraw what it reported before.
        let was_lost = recorded.is_some_and(|recorded| recorded.lost);
        let lost =
            stuck.is_some_and(|ms| was_lost || (is_stuck && ms >= lease_ms.saturating_mul(LOST_LEASES)));
        let stands_still = lost && (self.frozen || !has_run);
        let news = match recorded {
            None => is_ailing && ailing >= lease_ms.saturating_mul(NO_VMS_LEASES),
            Some(recorded) => (recorded.lost, recorded.stands_still) != (lost, stands_still),
        };
        news.then(|| {
            Some(AgentTrouble { lost, stands_still, silent: self.silent, reason: self.reason.clone() })
        })
    }
}

/// Reports to the cluster when the agent stops working and when it works again, until this future is dropped.
pub(super) async fn report(consensus: &Consensus, local: &Local, agent: &dyn Agent) {
    let mut hosts = local.changes();
    let mut memory = Memory::default();
    let clock = consensus.clock();
    loop {
        hosts.mark_unchanged();
        let due = {
            let state = consensus.replica().state();
            let known = state.node(consensus.node());
            let (lease_ms, now_ms, host) = (Settings::of(&state).lease_ms, clock.boottime_ms(), local.host());
            if state.has_leases() && trouble(&host).is_some() {
                let lease = consensus.pulse().holder().lease(state.revision());
                memory.note_lease(now_ms, lease_ms, lease.map(|lease| lease.until_ms));
            }
            known.and_then(|node| {
                memory.due(now_ms, lease_ms, &host, node.offer.agent.as_ref(), agent.has_run())
            })
        };
        // Check again soon: time alone may change the report, and a failed proposal must be repeated.
        let again = due.is_some() || memory.ailing.begin_ms.is_some() || trouble(&local.host()).is_some();
        if let Some(trouble) = due {
            propose(consensus, trouble).await;
        }
        tokio::select! {
            biased;
            changed = hosts.changed(), if !again => if changed.is_err() { return },
            () = clock.beat(LOOK), if again => {}
        }
    }
}

async fn propose(consensus: &Consensus, trouble: Option<AgentTrouble>) {
    let trouble = trouble.map(|trouble| trouble.for_members(&consensus.replica().state()));
    let command = Command::Node { node: consensus.node(), change: NodeChange::Agent(trouble.clone()) };
    let proposal = Proposal { now_ms: consensus.clock().now_ms(), key: None, by: None, command };
    match (consensus.propose(proposal).await, trouble) {
        (Ok((_, Ok(_))), Some(trouble)) => {
            tracing::error!(lost = trouble.lost, "reported to the cluster: {}", trouble.reason);
        }
        (Ok((_, Ok(_))), None) => tracing::info!("reported to the cluster that the agent works again"),
        (Ok((_, Err(refusal))), _) => tracing::debug!("cannot report the condition of the agent: {refusal}"),
        (Err(error), _) => tracing::debug!("cannot report the condition of the agent: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::local::Trouble;

    fn host(link: Link, trouble: Option<(&str, bool)>) -> Host {
        let trouble = trouble.map(|(reason, is_stuck)| Trouble { reason: reason.into(), is_stuck });
        Host {
            link,
            has_other_protocol: false,
            seen: None,
            trouble,
            no_lease: None,
            sending: Default::default(),
        }
    }

    fn down() -> Host {
        host(Link::Down { reason: "refused".into() }, None)
    }

    /// What is reported to the cluster, with the second, when the host is in each state for so many seconds
    /// and leases last 5 s.
    fn reported(phases: &[(u64, Host)]) -> Vec<(u64, Option<bool>)> {
        let (mut memory, mut known, mut all, mut now) = (Memory::default(), None, Vec::new(), 0);
        for (seconds, host) in phases {
            for _ in 0..*seconds {
                if let Some(news) = memory.due(now * 1000, 5_000, host, known.as_ref(), true) {
                    all.push((now, news.as_ref().map(|trouble: &AgentTrouble| trouble.lost)));
                    known = news;
                }
                now += 1;
            }
        }
        all
    }

    #[test]
    fn an_agent_outage_is_reported_after_ten_seconds_and_final_after_a_minute() {
        let up = || host(Link::Up, None);
        assert_eq!(reported(&[(5, up()), (9, down()), (60, up())]), []);
        let long = [(5, up()), (70, down()), (60, up())];
        assert_eq!(reported(&long), [(15, Some(false)), (65, Some(true)), (78, None)]);
    }

    #[test]
    fn longer_leases_give_the_agent_more_time() {
        let mut memory = Memory::default();
        let mut lost = |now_s: u64| {
            let reported = memory.due(now_s * 1000, 20_000, &down(), None, true);
            reported.map(|trouble| trouble.is_some_and(|trouble| trouble.lost))
        };
        assert_eq!([0, 39, 40, 239, 240].map(&mut lost), [None, None, Some(false), Some(false), Some(true)]);
    }

    #[test]
    fn vms_are_reported_as_frozen_if_a_lease_ended_without_an_agent_or_none_has_run_since_boot() {
        let reported = |until_ms: Option<u64>, has_run| {
            let mut memory = Memory::default();
            for now_s in 0..59 {
                memory.note_lease(now_s * 1000, 5_000, until_ms.or((now_s < 5).then_some(60_000)));
                memory.due(now_s * 1000, 5_000, &down(), None, has_run);
            }
            let trouble = memory.due(60_000, 5_000, &down(), None, has_run).flatten();
            trouble.map(|trouble| (trouble.lost, trouble.stands_still))
        };
        assert_eq!(reported(Some(100_000), true), Some((true, false)));
        assert_eq!(reported(Some(100_000), false), Some((true, true)));
        assert_eq!(reported(Some(30_000), true), Some((true, true)));
    }

    #[test]
    fn an_agent_that_keeps_crashing_counts_as_unavailable() {
        let crashes: Vec<_> = (0..30).flat_map(|_| [(2, down()), (1, host(Link::Up, None))]).collect();
        assert_eq!(reported(&crashes), [(10, Some(false)), (60, Some(true))]);
    }

    #[test]
    fn an_agent_that_refuses_a_plan_keeps_its_vms_but_one_that_cannot_store_it_does_not() {
        let refuses = |is_stuck| host(Link::Up, Some(("no", is_stuck)));
        assert_eq!(reported(&[(200, refuses(false))]), [(10, Some(false))]);
        assert_eq!(reported(&[(200, refuses(true))]), [(10, Some(false)), (60, Some(true))]);
    }

    #[test]
    fn an_agent_with_another_protocol_keeps_its_vms() {
        assert_eq!(reported(&[(200, Host { has_other_protocol: true, ..down() })]), [(10, Some(false))]);
    }

    #[test]
    fn a_restarted_node_withdraws_no_report_before_its_agent_responds() {
        let lost = AgentTrouble { lost: true, stands_still: false, silent: false, reason: "gone".into() };
        let mut memory = Memory::default();
        for (now_ms, host) in [(0, host(Link::Unknown, None)), (1000, down()), (2000, down())] {
            assert_eq!(memory.due(now_ms, 5_000, &host, Some(&lost), true), None);
        }
        let up = host(Link::Up, None);
        assert_eq!(memory.due(3000, 5_000, &up, Some(&lost), true), None);
        assert_eq!(memory.due(6000, 5_000, &up, Some(&lost), true), Some(None));
    }
}

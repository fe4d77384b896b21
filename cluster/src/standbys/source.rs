//! The task of a group on its source. It starts cuts, and carries out what [`Watch`] decides.
//!
//! Cuts and proposals run beside each other, so neither a dead standby nor an election delays the other.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::report::Phase;
use blixard_standby::{Cut, Facts, Likeness, Step, Watch};
use blixard_vmm_api::standby::{Armed, Request};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, sleep_until};

use super::cutting::{Done, Job, Session, Writer};
use super::link::IDLE_MAX;
use super::loan::{Loan, Wish};
use super::vmm::{Channel, Known};
use super::{Context, RETRY, blocking};
use crate::state::standby::{StandbyChange, StandbyRecord, StandbyState};
use crate::telemetry::meters::{self, CUTS};
use crate::watch::Receiver;

/// A cut begins when the copy has reached this part of its bound.
const CUTS_PER_BOUND: u32 = 5;
/// Pause before a proposal is repeated.
const PROPOSE_AGAIN: Duration = Duration::from_millis(100);

/// What the log and the agent say about a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Order {
    pub record: Arc<StandbyRecord>,
    /// The agent has a plan with the record's claim.
    pub has_plan: bool,
    /// The phase of the record's VM, once the agent reports its present start.
    pub phase: Option<Phase>,
    /// The process of its VMM. Reports may skip the phases between two of them.
    pub vmm: Option<i32>,
}

struct Source {
    context: Context,
    order: Order,
    watch: Watch,
    writer: Option<Writer>,
    session: Option<(Session, Instant)>,
    /// The standby's last cut, as far as it was told, and whether it was told under the present claim.
    there: Option<Cut>,
    is_verified: bool,
    /// The highest cut that it has confirmed.
    confirmed: u64,
    job: Option<BoxFuture<'static, io::Result<Done>>>,
    proposal: Option<BoxFuture<'static, ()>>,
    /// The last failure, if no success has followed, and when to try again.
    failure: Option<(String, Instant)>,
    pause: Duration,
    /// Since when a VMM that may be armed cannot be reached, and the claim at that time.
    blind: Option<(Instant, u64)>,
    wish: Option<Wish>,
    loan: Option<oneshot::Receiver<()>>,
}

/// Runs until `orders` is closed. They all have the same nodes and disks.
pub(crate) async fn run(context: Context, mut orders: Receiver<Order>) {
    let order = orders.borrow_and_update().clone();
    let (lender, mut wishes) = mpsc::channel(1);
    context.standbys.note(order.record.id, |entry| entry.lender = Some(lender));
    let mut source = Source {
        context,
        order,
        watch: Watch::default(),
        writer: None,
        session: None,
        there: None,
        is_verified: false,
        confirmed: 0,
        job: None,
        proposal: None,
        failure: None,
        pause: RETRY.0,
        blind: None,
        wish: None,
        loan: None,
    };
    loop {
        let wake = source.act().await;
        let (is_idle, is_lent) = (source.job.is_none(), source.wish.is_some() || source.loan.is_some());
        let channel = source.channel().filter(|_| is_idle && source.loan.is_none());
        tokio::select! {
            biased;
            changed = orders.changed() => {
                if changed.is_err() {
                    return;
                }
                let order = orders.borrow_and_update().clone();
                source.follow(order);
            }
            done = some(source.job.as_mut()) => source.ended(done),
            () = some(source.proposal.as_mut()) => source.proposal = None,
            _ = some(source.loan.as_mut()) => {
                (source.loan, source.is_verified) = (None, false);
                source.writer.take_if(|writer| writer.channel().is_none());
            }
            Some(wish) = wishes.recv(), if !is_lent => source.wish = Some(wish),
            _ = some(channel.as_deref().map(Channel::readable)) => source.tell(Request::Status).await,
            () = some(wake.map(|at| sleep_until(at.into()))) => {
                // A job that waits for the standby does not read the channel.
                if !is_idle {
                    source.tell(Request::Status).await;
                }
            }
        }
    }
}

/// Never ends if there is no future.
async fn some<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

impl Source {
    fn channel(&self) -> Option<Arc<Channel>> {
        self.writer.as_ref()?.channel().cloned()
    }

    fn known(&self) -> Option<Known> {
        self.writer.as_ref().map(Writer::known)
    }

    fn bound(&self) -> Duration {
        Duration::from_millis(self.order.record.bound_ms)
    }

    fn follow(&mut self, order: Order) {
        let has_new_claim = order.record.claim != self.order.record.claim;
        if has_new_claim {
            // The standby may be the reason.
            (self.proposal, self.is_verified) = (None, false);
        }
        let host = |order: &Order| (order.has_plan, order.phase, order.vmm);
        let may_have_changed = host(&order) != host(&self.order);
        if (has_new_claim || may_have_changed) && self.channel().is_none() {
            self.close();
            (self.failure, self.pause) = (None, RETRY.0);
        }
        self.blind.take_if(|_| order.vmm != self.order.vmm);
        self.order = order;
    }

    fn close(&mut self) {
        (self.writer, self.job, self.session, self.is_verified) = (None, None, None, false);
    }

    fn failed(&mut self, reason: String) {
        if self.failure.as_ref().is_none_or(|(last, _)| *last != reason) {
            tracing::info!(id = %self.order.record.id, "a standby copy waits: {reason}");
        }
        self.failure = Some((reason, Instant::now() + self.pause));
        self.pause = (self.pause * 2).min(RETRY.1);
    }

    fn ended(&mut self, done: io::Result<Done>) {
        self.job = None;
        if !done.as_ref().is_ok_and(|done| !done.is_new) {
            CUTS.add(&[meters::result(&done)], 1);
        }
        match done {
            Ok(Done { there, is_new, session }) => {
                if is_new {
                    self.confirmed = there.as_ref().map_or(0, |cut| cut.number);
                    if let Some(Writer::Nobody { has_cut, .. }) = &mut self.writer {
                        *has_cut = true;
                    }
                }
                (self.there, self.is_verified, self.failure, self.pause) = (there, true, None, RETRY.0);
                self.session = session.map(|session| (session, Instant::now() + IDLE_MAX));
            }
            Err(error) => {
                let node = self.order.record.node.map(|node| self.context.consensus.name_of(node));
                self.failed(format!("a cut for node {} has failed: {error}", node.unwrap_or_default()));
                self.watch.failed(Instant::now());
                // The standby may have committed the cut.
                self.is_verified = false;
                self.writer.take_if(|writer| writer.channel().is_none());
            }
        }
    }

    /// A failure shows in [`Known`].
    async fn tell(&mut self, request: Request) {
        let Some(channel) = self.channel() else { return };
        // A refusal has no status, which would show its reason.
        let told = blocking(move || Ok(channel.grants(request)? || !channel.grants(Request::Status)?));
        if !told.await.unwrap_or(false) && !self.known().is_some_and(|known| known.is_broken) {
            sleep(RETRY.0).await;
        }
    }

    fn least(&self) -> u64 {
        self.confirmed.max(self.order.record.cut)
    }

    /// Why no cut can be made, whatever the standby does.
    fn obstacle(&self) -> Option<&str> {
        let record = &self.order.record;
        let lacks_node = record.node.is_none().then_some("no node has a copy");
        let is_lost = self.known().is_some_and(|known| known.is_lost) || record.is_last_good();
        let is_lost = is_lost.then_some("a disk has lost writes");
        record.obstacle.as_deref().or(lacks_node).or(is_lost)
    }

    /// An armed VMM must be watched even if no cut can be made.
    fn needs_disks(&self) -> bool {
        self.loan.is_none() && (self.order.record.vm.is_some() || self.obstacle().is_none())
    }

    fn likeness(&self) -> Likeness {
        match (self.known().map(|known| known.tracking), &self.there) {
            _ if self.obstacle().is_some() => Likeness::Missing,
            (Some(tracking), _) if !tracking.has_cut => Likeness::Differs,
            (Some(tracking), Some(cut)) if self.is_verified && cut.number >= self.least() => {
                if cut.token == tracking.period { Likeness::Follows(cut.number) } else { Likeness::Differs }
            }
            (Some(_), _) if self.is_verified => Likeness::Missing,
            _ => Likeness::Unknown,
        }
    }

    /// Whether the agent has carried out the plan with the present claim. Until then, a VMM may begin that
    /// knows nothing of a `Current` on its way.
    fn is_settled(&self) -> bool {
        let has_begun = match self.order.phase {
            None => self.order.record.vm.is_none(),
            Some(Phase::Pending | Phase::Preparing | Phase::Starting) => self.channel().is_some(),
            Some(_) => true,
        };
        self.order.has_plan && has_begun
    }

    /// Does all that is due. Returns when something will be due again.
    async fn act(&mut self) -> Option<Instant> {
        let step = loop {
            if self.known().is_some_and(|known| known.is_broken) {
                self.close();
            }
            let retry = self.failure.as_ref().map(|(_, at)| *at);
            if self.writer.is_none() && self.needs_disks() && retry.is_none_or(|at| at <= Instant::now()) {
                match Writer::open(&self.context, &self.order.record).await {
                    Ok((writer, _)) => self.writer = Some(writer),
                    Err(error) => self.failed(format!("its disks cannot be opened: {error}")),
                }
            }
            let (claim, bound_ms) = (self.order.record.claim, self.order.record.bound_ms);
            match self.watch.step(&self.facts(), Instant::now()) {
                Step::Arm => self.tell(Request::Arm(Armed { claim, bound_ms })).await,
                Step::Disarm => self.tell(Request::Disarm(claim)).await,
                step => break step,
            }
        };
        self.publish();
        let blind = self.free_unreachable();
        if self.known().is_some_and(|known| known.is_lost) && !self.order.record.knows_damage() {
            self.propose(StandbyChange::Damaged);
        }
        let mut wake = None;
        match step {
            Step::Behind => self.propose(StandbyChange::Behind { reason: self.reason() }),
            Step::Current(cut) => self.propose(StandbyChange::Current { cut }),
            Step::Wait(until) => {
                wake = until;
                self.lend();
            }
            Step::Arm | Step::Disarm => {}
        }
        let is_blocked = self.loan.is_some() || self.obstacle().is_some();
        if self.session.take_if(|(_, until)| is_blocked || *until <= Instant::now()).is_some() {
            self.tell(Request::Slow(0)).await;
        }
        let due = self.begin_cut();
        [wake, due, blind, self.session.as_ref().map(|(_, until)| *until)].into_iter().flatten().min()
    }

    /// Raises the claim once for a VMM without a channel, so that its agent disarms it. Returns when that is
    /// due.
    fn free_unreachable(&mut self) -> Option<Instant> {
        let (now, claim) = (Instant::now(), self.order.record.claim);
        if self.writer.is_some() || self.order.vmm.is_none() || self.loan.is_some() {
            self.blind = None;
            return None;
        }
        let (since, first) = *self.blind.get_or_insert((now, claim));
        let due = (claim == first).then(|| since + self.bound() / 2)?;
        if due <= now {
            self.propose(StandbyChange::Behind { reason: self.reason() });
        }
        Some(due).filter(|due| *due > now)
    }

    fn facts(&self) -> Facts {
        let (record, known) = (&self.order.record, self.known());
        let is_lent = self.wish.is_some() || self.loan.is_some();
        Facts {
            claim: record.claim,
            is_current: record.state != StandbyState::Behind,
            bound: self.bound(),
            runs: self.channel().is_some(),
            is_settled: self.is_settled(),
            armed: known.and_then(|known| known.tracking.armed).map(|armed| armed.claim),
            oldest: known.and_then(|known| known.oldest),
            likeness: if is_lent { Likeness::Missing } else { self.likeness() },
        }
    }

    fn reason(&self) -> String {
        let is_lent = (self.wish.is_some() || self.loan.is_some()).then_some("a move uses it");
        let failure = self.failure.as_ref().map(|(reason, _)| reason.as_str());
        let other = match self.likeness() {
            Likeness::Missing => "the standby has lost its copy",
            Likeness::Differs => "its disks must be compared with the copy",
            Likeness::Unknown | Likeness::Follows(_) => "the standby has not confirmed a cut in time",
        };
        is_lent.or(self.obstacle()).or(failure).unwrap_or(other).into()
    }

    fn propose(&mut self, change: StandbyChange) {
        let (context, record) = (self.context.clone(), Arc::clone(&self.order.record));
        let proposal = async move {
            context.propose(&record, change).await;
            sleep(PROPOSE_AGAIN).await;
        };
        self.proposal.get_or_insert(proposal.boxed());
    }

    /// Shows the age to the API.
    fn publish(&self) {
        let (record, known) = (&self.order.record, self.known());
        let is_tracked = match self.likeness() {
            Likeness::Follows(_) => true,
            Likeness::Unknown => known.is_some() && record.is_usable(),
            Likeness::Missing | Likeness::Differs => false,
        };
        self.context.standbys.note(record.id, |entry| {
            entry.is_tracked = is_tracked && self.loan.is_none();
            entry.oldest = known.and_then(|known| known.oldest);
            entry.copy_at_ms = self.there.as_ref().filter(|_| record.is_usable()).map(|cut| cut.at_ms);
        });
    }

    /// Grants the wish for a loan. The caller has found that nothing is promised any more.
    fn lend(&mut self) {
        let Some(wish) = self.wish.take() else { return };
        // The claim for the loan has made the cut unverified. The standby checks it when it gives its copy.
        let is_tracked = |cut: &Cut| {
            let is_whole = |known: Known| known.tracking.has_cut && known.tracking.period == cut.token;
            self.known().is_some_and(is_whole) && self.obstacle().is_none() && cut.number >= self.least()
        };
        let (lasts, loan) = oneshot::channel();
        let disks = self.order.record.disks.iter().map(|disk| disk.disk).collect();
        let cut = self.there.clone().filter(is_tracked);
        wish.send(Loan { cut, channel: self.channel(), disks, _lasts: lasts }).ok();
        (self.loan, self.job, self.there) = (Some(loan), None, None);
    }

    /// Begins a job if one is due. Otherwise returns when to look again.
    fn begin_cut(&mut self) -> Option<Instant> {
        let (now, retry) = (Instant::now(), self.failure.as_ref().map(|(_, at)| *at));
        let interval = self.bound() / CUTS_PER_BOUND;
        let look = self.channel().map(|_| now + interval);
        if self.job.is_some() {
            return look;
        }
        let Some(writer) = self.writer.clone() else { return retry.filter(|_| self.needs_disks()) };
        let (known, likeness) = (writer.known(), self.likeness());
        let is_lent = self.wish.is_some() || self.loan.is_some();
        if is_lent || self.obstacle().is_some() || (look.is_none() && !self.is_settled()) {
            return None;
        }
        let due = match likeness {
            Likeness::Follows(_) if !known.is_ending => known.oldest? + interval,
            Likeness::Follows(_) => known.oldest?,
            _ => now,
        };
        let due = retry.map_or(due, |retry| retry.max(due));
        if due > now {
            return Some(due);
        }
        let job = Job {
            context: self.context.clone(),
            record: Arc::clone(&self.order.record),
            writer,
            least: self.least(),
            compares: matches!(likeness, Likeness::Missing | Likeness::Differs),
        };
        let session = self.session.take().map(|(session, _)| session).filter(|_| self.is_verified);
        self.job = Some(job.run(session).boxed());
        look
    }
}

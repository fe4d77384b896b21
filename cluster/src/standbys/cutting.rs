//! Opens the disks of a group on its source, and makes one cut of them.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::standby::{Opened, StandbyReply, StandbyRequest};
use blixard_api::VmId;
use blixard_standby::{Cut, Disk, Extent, Guest, Sender};
use blixard_vmm_api::standby::{Request, Tracking};
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::link::{Link, Opening, copies_of};
use super::vmm::{Channel, Known};
use super::{Context, blocking, confused, disks};
use crate::raft::peer::frame::{self, Kind};
use crate::state::standby::StandbyRecord;
use crate::telemetry::meters::{CUT_AGE, HOLD_TIME};

/// The longest hold in milliseconds: at first, and after holds that were too short for the disks.
const HOLD_MS: (u64, u64) = (50, 800);

type Disks = Vec<Arc<dyn Disk>>;

/// What writes to the disks of a group.
#[derive(Clone)]
pub(super) enum Writer {
    /// A VMM. The disks stay open while it runs.
    Vmm(Arc<Channel>, Disks),
    /// Nothing. The disks are open only during a cut, because the agent may replace or remove them.
    Nobody { period: u64, has_cut: bool },
    /// The agent does not tell, until the log knows that a disk has lost writes.
    Damaged,
}

impl Writer {
    /// Asks the agent. That closes an earlier channel.
    pub async fn open(context: &Context, record: &StandbyRecord) -> io::Result<(Self, Disks)> {
        let ids = disks_of(record);
        let request = StandbyRequest::Source { disks: ids.clone(), knows_damage: record.knows_damage() };
        let Opened { reply, mut files } = context.ask(request).await?;
        blocking(move || {
            let open = |file| disks::Opened::new(file).map(|disk| Arc::new(disk) as Arc<dyn Disk>);
            match reply {
                StandbyReply::Resting { period, has_cut } => {
                    let disks = files.into_iter().map(open).collect::<io::Result<_>>()?;
                    Ok((Self::Nobody { period, has_cut }, disks))
                }
                StandbyReply::Running { disks: order } => {
                    let socket = files.pop().ok_or_else(confused)?;
                    let positions = order.iter().map(|id| ids.iter().position(|own| own == id));
                    let positions: Vec<usize> = positions.collect::<Option<_>>().ok_or_else(confused)?;
                    let mut files: Vec<_> = positions.iter().copied().zip(files).collect();
                    files.sort_by_key(|(position, _)| *position);
                    let disks =
                        files.into_iter().map(|(_, file)| open(file)).collect::<io::Result<Disks>>()?;
                    Ok((Self::Vmm(Arc::new(Channel::new(socket, positions)?), disks.clone()), disks))
                }
                StandbyReply::Damaged => Ok((Self::Damaged, Vec::new())),
                _ => Err(confused()),
            }
        })
        .await
    }

    pub fn channel(&self) -> Option<&Arc<Channel>> {
        match self {
            Self::Vmm(channel, _) => Some(channel),
            Self::Nobody { .. } | Self::Damaged => None,
        }
    }

    pub fn known(&self) -> Known {
        match *self {
            Self::Vmm(ref channel, _) => channel.known(),
            Self::Damaged => Known { is_lost: true, ..Self::Nobody { period: 0, has_cut: false }.known() },
            Self::Nobody { period, has_cut } => {
                let tracking = Tracking { period, has_cut, armed: None, is_lost: false };
                Known { tracking, oldest: None, is_lost: false, is_ending: false, is_broken: false }
            }
        }
    }
}

fn disks_of(record: &StandbyRecord) -> Vec<VmId> {
    record.disks.iter().map(|disk| disk.disk).collect()
}

/// A connection to the standby, which ends when this is dropped.
pub(super) struct Session {
    sender: Box<Sender>,
    open: DropGuard,
}

/// One attempt to bring the copy up to date. Dropping its future ends it.
pub(super) struct Job {
    pub context: Context,
    pub record: Arc<StandbyRecord>,
    pub writer: Writer,
    /// The copy must have at least the cut with this number.
    pub least: u64,
    /// The caller knows that the copy differs, and has told the log if that was needed.
    pub compares: bool,
}

/// What a job has achieved.
pub(super) struct Done {
    /// The last cut that the standby has.
    pub there: Option<Cut>,
    /// This job has made it.
    pub is_new: bool,
    pub session: Option<Session>,
}

impl Job {
    pub async fn run(self, session: Option<Session>) -> io::Result<Done> {
        let (standbys, node) = (Arc::clone(&self.context.standbys), self.record.node.ok_or_else(confused)?);
        let taker = match self.writer.channel() {
            Some(channel) => Some(Arc::clone(&channel.taker).lock_owned().await),
            None => None,
        };
        let session = session.filter(|_| !self.compares);
        if let Some(channel) = self.writer.channel().filter(|_| session.is_none()).cloned() {
            // The standby discards what an earlier connection has sent after its last cut.
            blocking(move || channel.grants(Request::Rewind).and(channel.grants(Request::Slow(0)))).await?;
        }
        let cuts = standbys.cuts_for(node);
        let _turn = if self.compares { standbys.comparisons.acquire().await } else { cuts.acquire().await };
        let Session { mut sender, open } = match session {
            Some(session) => session,
            None => self.connect().await?,
        };
        let (known, there) = (self.writer.known(), sender.cut_there().cloned());
        let Tracking { period, has_cut, .. } = known.tracking;
        let follows =
            has_cut && there.as_ref().is_some_and(|it| it.token == period && it.number >= self.least);
        if !self.compares && !(follows && known.oldest.is_some()) {
            return Ok(Done { there, is_new: false, session: None });
        }
        let (context, disks) = (self.context.clone(), disks_of(&self.record));
        let (runtime, rests) = (Handle::current(), self.writer.channel().is_none());
        let (sender, cut) = blocking(move || {
            let _taker = taker;
            if self.compares {
                sender.compare()?;
            }
            let mut guest = Cutter { job: &self, runtime, hold_ms: HOLD_MS.0 };
            let cut = guest.cut(&mut sender, period).inspect_err(|_| drop(guest.slow(None)))?;
            Ok((sender, cut))
        })
        .await?;
        if rests {
            context.ask(StandbyRequest::Settle { disks, period }).await?;
        } else if let Some(oldest) = known.oldest.filter(|_| follows) {
            CUT_AGE.took(&[], Instant::now().saturating_duration_since(oldest));
        }
        Ok(Done { there: Some(cut), is_new: true, session: (!rests).then_some(Session { sender, open }) })
    }

    async fn connect(&self) -> io::Result<Session> {
        let (consensus, record) = (&self.context.consensus, &self.record);
        let revision = consensus.replica().state().revision();
        let opening = Opening { id: record.id, revision, copies: copies_of(record) };
        let mut stream = consensus.connect_to(record.node.ok_or_else(confused)?).await?;
        frame::write(&mut stream, Kind::Standby, 0, &serde_json::to_vec(&opening)?).await?;
        let disks = match &self.writer {
            Writer::Vmm(_, disks) => disks.clone(),
            Writer::Nobody { .. } | Writer::Damaged => self.still_resting().await?,
        };
        let stop = CancellationToken::new();
        let (link, open) = (Link::new(stream, stop.clone()), stop.drop_guard());
        let sender = blocking(move || Sender::new(Box::new(link), disks));
        Ok(Session { sender: Box::new(sender.await?), open })
    }

    async fn still_resting(&self) -> io::Result<Disks> {
        match Writer::open(&self.context, &self.record).await? {
            (Writer::Nobody { period, .. }, disks) if period == self.writer.known().tracking.period => {
                Ok(disks)
            }
            _ => Err(io::Error::other("the disks have changed")),
        }
    }
}

/// A job on its thread.
struct Cutter<'a> {
    job: &'a Job,
    runtime: Handle,
    hold_ms: u64,
}

impl Cutter<'_> {
    fn cut(&mut self, sender: &mut Sender, period: u64) -> io::Result<Cut> {
        loop {
            let least = self.job.least;
            let made = sender.cut(self, least, period)?;
            if self.job.writer.channel().is_some() {
                HOLD_TIME.took(&[], made.held);
            }
            if let Some(cut) = made.cut {
                let is_confirmed = self.grants(Request::Confirm)?;
                return if is_confirmed {
                    Ok(cut)
                } else {
                    Err(io::Error::other("the VMM has dropped the cut"))
                };
            }
            // The guest gets at least as much time as the holds take.
            std::thread::sleep(made.held.min(Duration::from_millis(self.hold_ms)));
            self.hold_ms = (self.hold_ms * 2).min(HOLD_MS.1);
            sender.until_applied()?;
        }
    }

    fn grants(&self, request: Request) -> io::Result<bool> {
        self.job.writer.channel().map_or(Ok(true), |channel| channel.grants(request))
    }
}

impl Guest for Cutter<'_> {
    fn take(&mut self) -> io::Result<Vec<Extent>> {
        self.job.writer.channel().map_or(Ok(Vec::new()), |channel| channel.take())
    }

    fn hold(&mut self) -> io::Result<()> {
        // The VMM also refuses the release of a hold that it has refused.
        self.grants(Request::Hold(self.hold_ms)).map(drop)
    }

    fn release(&mut self) -> io::Result<bool> {
        if self.job.writer.channel().is_none() {
            self.runtime.block_on(self.job.still_resting())?;
        }
        self.grants(Request::Release)
    }

    fn slow(&mut self, limit: Option<u64>) -> io::Result<()> {
        self.grants(Request::Slow(limit.unwrap_or(0))).map(drop)
    }
}

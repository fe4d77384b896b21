//! Starts the work of this node for standby copies: as their source, and as their standby.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::{StandbyId, VmId};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::host::local::Seen;
use crate::operations::{Api, Shared};
use crate::raft::peer::server::MoveConnection;
use crate::standbys::Context;
use crate::standbys::source::{self, Order};
use crate::state::standby::{StandbyRecord, StandbyState};
use crate::watch;

/// Least time between two looks at all groups, so that one look handles many changes.
const LOOK_PAUSE: Duration = Duration::from_millis(10);

/// The task of a group on its source. It ends when this is dropped.
struct Sent {
    orders: watch::Sender<Order>,
    /// The generation of this host's plan when the present claim was first seen.
    generation: u64,
}

/// The task of a group on its standby.
struct Kept {
    cause: Cause,
    task: AbortHandle,
}

/// That task begins again when any of this changes.
#[derive(PartialEq, Eq)]
struct Cause {
    /// The claim of the promotion that it carries out.
    promotes: Option<u64>,
    is_usable: bool,
    /// Each copy, and its size in the agent's report. An agent makes a lost copy again.
    copies: Vec<(VmId, Option<u64>)>,
    agent: Option<u64>,
}

impl Cause {
    fn of(record: &StandbyRecord, seen: Option<&Seen>) -> Self {
        let size = |copy| Some(seen?.report.copies.get(&copy)?.size_bytes);
        Self {
            promotes: (record.state == StandbyState::Promoting).then_some(record.claim),
            is_usable: record.is_usable(),
            copies: record.disks.iter().map(|disk| (disk.copy, size(disk.copy))).collect(),
            agent: seen.map(|seen| seen.report.agent_instance),
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) fn context_of(api: &Api) -> Context {
    let (agent, standbys) = (Arc::clone(&api.agent), Arc::clone(&api.standbys));
    Context { consensus: api.consensus.clone(), agent, standbys }
}

fn order_of(record: &Arc<StandbyRecord>, generation: u64, seen: Option<&Seen>) -> Order {
    let member = record.members.iter().find(|member| Some(member.id) == record.vm);
    let report = member.and_then(|member| {
        seen?.vm(member.id).filter(|report| (report.epoch.0, report.start.0) == (member.epoch, member.start))
    });
    let (phase, vmm) = (report.map(|report| report.phase), report.and_then(|report| report.vmm_pid));
    let has_plan = seen.is_some_and(|seen| seen.report.generation.0 >= generation);
    Order { record: Arc::clone(record), has_plan, phase, vmm }
}

fn is_same_copy(old: &StandbyRecord, new: &StandbyRecord) -> bool {
    let ids = |record: &StandbyRecord| record.disks.iter().map(|it| (it.disk, it.copy)).collect::<Vec<_>>();
    std::ptr::eq(old, new) || (old.node == new.node && ids(old) == ids(new))
}

/// Keeps a task for each group of this node until `stop`.
pub(crate) async fn follow(api: Shared, stop: CancellationToken) {
    let (context, here) = (context_of(&api), api.consensus.node());
    let (mut revisions, mut hosts) = (api.consensus.replica().revisions(), api.local.changes());
    let (mut sent, mut kept) = (BTreeMap::<StandbyId, Sent>::new(), BTreeMap::<StandbyId, Kept>::new());
    let mut tasks = JoinSet::new();
    loop {
        revisions.mark_unchanged();
        hosts.mark_unchanged();
        let (records, generation) = {
            let state = api.consensus.replica().state();
            let records = state.standbys_on(here).map(|record| (record.id, Arc::clone(record)));
            (records.collect::<BTreeMap<_, _>>(), state.node(here).map_or(0, |node| node.plan_generation))
        };
        sent.retain(|id, task| {
            records
                .get(id)
                .is_some_and(|new| new.source == here && is_same_copy(&task.orders.borrow().record, new))
        });
        let seen = api.local.host().seen;
        kept.retain(|id, task| records.get(id).is_some_and(|it| Cause::of(it, seen.as_ref()) == task.cause));
        api.standbys.retain(|id| records.contains_key(&id));
        for (id, record) in &records {
            if record.source != here {
                kept.entry(*id).or_insert_with(|| {
                    let cause = Cause::of(record, seen.as_ref());
                    let task = match cause.promotes {
                        Some(_) => tasks.spawn(context.clone().promote(Arc::clone(record))),
                        None => tasks.spawn(context.clone().inspect(*id)),
                    };
                    Kept { cause, task }
                });
                continue;
            }
            let task = sent.entry(*id).or_insert_with(|| {
                let orders = watch::Sender::new(order_of(record, generation, seen.as_ref()));
                tasks.spawn(source::run(context.clone(), orders.subscribe()));
                Sent { orders, generation }
            });
            if task.orders.borrow().record.claim != record.claim {
                task.generation = generation;
            }
            let order = order_of(record, task.generation, seen.as_ref());
            task.orders.send_if_modified(|old| std::mem::replace(old, order.clone()) != order);
        }
        drop((seen, records));
        while tasks.try_join_next().is_some() {}
        let has_groups = !sent.is_empty() || !kept.is_empty();
        let changed = async {
            if has_groups {
                tokio::time::sleep(LOOK_PAUSE).await;
            }
            tokio::select! {
                biased;
                changed = revisions.changed() => changed,
                changed = hosts.changed(), if has_groups => changed,
            }
        };
        if stop.run_until_cancelled(changed).await != Some(Ok(())) {
            return tasks.shutdown().await;
        }
    }
}

/// Serves the connections of sources until `stop`.
pub(crate) async fn receive(
    api: Shared,
    mut connections: mpsc::Receiver<MoveConnection>,
    stop: CancellationToken,
) {
    let (context, mut tasks) = (context_of(&api), JoinSet::new());
    while let Some(Some(connection)) = stop.run_until_cancelled(connections.recv()).await {
        while tasks.try_join_next().is_some() {}
        tasks.spawn(context.clone().receive(connection));
    }
    tasks.shutdown().await;
}

//! Storages: add, list, read, remove.
//!
//! * `defaults`: the default storage, and the storages that requests name
//! * `storage_move`: moves between storages
//! * `view`: what callers and `doctor` see

pub(super) mod defaults;
pub(super) mod storage_move;
pub(super) mod view;

use std::time::Duration;

use blixard_agent_api::storage::check_word;
use blixard_api::endpoint::body::Empty;
use blixard_api::storage::{DEFAULT_CLUSTER, DEFAULT_USER, LOCAL, PutStorage, StorageState, StorageView};
use blixard_api::{Page, check_name, endpoint};
use http::StatusCode;

use self::view::view;
use super::error::detail;
use super::options::{Forced, Freshness, Listing};
use super::{Api, Call, Failure, Input, Operation, Replied, Reply, conditions, items};
use crate::state::storage::{Pool, RefusalKind, StorageCommand, StorageRefusal};
use crate::state::{NodeRecord, NodeStatus, Resource, State};

/// Longest wait for the checks of the nodes. `blixard-rbd` gives up after 20 s, and clients after 60 s.
const CHECKS_MAX: Duration = Duration::from_secs(45);
/// Most nodes whose reasons a refusal has.
const REASONS_MAX: usize = 8;

impl Operation for endpoint::ListStorages {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<StorageView>> {
        cx.api.at_least(listing.freshness).await?;
        let is_whole = cx.caller.sees_nodes();
        let state = cx.api.consensus.replica().state();
        let later = state.storages().filter(|it| Some(it.name.as_str()) > listing.after.as_deref());
        let (views, revision) = (later.map(|storage| view(&state, storage, is_whole)), state.revision());
        Ok(Reply::at(revision, items::page(views, listing.limit, revision, |storage| &storage.name)))
    }
}

impl Operation for endpoint::GetStorage {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<StorageView> {
        cx.api.at_least(freshness).await?;
        let is_whole = cx.caller.sees_nodes();
        cx.api.find_newest_in(|state| read(state, &cx.name, is_whole)).await
    }
}

fn read(state: &State, name: &str, is_whole: bool) -> Replied<StorageView> {
    let storage = state.storage(name).ok_or_else(|| unknown(name))?;
    Ok(conditions::read_answer(state, &Resource::Storage(name.to_owned()), view(state, storage, is_whole)))
}

fn unknown(name: &str) -> Failure {
    if name == LOCAL {
        let text = "\"local\" stands for the disks of the hosts, and is no storage of its own";
        return Failure::not_found(text).suggest("blixard node ls -o wide shows their room");
    }
    StorageRefusal::Unknown(name.to_owned()).into()
}

impl Operation for endpoint::PutStorage {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<PutStorage>) -> Replied<StorageView> {
        let (api, name) = (&cx.api, &cx.name);
        let pool = checked(name, body.value()?)?;
        let add = async {
            let command = StorageCommand::Add { name: name.clone(), pool };
            let command = cx.guarded(Resource::Storage(name.clone()), command.into())?;
            let (revision, _) = api.propose(None, command).await?;
            api.await_checks(name, revision).await?;
            read(&api.consensus.replica().state(), name, true)
        };
        api.remembered(cx.key(body.bytes())?, add).await
    }
}

fn checked(name: &str, PutStorage { pool, user, cluster }: PutStorage) -> Result<Pool, Failure> {
    let (user, cluster) = (user.unwrap_or(DEFAULT_USER.into()), cluster.unwrap_or(DEFAULT_CLUSTER.into()));
    let problems = [
        ("name", check_name(name, false).err()),
        (
            "name",
            (name == LOCAL).then(|| "local stands for the disks of the hosts; choose another name".into()),
        ),
        ("name", (name == "none").then(|| "none removes a default storage; choose another name".into())),
        ("pool", check_word(&pool).err().map(|form| format!("{form}; ceph osd pool ls lists the pools"))),
        ("user", check_word(&user).err()),
        ("user", user.strip_prefix("client.").map(|id| format!("must not have its type; use {id:?}"))),
        ("cluster", check_word(&cluster).err()),
        ("cluster", cluster.strip_suffix(".conf").map(|id| format!("is a name and no file; use {id:?}"))),
    ];
    let wrong = problems.into_iter().filter_map(|(field, text)| Some(detail(field, "bad_format", text?)));
    let wrong: Vec<_> = wrong.collect();
    if wrong.is_empty() { Ok(Pool { cluster, user, name: pool }) } else { Err(Failure::invalid(wrong)) }
}

/// Whether a node is expected to report about a storage, and has not yet.
fn owes_check(node: &NodeRecord, storage: &str) -> bool {
    let offer = &node.offer;
    offer.status == NodeStatus::Up && offer.agent.is_none() && !offer.storages.contains_key(storage)
}

impl Api {
    /// Waits until the nodes have checked a storage. If the entry `added` has created it and no node can use
    /// it, it is removed again.
    async fn await_checks(&self, name: &str, added: u64) -> Result<(), Failure> {
        let waits = |state: &State| {
            let is_open = state.storage(name).is_some() && state.nodes().any(|node| owes_check(node, name));
            is_open.then(String::new)
        };
        match self.wait_until(CHECKS_MAX, waits).await {
            Err(failure) if failure.status == StatusCode::SERVICE_UNAVAILABLE => {
                let text = format!("the storage {name:?} was added, but {}", failure.body.message);
                return Err(Failure::unknown(text).suggest("blixard storage ls"));
            }
            _ => {}
        }
        let (found, is_new) = {
            let state = self.consensus.replica().state();
            let storage = state.storage(name).ok_or_else(|| unknown(name))?;
            (view(&state, storage, true), storage.revision == added)
        };
        if found.state == StorageState::Ready {
            return Ok(());
        }
        let remove = StorageCommand::Remove { name: name.to_owned(), force: false };
        let is_removed = is_new && self.propose(None, remove.into()).await.is_ok();
        Err(unusable(&found, is_removed))
    }
}

fn unusable(storage: &StorageView, is_removed: bool) -> Failure {
    let mut reasons: Vec<(&str, Vec<&str>)> = Vec::new();
    for node in storage.nodes.iter().take(REASONS_MAX) {
        let silent = if node.down { "it is down" } else { "its agent has not reported a result" };
        let reason = node.reason.as_deref().unwrap_or(silent);
        match reasons.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, nodes)) => nodes.push(&node.node),
            None => reasons.push((reason, vec![&node.node])),
        }
    }
    let reasons: Vec<_> = reasons.iter().map(|(why, nodes)| format!("{}: {why}", nodes.join(", "))).collect();
    let (name, reasons) = (&storage.name, reasons.join("; "));
    if is_removed {
        Failure::conflict(format!("no node can use the storage {name:?}, so it was not added: {reasons}"))
            .suggest("correct that on the hosts, or check pool, user and cluster; then repeat the command")
    } else {
        Failure::conflict(format!("the storage {name:?} exists, but no node can use it now: {reasons}"))
            .suggest(format!("correct that on the hosts, or remove it: blixard storage rm {name}"))
    }
}

impl Operation for endpoint::DeleteStorage {
    type Options = Forced;

    async fn run(cx: &Call<Self>, Forced(force): Forced, (): ()) -> Replied<Empty> {
        if cx.name == LOCAL {
            return Err(unknown(LOCAL));
        }
        let command = StorageCommand::Remove { name: cx.name.clone(), force };
        let command = cx.guarded(Resource::Storage(cx.name.clone()), command.into())?;
        Ok(Reply::at(cx.api.propose(cx.key(&[])?, command).await?.0, Empty {}))
    }
}

impl From<StorageRefusal> for Failure {
    fn from(refusal: StorageRefusal) -> Self {
        let text = refusal.to_string();
        let failure = match (&refusal, refusal.kind()) {
            (StorageRefusal::TooMany(_), _) => Self::no_capacity(text),
            (StorageRefusal::TooManyMounts(_), _) => Self::field("attachments.mounts", "out_of_range", text),
            (_, RefusalKind::NotFound) => Self::not_found(text),
            (_, RefusalKind::Invalid) => Self::field("storage", "bad_format", text),
            (_, RefusalKind::Exists | RefusalKind::Conflict) => Self::conflict(text),
        };
        match refusal.next_step() {
            Some(step) => failure.suggest(step),
            None => failure,
        }
    }
}

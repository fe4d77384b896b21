//! How jobs, networks, named volumes and applications are listed and read.

use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use blixard_api::job::JobView;
use blixard_api::network::NetworkView;
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;
use blixard_api::{Page, WAIT_MS_MAX};
use blixard_policy::Action;
use serde::Serialize;

use super::error::Failure;
use super::permit::Grant;
use super::query::Parameters;
use super::vms::Listing;
use super::{Api, Shared, answer, conditions};
use crate::state::{Resource, State as ClusterState};

/// Default time of a read that waits, in milliseconds.
const WAIT_MS: u64 = 60_000;

/// Replies with a page of the items of a project.
pub async fn list<T: Serialize + Item + Send>(
    State(api): State<Shared>,
    Path(project): Path<String>,
    request: Request,
    has_labels: bool,
    resource: fn(String) -> Resource,
    page: fn(&ClusterState, &str, &Listing) -> Page<T>,
) -> Result<Response, Failure> {
    let listing = api.listing(request.uri(), has_labels).await?;
    let grant = request.extensions().get::<Grant>().cloned();
    let grant = grant.ok_or_else(|| Failure::internal("the rights of the caller were not checked"))?;
    let list = resource(project.clone());
    let version = conditions::list_tag(&api.consensus.replica().state(), &list, listing.after.as_deref());
    let page =
        readable(&grant, listing, |listing| page(&api.consensus.replica().state(), &project, listing)).await;
    Ok(conditions::tagged(answer(StatusCode::OK, page.revision, &page), version))
}

/// An item of a list.
pub trait Item {
    /// The name by which the list is ordered.
    fn name(&self) -> &str;

    /// Whether the caller may read it.
    fn is_readable(&self, grant: &Grant) -> bool;
}

impl Item for VmView {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::VmRead, &self.project, &self.name, &self.spec.labels)
    }
}

impl Item for NamedVolume {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::VolumeRead, &self.project, &self.name, &self.labels)
    }
}

impl Item for JobView {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::JobRead, &self.project, &self.name, &self.spec.labels)
    }
}

impl Item for NetworkView {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::NetworkRead, &self.project, &self.name, &Default::default())
    }
}

/// The next page with items that the caller may read. Clients take an empty page for the last one. Policies
/// are evaluated between the calls of `page`, so that the state is not locked meanwhile.
pub async fn readable<T: Item>(
    grant: &Grant,
    mut listing: Listing,
    page: impl Fn(&Listing) -> Page<T>,
) -> Page<T> {
    let mut revision = None;
    loop {
        let mut next = page(&listing);
        // A watch from the revision of the first page misses nothing.
        next.revision = *revision.get_or_insert(next.revision);
        grant.retain(&mut next.items, |item| item.is_readable(grant)).await;
        // The cursor must not name an item that was left out.
        if let (Some(cursor), Some(last)) = (next.cursor.as_mut(), next.items.last()) {
            *cursor = format!("after:{}", last.name());
        }
        match next.cursor.as_deref().and_then(|cursor| cursor.strip_prefix("after:")) {
            Some(after) if next.items.is_empty() => listing.after = Some(after.to_owned()),
            _ => return next,
        }
        tokio::task::yield_now().await;
    }
}

/// An item, and the version for its `ETag`.
pub type Found<T> = Result<(T, Option<u64>), Failure>;

/// Replies with the item of this name. If there is `missing`, a request can wait until it returns `None`.
pub async fn read<T: Serialize + Send>(
    State(api): State<Shared>,
    Path((project, name)): Path<(String, String)>,
    request: Request,
    find: fn(&ClusterState, &str, &str) -> Found<T>,
    missing: Option<fn(&T) -> Option<String>>,
) -> Result<Response, Failure> {
    let possible: &[&str] = match missing {
        None => &["linearizable", "min_revision", "timeout_ms"],
        Some(_) => &["wait", "linearizable", "timeout_ms", "min_revision"],
    };
    let parameters = Parameters::of(request.uri(), possible)?;
    let time = if missing.is_some() { wait(&parameters)? } else { None };
    api.at_least(&parameters).await?;
    let find = |state: &ClusterState| {
        let found = find(state, &project, &name);
        found.map(|(item, version)| (state.revision(), item, version))
    };
    let (mut revision, mut item, mut version) = api.find_newest_in(find).await?;
    if let (Some(missing), Some(time)) = (missing, time) {
        api.wait_until(time, |state| missing(&find(state).ok()?.1)).await?;
        (revision, item, version) = find(&api.consensus.replica().state())?;
    }
    Ok(conditions::tagged(answer(StatusCode::OK, revision, &item), version))
}

/// How long a request waits until the item exists, if it asks for that.
fn wait(parameters: &Parameters) -> Result<Option<Duration>, Failure> {
    let waits = match parameters.text("wait")? {
        None => false,
        Some("exists") => true,
        Some(_) => return Err(Failure::field("wait", "bad_format", "exists is allowed")),
    };
    let time = parameters.number("timeout_ms", 0, WAIT_MS_MAX)?.unwrap_or(WAIT_MS);
    Ok(waits.then_some(Duration::from_millis(time)))
}

impl Api {
    /// Calls `find` again with the leader's newest state if it finds nothing: the item may just have been
    /// created through another node.
    pub(super) async fn find_newest_in<T>(
        &self,
        find: impl Fn(&ClusterState) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let found = find(&self.consensus.replica().state());
        if !found.as_ref().is_err_and(|failure| failure.status == StatusCode::NOT_FOUND) {
            return found;
        }
        self.catch_up().await?;
        find(&self.consensus.replica().state())
    }
}

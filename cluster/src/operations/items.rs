//! How VMs, jobs, networks and named volumes are listed and read.

use blixard_api::{Page, ProjectName, ProjectStr};
use http::StatusCode;

use super::authz::Grant;
use super::options::{Freshness, Listing};
use super::{Api, Context, Failure, Replied, Reply, conditions};
use crate::state::{Resource, State as ClusterState};

/// Replies with a page of the items of a project.
pub async fn list<T: Item>(
    cx: &Context,
    listing: Listing,
    resource: fn(ProjectName) -> Resource,
    page: impl Fn(&Listing) -> Page<T>,
) -> Replied<Page<T>> {
    cx.api.at_least(listing.freshness).await?;
    let list = resource(cx.project.clone());
    let version = conditions::list_tag(&cx.api.consensus.replica().state(), &list, listing.after.as_deref());
    let page = readable(&cx.caller, listing, page).await;
    Ok(Reply::at(page.revision, page).tagged(version))
}

/// The first `limit` items, and where the next page begins when there are more.
pub fn page<T>(
    items: impl Iterator<Item = T>,
    limit: usize,
    revision: u64,
    name: impl Fn(&T) -> &String,
) -> Page<T> {
    let mut items: Vec<T> = items.take(limit.saturating_add(1)).collect();
    let more = items.len() > limit;
    items.truncate(limit);
    let cursor = items.last().filter(|_| more).map(|item| format!("after:{}", name(item)));
    Page { items, cursor, revision }
}

/// An item of a list.
pub trait Item {
    /// The name by which the list is ordered.
    fn name(&self) -> &str;

    /// Whether the caller may read it.
    fn is_readable(&self, grant: &Grant) -> bool;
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

/// Replies with the item that a request names.
pub async fn read<T>(
    cx: &Context,
    freshness: Freshness,
    find: fn(&ClusterState, &ProjectStr, &str) -> Found<T>,
) -> Replied<T> {
    cx.api.at_least(freshness).await?;
    let reply = |state: &ClusterState| {
        let (item, version) = find(state, &cx.project, &cx.name)?;
        Ok(Reply::at(state.revision(), item).tagged(version))
    };
    cx.api.find_newest_in(reply).await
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

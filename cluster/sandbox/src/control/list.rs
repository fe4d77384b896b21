//! Lists sandboxes, in pages.

use std::time::Instant;

use axum::Json;
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use blixard_api::endpoint;
use blixard_api::vm::VmView;
use jiff::Timestamp;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::Value;

use super::options;
use super::view::Found;
use crate::caller::Caller;
use crate::error::Error;
use crate::listings::{Entries, Position};
use crate::record::{self, State};

/// Most entries of a page.
const PAGE_MAX: usize = 100;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Query {
    metadata: Option<String>,
    state: Option<String>,
    order: Option<Order>,
    started_after: Option<String>,
    template: Option<String>,
    next_token: Option<String>,
    limit: Option<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Order {
    Asc,
    Desc,
}

pub fn position(vm: &VmView) -> Position {
    (vm.created_at_ms, vm.id)
}

pub async fn list(caller: Caller, uri: Uri) -> Result<Response, Error> {
    let query: Query = options::query(&uri)?;
    let page = Page {
        order: query.order.unwrap_or(Order::Desc),
        token: query.next_token.as_deref(),
        limit: query.limit,
    };
    page.of(&caller, &uri, matching(&caller, &query)).await
}

/// The list of older SDKs, which has no pages and no paused sandboxes.
pub async fn running(caller: Caller, uri: Uri) -> Result<Json<Vec<Value>>, Error> {
    let query = Query { state: Some("running".into()), ..options::query(&uri)? };
    Ok(Json(matching(&caller, &query).await?.into_iter().map(|(_, entry)| entry).collect()))
}

async fn matching(caller: &Caller, query: &Query) -> Result<Vec<(Position, Value)>, Error> {
    let state = |name| match name {
        "running" => Ok(State::Running),
        "paused" => Ok(State::Paused),
        _ => Err(Error::invalid("a state is running or paused")),
    };
    let states = query.state.as_deref().unwrap_or("running,paused").split(',').map(state);
    let states = states.collect::<Result<Vec<_>, _>>()?;
    let after = query.started_after.as_deref().map(str::parse::<Timestamp>).transpose();
    let after = after.map_err(|_| Error::invalid("startedAfter must be a time as in RFC 3339"))?;
    let after_ms = after.and_then(|time| u64::try_from(time.as_millisecond()).ok()).unwrap_or(0);
    let metadata = pairs(query.metadata.as_deref().unwrap_or_default());
    let all = caller.client.call(endpoint::ListVms.at([&caller.project])).await?.items;
    let entries = all.into_iter().filter_map(Found::of).filter_map(|found| {
        let state = record::state(&found.vm).filter(|state| states.contains(state))?;
        let fits = found.vm.created_at_ms >= after_ms
            && query.template.as_ref().is_none_or(|name| *name == found.record.template)
            && metadata.iter().all(|(key, value)| found.vm.spec.annotations.get(key) == Some(value));
        fits.then(|| (position(&found.vm), found.listed(state)))
    });
    Ok(entries.collect())
}

/// The SDKs percent-encode keys and values, and then encode the pairs as a form.
fn pairs(text: &str) -> Vec<(String, String)> {
    let decoded = |text: &str| {
        let mut only = form_urlencoded::parse(text.as_bytes());
        only.next().map(|(text, _)| text.into_owned()).unwrap_or_default()
    };
    form_urlencoded::parse(text.as_bytes()).map(|(key, value)| (decoded(&key), decoded(&value))).collect()
}

/// The page that a request asks for.
pub struct Page<'a> {
    pub order: Order,
    /// The position of the entry before it. The page is right even if that entry is gone.
    pub token: Option<&'a str>,
    pub limit: Option<usize>,
}

impl Page<'_> {
    /// `read` lists all entries. A further page has those that the first one has read, if that was just now.
    pub async fn of(
        self,
        caller: &Caller,
        uri: &Uri,
        read: impl Future<Output = Result<Vec<(Position, Value)>, Error>>,
    ) -> Result<Response, Error> {
        let Self { order, token, limit } = self;
        let compare = |a: &Position, b: &Position| if order == Order::Asc { a.cmp(b) } else { b.cmp(a) };
        let wrong = || Error::invalid("nextToken is not from an earlier page");
        let last = token.map(|token| position_in(token).ok_or_else(wrong)).transpose()?;
        let filters = uri.query().unwrap_or_default().split('&').filter(|it| !it.starts_with("nextToken="));
        let key = format!("{} {}?{}", caller.token, uri.path(), Vec::from_iter(filters).join("&"));
        let key = digest(&SHA256, key.as_bytes()).as_ref().to_vec();
        let (read_at, entries) = match caller.gateway.listings.take(&key).filter(|_| last.is_some()) {
            Some(known) => {
                // The key may have been revoked since.
                caller.client.call(endpoint::GetCaller.at([])).await?;
                known
            }
            None => {
                let (read_at, mut entries) = (Instant::now(), read.await?);
                entries.sort_by(|(a, _), (b, _)| compare(a, b));
                (read_at, Entries::from(entries))
            }
        };
        let begin = entries.partition_point(|(at, _)| last.is_some_and(|last| compare(at, &last).is_le()));
        let end = entries.len().min(begin + limit.unwrap_or(PAGE_MAX).clamp(1, PAGE_MAX));
        let shown = entries.get(begin..end).unwrap_or_default();
        let mut response = Json(Vec::from_iter(shown.iter().map(|(_, entry)| entry))).into_response();
        let next = shown.last().filter(|_| end < entries.len()).map(|((ms, id), _)| format!("{ms}-{id}"));
        if let Some(next) = next.and_then(|text| HeaderValue::try_from(text).ok()) {
            response.headers_mut().insert("x-next-token", next);
            caller.gateway.listings.keep(key, read_at, entries);
        }
        Ok(response)
    }
}

fn position_in(token: &str) -> Option<Position> {
    let (ms, id) = token.split_once('-')?;
    Some((ms.parse().ok()?, id.parse().ok()?))
}

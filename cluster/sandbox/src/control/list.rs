//! Lists sandboxes, in pages.

use axum::Json;
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use blixard_api::VmId;
use blixard_api::endpoint;
use blixard_api::vm::VmView;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use super::options;
use super::view::Found;
use crate::caller::Caller;
use crate::error::Error;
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

/// The position of a VM in a list.
pub type Position = (u64, VmId);

pub fn position(vm: &VmView) -> Position {
    (vm.created_at_ms, vm.id)
}

pub async fn list(caller: Caller, uri: Uri) -> Result<Response, Error> {
    let query: Query = options::query(&uri)?;
    let entries = matching(&caller, &query).await?;
    page(entries, query.order.unwrap_or(Order::Desc), query.next_token.as_deref(), query.limit)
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

/// Returns the entries after the position in `token`. A page is right even if that entry is gone.
pub fn page(
    mut entries: Vec<(Position, Value)>,
    order: Order,
    token: Option<&str>,
    limit: Option<usize>,
) -> Result<Response, Error> {
    let limit = limit.unwrap_or(PAGE_MAX).clamp(1, PAGE_MAX);
    let compare = |a: &Position, b: &Position| if order == Order::Asc { a.cmp(b) } else { b.cmp(a) };
    if let Some(token) = token {
        let last = token.split_once('-').and_then(|(ms, id)| Some((ms.parse().ok()?, id.parse().ok()?)));
        let last: Position = last.ok_or_else(|| Error::invalid("nextToken is not from an earlier page"))?;
        entries.retain(|(position, _)| compare(position, &last).is_gt());
    }
    entries.sort_by(|(a, _), (b, _)| compare(a, b));
    let has_more = entries.len() > limit;
    entries.truncate(limit);
    let next = entries.last().filter(|_| has_more).map(|((ms, id), _)| format!("{ms}-{id}"));
    let mut response = Json(entries.into_iter().map(|(_, entry)| entry).collect::<Vec<_>>()).into_response();
    if let Some(next) = next.and_then(|text| HeaderValue::try_from(text).ok()) {
        response.headers_mut().insert("x-next-token", next);
    }
    Ok(response)
}

//! Forks a sandbox.

use axum::Json;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use blixard_api::vm::{ForkVm, VmView};
use blixard_api::{ClientError, VmId, endpoint};
use futures::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use super::options::{self, Others};
use super::pending::{Pending, first_expiry};
use super::view::Found;
use crate::body::JsonBody;
use crate::caller::Caller;
use crate::error::Error;
use crate::record::{self, Record};

/// Most forks of one request.
const COUNT_MAX: usize = 100;

#[derive(Deserialize)]
pub struct Forks {
    timeout: Option<u64>,
    count: Option<usize>,
    #[serde(flatten)]
    others: Others,
}

/// All forks continue from the same moment. Each has its own result.
pub async fn fork(
    caller: Caller,
    Path(id): Path<String>,
    headers: HeaderMap,
    JsonBody(wanted): JsonBody<Forks>,
) -> Result<(StatusCode, Json<Vec<Value>>), Error> {
    options::refuse_others(&wanted.others)?;
    options::refuse_key(&headers)?;
    let (count, ttl_ms) = (wanted.count.unwrap_or(1), options::ttl_ms(wanted.timeout)?);
    if !(1..=COUNT_MAX).contains(&count) {
        return Err(Error::invalid(format!("the number of forks must be 1 to {COUNT_MAX}")));
    }
    let parent = Found::running(&caller, &id).await?;
    let request = |id, with| ForkVm {
        with,
        expiry: Some(first_expiry(ttl_ms, record::pauses(&parent.vm))),
        annotations: Some(Record { id, ..parent.record.clone() }.beside(record::metadata(&parent.vm))),
        ..of_sandbox(id)
    };
    let first = options::new_id()?;
    let mut made = vec![Ok(submit(&caller, parent.vm.id, request(first, None)).await?)];
    for _ in 1..count {
        made.push(submit(&caller, parent.vm.id, request(options::new_id()?, Some(first))).await);
    }
    let mut waits = Vec::new();
    for one in made {
        waits.push(ready(&caller, one, ttl_ms));
    }
    let mut results = Vec::new();
    // No fork is kept before all are ready, because the client may leave until then.
    for (pending, result) in join_all(waits).await {
        let result = match pending {
            Some(pending) => pending.settle(result).await,
            None => result,
        };
        results
            .push(result.map_or_else(|it| json!({ "error": it.to_json() }), |it| json!({ "sandbox": it })));
    }
    Ok((StatusCode::CREATED, Json(results)))
}

/// The request for a fork that is a sandbox. On another node it would have the same id, but an empty disk.
pub fn of_sandbox(id: VmId) -> ForkVm {
    ForkVm { isolated: true, waits_for_node: true, ..ForkVm::new(id, Some(record::vm_name(id))) }
}

pub async fn submit(caller: &Caller, of: VmId, request: ForkVm) -> Result<(Pending, VmView), ClientError> {
    let id = request.id;
    let send = |it: Caller| async move {
        it.client.call(endpoint::ForkVm.at((&it.project, &of.to_string())).json(&request)).await
    };
    Pending::submit(caller, id, send).await
}

async fn ready(
    caller: &Caller,
    made: Result<(Pending, VmView), ClientError>,
    ttl_ms: u64,
) -> (Option<Pending>, Result<Value, Error>) {
    match made {
        Ok((pending, vm)) => {
            let result = pending.ready(Some(vm), ttl_ms).await.and_then(|found| found.connection(caller));
            (Some(pending), result)
        }
        Err(error) => (None, Err(error.into())),
    }
}

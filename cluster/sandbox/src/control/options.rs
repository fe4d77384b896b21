//! Checks of options that several requests have.

use std::collections::BTreeMap;

use axum::http::{HeaderMap, Uri};
use blixard_api::VmId;
use blixard_api::client::{now_ms, random};
use blixard_api::expiry::TTL_MS;
use blixard_api::vm::VmView;
use ring::digest::{SHA256, digest};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::caller::Caller;
use crate::error::Error;

/// The timeout of a request that names none, in seconds.
pub const TIMEOUT_DEFAULT: u64 = 300;
pub const LEAVE_OUT: &str = "leave it out";

/// The members of a request that the gateway does not know.
pub type Others = BTreeMap<String, Value>;

/// Refuses unknown options, except empty ones, which ask for nothing.
pub fn refuse_others(others: &Others) -> Result<(), Error> {
    let is_empty = |value: &Value| match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.is_empty(),
        _ => false,
    };
    let set = others.iter().find(|(_, value)| !is_empty(value));
    set.map_or(Ok(()), |(name, _)| Err(Error::unsupported(&format!("the option {name:.100}"), LEAVE_OUT)))
}

/// Refuses to pause, resume or save a sandbox without its memory.
pub fn refuse_without_memory(memory: Option<bool>) -> Result<(), Error> {
    match memory {
        Some(false) => Err(Error::unsupported("the mode without memory", "use the mode \"full\"")),
        _ => Ok(()),
    }
}

/// Refuses other sizes for a sandbox that continues from the memory of this VM.
pub fn refuse_resize(vm: &VmView, vcpus: Option<u8>, memory_mib: Option<u32>) -> Result<(), Error> {
    if vcpus.is_some_and(|it| it != vm.spec.vcpus) || memory_mib.is_some_and(|it| it != vm.spec.memory_mib) {
        return Err(Error::unsupported("other sizes for a snapshot or a paused sandbox", "leave them out"));
    }
    Ok(())
}

/// The time to live for a timeout in seconds.
pub fn ttl_ms(timeout: Option<u64>) -> Result<u64, Error> {
    let ms = timeout.unwrap_or(TIMEOUT_DEFAULT).saturating_mul(1000).max(*TTL_MS.start());
    Some(ms).filter(|ms| TTL_MS.contains(ms)).ok_or_else(|| Error::invalid("the timeout is at most a year"))
}

pub fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Error> {
    let parsed = axum::extract::Query::try_from_uri(uri);
    parsed.map(|query| query.0).map_err(|error| Error::invalid(error.body_text()))
}

pub fn new_id() -> Result<VmId, Error> {
    Ok(VmId::from_parts(now_ms(), random()?))
}

/// The id that all repetitions of a request with an `Idempotency-Key` give their VM.
pub fn keyed_id(caller: &Caller, headers: &HeaderMap, request: &impl std::fmt::Debug) -> Option<VmId> {
    let key = headers.get(blixard_api::IDEMPOTENCY_HEADER)?;
    let text = format!("{} {key:?} {request:?}", caller.token);
    let bytes = *digest(&SHA256, text.as_bytes()).as_ref().first_chunk()?;
    Some(VmId::from_u128(u128::from_be_bytes(bytes)))
}

/// Refuses an idempotency key for a request whose repetition would create another VM.
pub fn refuse_key(headers: &HeaderMap) -> Result<(), Error> {
    match headers.get(blixard_api::IDEMPOTENCY_HEADER) {
        Some(_) => Err(Error::unsupported("an idempotency key for this request", LEAVE_OUT)),
        None => Ok(()),
    }
}

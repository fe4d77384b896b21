//! Decides when this node needs a new certificate, and when a change of the authority continues.

use std::time::Duration;

use super::authority::{NODE_VALID, RENEW_BEFORE, certify_vouched};
use super::certificate::validity;
use super::identity::Keys;
use super::{AuthError, vouch};
use crate::state::{State, TrustRecord};

/// Returns true if `keys` trust exactly the authorities of `trust`, and the one that signs at present has
/// signed their certificate.
fn follows(keys: &Keys, trust: &TrustRecord) -> Result<bool, AuthError> {
    let Some(signer) = trust.signer() else { return Ok(false) };
    let (_, _, signed) = validity(&keys.certificate_pem, &signer.certificate_pem)?;
    // A change that begins again may have a signer whose key is lost. Its next step removes no authority, so
    // a certificate of any of them is enough.
    let begins_again = trust.is_introducing() && trust.authorities.len() > 2;
    Ok((signed || begins_again) && keys.authorities_pem == trust.authorities_pem())
}

/// Returns new keys if `keys` do not follow `trust`, expire soon, or are not valid yet (a clock was ahead
/// when they were created). `new_key` creates the key of the new certificate. Apart from that, this
/// function is pure.
///
/// A node that replays its log, or has just joined, applies old versions of the trust. It must not return
/// to one of them: others may no longer trust its authority, and the node would trust none of the nodes
/// that it meets.
///
/// If the signer's key is still encrypted, the node learns a new authority and keeps its certificate. So an
/// authority can be replaced when its sealing key is lost.
///
/// # Errors
/// See [`AuthError`].
pub fn renewed(
    keys: &Keys,
    trust: &TrustRecord,
    now_ms: u64,
    new_key: impl FnOnce() -> Result<(String, String), AuthError>,
) -> Result<Option<Keys>, AuthError> {
    let older = trust.version < keys.identity.trust_version;
    let Some(signer) = trust.signer().filter(|_| !older && trust.cluster == keys.identity.cluster) else {
        return Ok(None);
    };
    let (begin, end, _) = validity(&keys.certificate_pem, &signer.certificate_pem)?;
    let [begin, end] = [begin, end].map(|time| u64::try_from(time).unwrap_or(0));
    let now = Duration::from_millis(now_ms);
    if follows(keys, trust)? && begin <= now.as_secs() && end >= now.saturating_add(RENEW_BEFORE).as_secs() {
        return Ok(None);
    }
    let mut next = keys.clone();
    next.authorities_pem = trust.authorities_pem();
    next.identity.trust_version = trust.version;
    if signer.sealed.is_some() && trust.is_introducing() && next.authorities_pem != keys.authorities_pem {
        return Ok(Some(next));
    }
    let public;
    (next.key_pem, public) = new_key()?;
    // With this signature others accept the new key before they have applied its announcement.
    let endorsements = vouch::endorse(keys, keys.identity.node, &public)?;
    next.certificate_pem =
        certify_vouched(trust, keys.identity.node, &public, now_ms, NODE_VALID, &endorsements)?;
    Ok(Some(next))
}

/// Returns the version of the trust that a node with these keys announces, or 0 if it does not
/// follow `trust`. Pure.
///
/// # Errors
/// See [`AuthError`].
pub fn followed(keys: &Keys, trust: &TrustRecord) -> Result<u64, AuthError> {
    Ok(if follows(keys, trust)? { trust.version } else { 0 })
}

/// Returns the next step of a change of the authority, once all nodes follow the present one. Pure.
pub fn next_trust(state: &State) -> Option<TrustRecord> {
    let trust = state.trust()?;
    let all_follow = state.nodes().all(|node| node.trust_version >= trust.version);
    trust.next_step().filter(|_| all_follow)
}

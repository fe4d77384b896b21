//! Keeps a restore of the state from reviving tokens that were revoked.

use crate::{ApiTokenRecord, Resource, State};

/// Precedes the digest of a suspended token. No secret has such a digest, so nodes refuse it.
const SUSPENDED: &str = "suspended:";

impl ApiTokenRecord {
    /// Whether it is refused until an operator confirms that it was not revoked.
    pub fn is_suspended(&self) -> bool {
        self.sha256.starts_with(SUSPENDED)
    }

    /// The digest of its secret, also while it is suspended.
    pub fn digest(&self) -> &str {
        self.sha256.strip_prefix(SUSPENDED).unwrap_or(&self.sha256)
    }

    /// The same token, valid.
    #[must_use]
    pub fn resumed(&self) -> Self {
        Self { sha256: self.digest().to_owned(), ..self.clone() }
    }
}

impl State {
    /// Orders the states of one cluster, also across restores.
    pub fn position(&self) -> (u64, u64) {
        (self.incarnation(), self.revision())
    }

    /// Outside the log: ends the tokens that have ended in `later`. Returns false, and changes nothing, if
    /// that is an earlier state or one of another cluster.
    pub fn take_revocations_from(&mut self, later: &Self) -> bool {
        let is_same = self.trust().zip(later.trust()).is_some_and(|(old, new)| old.cluster == new.cluster);
        if !is_same || later.position() < self.position() {
            return false;
        }
        for token in self.api_tokens().cloned().collect::<Vec<_>>() {
            match later.api_tokens.get(&token.name).filter(|new| new.digest() == token.digest()) {
                Some(new) => {
                    let sha256 = new.sha256.clone();
                    self.api_tokens.put(ApiTokenRecord { sha256, ..ApiTokenRecord::clone(&token) });
                }
                None => {
                    self.api_tokens.remove(&token.name);
                    self.note_version(Resource::ApiToken(token.name.clone()));
                }
            }
        }
        self.remove_join_tokens(|sha256| !later.join_tokens.contains_key(sha256));
        true
    }

    /// Outside the log: for a state that may lack revocations. A join token is easier to create again than
    /// to recognise, so these are removed.
    pub fn suspend_tokens(&mut self) {
        for token in self.api_tokens.edit_where(|token| !token.is_suspended()) {
            token.sha256.insert_str(0, SUSPENDED);
        }
        self.remove_join_tokens(|_| true);
    }

    fn remove_join_tokens(&mut self, has_ended: impl Fn(&String) -> bool) {
        for sha256 in self.join_tokens.keys().filter(|key| has_ended(key)).cloned().collect::<Vec<_>>() {
            self.join_tokens.remove(&sha256);
            self.note_version(Resource::JoinToken(sha256));
        }
    }
}

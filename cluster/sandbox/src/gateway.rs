//! What all requests share.

use std::sync::Arc;

use blixard_api::Client;
use blixard_api::client::Host;
use blixard_api::token::ApiToken;

use crate::holders::Holders;
use crate::listings::Listings;
use crate::seal::Key;
use crate::settings::{Settings, StartError};

/// The state of all routers.
pub type Shared = Arc<Gateway>;

pub struct Gateway {
    pub settings: Settings,
    pub key: Key,
    pub holders: Holders,
    /// By the digest of the token and the path with its filters.
    pub listings: Listings<Vec<u8>>,
    /// `HOST:PORT` of the node.
    node: String,
}

impl Gateway {
    pub fn new(mut settings: Settings) -> Result<Self, StartError> {
        let Host::Https(node, own_token) = &mut settings.node else {
            return Err(StartError::NoTokens(settings.node.to_string()));
        };
        *own_token = None;
        let node = node.clone();
        let key = Key::of_file(&settings.key_file).map_err(|source| StartError::Io {
            what: format!("cannot use the key file {}", settings.key_file.display()),
            source,
        })?;
        Ok(Self { settings, key, holders: Holders::default(), listings: Listings::default(), node })
    }

    /// A client with the rights of this token. The gateway has no other way to reach the node.
    pub fn client(&self, token: &ApiToken) -> Client {
        Client::new(Host::Https(self.node.clone(), Some(Box::new(token.0.clone()))))
    }
}

//! Finds the addresses of servers behind a proxy, once for each server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;

/// How long to look for the addresses. In some networks only the proxy finds them.
const LOOKUP_TIME: Duration = Duration::from_secs(2);

type Found = Arc<OnceCell<Vec<SocketAddr>>>;

/// The results by host name.
#[derive(Default)]
pub(crate) struct Lookups(Mutex<BTreeMap<String, Found>>);

impl Lookups {
    /// Returns the addresses that this host knows, with the port 0.
    pub async fn find(&self, host: &str) -> Vec<SocketAddr> {
        let known = Arc::clone(self.0.lock().await.entry(host.to_owned()).or_default());
        let lookup = || async {
            let found = timeout(LOOKUP_TIME, lookup_host((host, 0))).await;
            found.map_or(vec![], |found| found.map_or(vec![], Iterator::collect))
        };
        known.get_or_init(lookup).await.clone()
    }
}

//! The file with the VMs and name servers that were known last. The server uses it after a restart, until the
//! node responds.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::known::Known;
use crate::reach::Reach;
use crate::table::Vm;

/// Pause after each write, so that changes are written in batches.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    vms: Vec<Vm>,
    reach: Reach,
    servers: Vec<SocketAddr>,
}

/// Reads what was stored.
///
/// # Errors
/// The file is missing or not readable.
pub fn load(file: &Path) -> io::Result<Known> {
    let stored: Stored = serde_json::from_slice(&std::fs::read(file)?)?;
    let known = Known::default();
    known.change(|table| {
        *table = stored.vms.into_iter().collect();
        table.reach = stored.reach;
        true
    });
    known.set_servers(stored.servers);
    Ok(known)
}

/// Stores each change until the future is dropped.
pub async fn keep(file: &Path, known: &Known) {
    let mut logged = String::new();
    loop {
        known.changed.notified().await;
        let stored = {
            let table = known.table();
            Stored {
                vms: table.vms().cloned().collect(),
                reach: table.reach.clone(),
                servers: known.servers(),
            }
        };
        let path = file.to_owned();
        let written = tokio::task::spawn_blocking(move || write(&path, &stored)).await;
        let error = match written {
            Ok(Ok(())) => String::new(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        if error != logged && !error.is_empty() {
            tracing::warn!(file = %file.display(), "cannot store names for the next start: {error}");
        }
        logged = error;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Replaces the file as a whole.
fn write(file: &Path, stored: &Stored) -> io::Result<()> {
    blixard_util::file::replace(file, 0o666, &serde_json::to_vec(stored)?)
}

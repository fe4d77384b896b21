//! Serves the VMs of a host that have Docker's socket. Their node connects for each of their clients, and
//! first says for whom.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_api::client::{Client, Host};
use blixard_api::docker_socket::Greeting;
use blixard_util::locks::ignore_poison;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

use crate::gateway::{Caller, Settings};
use crate::server::Server;

/// Longest greeting in bytes.
const GREETING_MAX: u64 = 4096;
/// How long the server of a VM outlasts its last connection. A client may come back for the result of `exec`.
const KEPT: Duration = Duration::from_secs(600);
/// Pause after a connection could not be accepted, for example because no descriptor was left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The server of each VM, and the timer that removes it.
type Servers = Mutex<BTreeMap<Greeting, (Arc<Server>, Option<tokio::task::AbortHandle>)>>;

/// Serves the connections of a node. VMs share nothing here, not even those of one project.
pub async fn serve_guests(listener: UnixListener) -> ! {
    let servers = Arc::new(Servers::default());
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(serve(Arc::clone(&servers), stream))),
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn serve(servers: Arc<Servers>, stream: UnixStream) -> Option<()> {
    let (mut stream, mut line) = (BufReader::new(stream), String::new());
    (&mut stream).take(GREETING_MAX).read_line(&mut line).await.ok()?;
    let vm: Greeting = serde_json::from_str(&line).ok()?;
    let new = || {
        let client = Client::new(Host::ForVm(Box::new(vm.clone())));
        let (project, caller) = (vm.project.clone(), Caller::Guest { read_only: vm.read_only });
        (Arc::new(Server::new(Settings { client, project, caller, shared_volumes: false })), None)
    };
    let server = Arc::clone(&ignore_poison(servers.lock()).entry(vm.clone()).or_insert_with(new).0);
    server.serve(stream).await;
    drop(server);
    let mut all = ignore_poison(servers.lock());
    let (_, timer) = all.get_mut(&vm)?;
    timer.replace(tokio::spawn(forget(Arc::clone(&servers), vm)).abort_handle())?.abort();
    Some(())
}

async fn forget(servers: Arc<Servers>, vm: Greeting) {
    tokio::time::sleep(KEPT).await;
    let mut all = ignore_poison(servers.lock());
    if all.get(&vm).is_some_and(|(server, _)| Arc::strong_count(server) == 1) {
        all.remove(&vm);
    }
}

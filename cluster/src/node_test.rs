//! A whole node in this process, for faults that a test cannot cause in another process.

use std::io;
use std::sync::atomic::Ordering;

use redb::{Database, DatabaseError, StorageBackend};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

use super::config::Options;
use super::*;
use crate::raft::bad_disk::BadDisk;
use crate::raft::log_store::Writer;
use crate::raft::writes::WRITE_MAX;

/// A folder whose log has its journal on a bad disk. The state is written as usual.
struct BadJournal(Folder, BadDisk);

impl Storage for BadJournal {
    fn open(&self, name: &str, cache_bytes: usize) -> Result<Database, DatabaseError> {
        self.0.open(name, cache_bytes)
    }

    fn journal(&self) -> io::Result<(Box<dyn StorageBackend>, usize)> {
        self.1.journal()
    }

    fn run(&self, writer: Writer) -> io::Result<()> {
        self.0.run(writer)
    }
}

#[tokio::test]
async fn a_node_ends_with_the_reason_when_a_write_to_its_log_hangs() {
    // Otherwise the node would record the run of all tests in its folder.
    process::tests::shared_run();
    let folder = TempDir::new().unwrap();
    let options = Options {
        state: Some(folder.path().join("state")),
        agent: Some(folder.path().join("agent.sock")),
        socket: Some(folder.path().join("api.sock")),
        init: Some(folder.path().join("init")),
        name: Some("one".into()),
        network_v4: Some("10.88.0.1/16".into()),
        resolvers: vec![std::net::IpAddr::from([192, 0, 2, 1])],
        ..Options::default()
    };
    let config = options.complete().unwrap();
    let (disk, stop, ready) = (BadDisk::default(), CancellationToken::new(), Notify::new());
    let storage = |path: &Path| Folder::make(path).map(|folder| BadJournal(folder, disk.clone()));
    let mut node = Box::pin(start(&config, storage, 0, &stop, || ready.notify_one()));
    let write = async {
        ready.notified().await;
        disk.hangs.store(true, Ordering::SeqCst);
        let mut client = UnixStream::connect(&config.socket).await.unwrap();
        let request = "POST /v1/nodes/one:cordon HTTP/1.1\r\nhost: node\r\n\
            content-type: application/json\r\ncontent-length: 2\r\n\r\n{}";
        client.write_all(request.as_bytes()).await.unwrap();
        while !disk.has_hung.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        client
    };
    let _client = tokio::select! {
        ended = &mut node => panic!("the node has ended too early: {ended:?}"),
        client = write => client,
    };
    // Only now, because a paused clock does not wait for the writes that work.
    tokio::time::pause();
    let ended = tokio::time::timeout(WRITE_MAX * 3, node).await;
    disk.hangs.store(false, Ordering::SeqCst);
    stop.cancel();
    assert!(matches!(ended, Ok(Err(NodeError::Hangs))), "{ended:?}");
}

//! Tests of client and server with each other, and with nbdcopy and nbdkit.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use tempfile::NamedTempFile;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Command;
use tokio::task::JoinHandle;

use super::*;
use crate::disk::Disk;
use crate::moves::source::log::LogCopy;

const MIB: u64 = 1 << 20;
const SIZE: u64 = 48 * MIB;

fn blank(size: u64) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    file.as_file().set_len(size).unwrap();
    file
}

fn fill(file: &NamedTempFile, offset: u64, length: u64, seed: u8) {
    let pattern: Vec<u8> = (1..=251).map(|byte: u8| byte.wrapping_mul(seed)).collect();
    let length = usize::try_from(length).unwrap();
    file.as_file().write_all_at(&pattern.repeat(length / 251 + 1)[..length], offset).unwrap();
}

/// More data than one batch of the verification, single blocks, written zeros, holes, and a last byte.
fn original() -> NamedTempFile {
    let file = blank(SIZE);
    fill(&file, 4096, 34 * MIB, 1);
    fill(&file, 36 * MIB, 4 * MIB, 0);
    (0..300).for_each(|number| fill(&file, 41 * MIB + number * 8192 + 5, 9, 3));
    fill(&file, SIZE - 1, 1, 5);
    file
}

fn opened(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

fn disk(file: &NamedTempFile) -> Arc<Disk> {
    Arc::new(cached(file))
}

fn used_mib(file: &NamedTempFile) -> u64 {
    file.as_file().metadata().unwrap().blocks() * 512 / MIB
}

#[track_caller]
fn assert_equal(one: &NamedTempFile, other: &NamedTempFile) {
    assert!(std::fs::read(one).unwrap() == std::fs::read(other).unwrap(), "the files differ");
}

fn cached(file: &NamedTempFile) -> Disk {
    Disk::new(opened(file.path())).unwrap()
}

fn with_direct_reads(file: &NamedTempFile) -> Disk {
    Disk::with_direct_reads(opened(file.path()), opened(file.path())).unwrap()
}

/// Like a device. Both descriptors share their flags, so writes are direct too.
fn direct(file: &NamedTempFile) -> Disk {
    let file = opened(file.path());
    Disk::with_direct_reads(file.try_clone().unwrap(), file).unwrap()
}

async fn served(disk: Disk, size_max: Option<u64>) -> (Client, JoinHandle<io::Result<()>>) {
    let (near, far) = UnixStream::pair().unwrap();
    let server = tokio::spawn(serve(far, disk, size_max));
    (Client::connect(Box::new(near), Arc::default()).await.unwrap(), server)
}

/// Copies a file, and then what has changed in it.
async fn copy_twice(from: &NamedTempFile, to: &NamedTempFile, mut client: Client) {
    client.copy(&disk(from), SIZE, vec![(0, SIZE)], Zeros::Skip).await.unwrap();
    client.flush().await.unwrap();
    assert_equal(from, to);
    assert_eq!(used_mib(to), 35);
    fill(from, MIB, 10 * MIB, 0);
    fill(from, 45 * MIB + 7, 100, 7);
    let changed = vec![(45 * MIB + 7, 100), (MIB, 10 * MIB), (2 * MIB, MIB)];
    client.copy(&disk(from), SIZE, changed, Zeros::Punch).await.unwrap();
    client.finish().await.unwrap();
    assert_equal(from, to);
    assert_eq!(used_mib(to), 25);
}

#[tokio::test]
async fn holes_stay_holes_and_a_piece_that_became_zero_is_punched() {
    for open in [cached, with_direct_reads, direct] {
        let (from, to) = (original(), blank(SIZE));
        let (client, server) = served(open(&to), None).await;
        copy_twice(&from, &to, client).await;
        server.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn direct_reads_find_unflushed_writes_and_an_odd_size_uses_the_page_cache() {
    for (size, alignment) in [(SIZE, 4096), (SIZE + 1, 1)] {
        let (from, to) = (original(), blank(size));
        fill(&from, size - 1, 1, 7);
        from.as_file().set_modified(UNIX_EPOCH).unwrap();
        let ((mut client, _server), source) =
            (served(cached(&to), None).await, Arc::new(with_direct_reads(&from)));
        assert_eq!(source.alignment(), alignment);
        client.copy(&source, size, vec![(0, size)], Zeros::Skip).await.unwrap();
        client.finish().await.unwrap();
        assert_equal(&from, &to);
    }
}

#[tokio::test]
async fn zeros_are_allocated_if_the_client_forbids_a_hole() {
    for open in [cached, with_direct_reads, direct] {
        for (flags, used) in [(0, 0), (NO_HOLE, 3)] {
            let ((mut near, far), to) = (UnixStream::pair().unwrap(), blank(4 * MIB));
            fill(&to, MIB, MIB, 1);
            let _server = tokio::spawn(serve(far, open(&to), None));
            handshake::connect(&mut near).await.unwrap();
            // Between nodes, a request covers at most one piece.
            for offset in [0, MIB, 2 * MIB] {
                let request =
                    Request { flags, command: command::WRITE_ZEROES, cookie: 1, offset, length: 1 << 20 };
                near.write_all(&request.encode()).await.unwrap();
                let mut reply = [0; 16];
                near.read_exact(&mut reply).await.unwrap();
                assert_eq!(reply[4..8], [0; 4], "the reply has an error");
            }
            assert_eq!(used_mib(&to), used);
            assert_equal(&to, &blank(4 * MIB));
        }
    }
}

#[tokio::test]
async fn a_flush_fails_if_the_disk_returns_other_bytes() {
    let to = blank(MIB);
    let (mut client, _server) = served(Disk::new(opened(to.path())).unwrap(), None).await;
    client.write(8192, b"written").await.unwrap();
    // A copy without ranges sends what the client has buffered.
    client.copy(&disk(&to), MIB, Vec::new(), Zeros::Skip).await.unwrap();
    while std::fs::read(&to).unwrap()[8192] == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    to.as_file().write_all_at(b"W", 8192).unwrap();
    assert!(matches!(client.flush().await, Err(CopyError::Refused(errno::IO))));
}

#[tokio::test]
async fn requests_beyond_the_disk_change_nothing() {
    let to = blank(MIB);
    for (offset, size) in [(MIB - 1, MIB), (u64::MAX, MIB), (MIB, 2 * MIB)] {
        let (mut client, _server) = served(Disk::new(opened(to.path())).unwrap(), None).await;
        client.resize(size).await.unwrap();
        client.write(offset, b"far").await.unwrap();
        assert!(matches!(client.flush().await, Err(CopyError::Refused(errno::INVALID))));
    }
    assert_equal(&to, &blank(MIB));
}

#[tokio::test]
async fn a_damaged_stream_ends_the_connection_with_the_reason() {
    let long = Request { flags: 0, command: command::WRITE, cookie: 1, offset: 0, length: u32::MAX }.encode();
    for (bytes, reason) in [(vec![9; 28], "wrong magic number"), (long, "too long")] {
        let ((mut near, far), to) = (UnixStream::pair().unwrap(), blank(MIB));
        let server = tokio::spawn(serve(far, Disk::new(opened(to.path())).unwrap(), None));
        handshake::connect(&mut near).await.unwrap();
        near.write_all(&bytes).await.unwrap();
        assert!(server.await.unwrap().unwrap_err().to_string().contains(reason));
        assert_eq!(near.read(&mut [0]).await.unwrap_or(0), 0);
    }
}

#[tokio::test]
async fn the_copy_of_a_log_follows_growth_rewrites_and_truncation() {
    let (from, to) = (blank(0), blank(0));
    let (mut client, _server) = served(Disk::new(opened(to.path())).unwrap(), Some(MIB)).await;
    let mut copy = LogCopy::default();
    // The new length, and a range with its content.
    let changes =
        [(300_001, 0, 300_001, 1), (400_000, 300_001, 10, 3), (400_000, 0, 70_000, 0), (5, 0, 5, 7)];
    for (size, offset, length, seed) in changes.into_iter().chain([(500_000, 499_999, 1, 9), (0, 0, 0, 1)]) {
        from.as_file().set_len(size).unwrap();
        fill(&from, offset, length, seed);
        copy.update(&disk(&from), &mut client).await.unwrap();
        client.flush().await.unwrap();
        assert_equal(&from, &to);
    }
}

#[tokio::test]
async fn the_copy_of_a_log_follows_data_between_holes_and_data_that_becomes_a_hole() {
    let (from, to) = (blank(MIB), blank(0));
    let (mut client, _server) = served(cached(&to), Some(MIB)).await;
    let mut copy = LogCopy::default();
    for offsets in [[0, 500_000], [65_535, MIB - 9], [500_000, 700_000]] {
        for size in [0, MIB] {
            from.as_file().set_len(size).unwrap();
        }
        for offset in offsets {
            fill(&from, offset, 9, 3);
        }
        copy.update(&disk(&from), &mut client).await.unwrap();
        client.flush().await.unwrap();
        assert_equal(&from, &to);
    }
}

#[tokio::test]
async fn nbdcopy_writes_to_the_server_and_reads_from_it() {
    if !blixard_needs::program("nbdcopy") {
        return;
    }
    let (folder, from, to, back) = (tempfile::tempdir().unwrap(), original(), blank(SIZE), blank(0));
    fill(&to, 46 * MIB, MIB, 9);
    let socket = folder.path().join("socket");
    let (listener, uri) =
        (UnixListener::bind(&socket).unwrap(), format!("nbd+unix:///?socket={}", socket.display()));
    for [source, target] in [[from.path(), Path::new(&uri)], [Path::new(&uri), back.path()]] {
        let mut nbdcopy = Command::new("nbdcopy").arg("--flush").args([source, target]).spawn().unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        serve(stream, with_direct_reads(&to), None).await.unwrap();
        assert!(nbdcopy.wait().await.unwrap().success());
    }
    assert_equal(&from, &to);
    assert_equal(&from, &back);
}

/// Starts nbdkit with these arguments, and connects to it.
async fn nbdkit(folder: &Path, arguments: &[&str]) -> (Client, tokio::process::Child) {
    let socket = folder.join("socket");
    let mut command = Command::new("nbdkit");
    let child = command.arg("-f").arg("-U").arg(&socket).args(arguments).kill_on_drop(true).spawn().unwrap();
    for _ in 0..3000 {
        if let Ok(stream) = UnixStream::connect(&socket).await {
            return (Client::connect(Box::new(stream), Arc::default()).await.unwrap(), child);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("nbdkit does not listen");
}

#[tokio::test]
async fn the_client_copies_to_nbdkit_and_understands_its_full_disk() {
    if !blixard_needs::program("nbdkit") {
        return;
    }
    let (folders, from, to) = ([(); 2].map(|()| tempfile::tempdir().unwrap()), original(), blank(SIZE));
    let (client, _server) = nbdkit(folders[0].path(), &["file", to.path().to_str().unwrap()]).await;
    copy_twice(&from, &to, client).await;

    let full = ["--filter=error", "memory", "48M", "error-pwrite=ENOSPC", "error-pwrite-rate=100%"];
    let (mut client, _server) = nbdkit(folders[1].path(), &full).await;
    client.write(0, b"too much").await.unwrap();
    assert!(matches!(client.flush().await, Err(CopyError::NoRoom)));
}

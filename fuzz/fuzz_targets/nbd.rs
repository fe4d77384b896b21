//! The server to which the source of a move writes a disk.
#![no_main]

use std::io::Cursor;

use blixard_node::moves::disk::Disk;
use blixard_node::moves::nbd::serve;
use libfuzzer_sys::fuzz_target;

const SIZE: u64 = 1 << 20;
/// The client's flags, and the option `NBD_OPT_EXPORT_NAME` without a name. Requests follow it.
const HANDSHAKE: &[u8] = b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0";

fuzz_target!(|input: (bool, &[u8])| {
    let (skips_handshake, bytes) = input;
    let bytes = [if skips_handshake { HANDSHAKE } else { &[] }, bytes].concat();
    let file = tempfile::tempfile().unwrap();
    file.set_len(SIZE).unwrap();
    let disk = Disk::new(file.try_clone().unwrap()).unwrap();
    let stream = tokio::io::join(Cursor::new(bytes), tokio::io::sink());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(serve(stream, disk, None)).ok();
    drop(runtime);
    assert_eq!(file.metadata().unwrap().len(), SIZE);
});

//! Fuzzes uploads of sparse disks: any stream must be unpacked or refused, within the size of the volume.
#![no_main]

use libfuzzer_sys::fuzz_target;

const MOST: u64 = 4 << 20;

fuzz_target!(|data: &[u8]| {
    let (disk, mut source) = (tempfile::tempfile().unwrap(), data);
    let _ = blixard_images::extents::unpack(&mut source, &disk, MOST, &mut |_| Ok(()));
    assert!(disk.metadata().unwrap().len() <= MOST);
});

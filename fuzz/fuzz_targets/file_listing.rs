//! Fuzzes the listing of files that a client offers to a guest.
#![no_main]

use blixard_copy::delivery::{Delivery, READ_ONLY, Step, WRITABLE};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: (bool, &[u8])| {
    let (is_read_only, listing) = input;
    let top = tempfile::tempdir().unwrap();
    let [own, other] = ["copy", "other"].map(|name| top.path().join(name));
    std::fs::create_dir_all(own.join("d")).unwrap();
    for file in [&own.join("d/f"), &other] {
        std::fs::write(file, "data").unwrap();
    }
    let store = if is_read_only { READ_ONLY } else { WRITABLE }.into();
    let offer = Delivery { step: Step::Offer, store, subpath: "copy".into(), digest: "0".into() };
    let mut answer = Vec::new();
    if offer.run(top.path(), listing, &mut answer).is_ok() {
        assert!(answer.len() < listing.iter().filter(|byte| **byte == 0).count(), "one byte for each file");
    }
    assert_eq!(std::fs::read(other).unwrap(), b"data");
    assert!(is_read_only || own.join("d/f").exists(), "an offer has deleted a file of the guest");
});

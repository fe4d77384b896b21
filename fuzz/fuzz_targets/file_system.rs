//! Fuzzes the replies of a virtiofsd.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| blixard_vmm::hostile::run("file_system", data));

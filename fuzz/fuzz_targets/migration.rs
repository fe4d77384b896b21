//! Fuzzes the receiver of a migration stream from another host.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| blixard_vmm::hostile::run("migration", data));

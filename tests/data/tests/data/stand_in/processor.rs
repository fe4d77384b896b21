//! The processors of hosts and guests. A guest without a baseline has RDSEED.

use std::fs;
use std::process::ExitCode;

use blixard_vmm_api::cpu::{CpuBaseline, CpuFeatures};

use crate::harness::enclosure::FOLDER;

pub fn processor(has_rdseed: bool) -> CpuBaseline {
    let leaf = CpuFeatures { leaf: 7, subleaf: 0, bits: [0, 1 | u32::from(has_rdseed) << 18, 0, 0] };
    CpuBaseline { vendor: "StandIn".into(), features: vec![leaf], ..CpuBaseline::default() }
}

/// Prints the file `processor` of this host. Without that file, the host's features are unknown.
pub fn print_processor() -> ExitCode {
    let own = fs::read("/proc/sys/kernel/random/boot_id").unwrap();
    let is_own = |host: &u32| fs::read(format!("{FOLDER}/{host}/run/boot-id")).is_ok_and(|id| id == own);
    let text =
        (1..=9).find(is_own).and_then(|it| fs::read_to_string(format!("{FOLDER}/{it}/processor")).ok());
    text.inspect(|text| println!("{text}")).map_or(ExitCode::FAILURE, |_| ExitCode::SUCCESS)
}

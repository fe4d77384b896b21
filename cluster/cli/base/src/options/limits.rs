//! Options of `run` and `update` that limit the disk and network traffic of a VM.

use blixard_api::limits::Limits;
use blixard_manifest::syntax::limits::{Limit, parse_count, parse_rate};
use clap::Args;
use serde_json::{Map, Value, json};

/// Limits for the disk and network traffic of a VM.
#[derive(Debug, Args)]
pub struct LimitOptions {
    /// Most that each disk reads and writes per second, for example 50MB, or `none`
    ///
    /// A rate is in bytes (50MB, with powers of 1024) or in bits (100Mbit, with powers of 1000). The lowest
    /// limit is 1MB. New VMs have none.
    #[arg(long, value_name = "RATE", value_parser = parse_rate, help_heading = "Machine")]
    pub disk_bps: Option<Limit>,
    /// Most reads and writes of each disk per second, for example 500, or `none`
    ///
    /// The lowest limit is 100. New VMs have none.
    #[arg(long, value_name = "N", value_parser = parse_count, help_heading = "Machine")]
    pub disk_iops: Option<Limit>,
    /// Most that the VM sends, and most that it receives, per second, for example 100Mbit, or `none`
    ///
    /// A rate is in bytes (50MB, with powers of 1024) or in bits (100Mbit, with powers of 1000). The lowest
    /// limit is 1Mbit. New VMs have none.
    #[arg(long, value_name = "RATE", value_parser = parse_rate, help_heading = "Network")]
    pub net_bps: Option<Limit>,
}

impl LimitOptions {
    /// The limits of a new VM.
    pub fn limits(&self) -> Limits {
        let number = |limit: Option<Limit>| limit.and_then(|Limit(number)| number);
        Limits {
            disk_bps: number(self.disk_bps),
            disk_iops: number(self.disk_iops),
            net_bps: number(self.net_bps),
        }
    }

    /// The merge patch that changes the given limits and keeps the others. `None` if none is given.
    pub fn patch(&self) -> Option<Value> {
        let given = [("disk_bps", self.disk_bps), ("disk_iops", self.disk_iops), ("net_bps", self.net_bps)];
        let members: Map<String, Value> =
            given.into_iter().filter_map(|(name, limit)| Some((name.to_owned(), json!(limit?.0)))).collect();
        (!members.is_empty()).then_some(Value::Object(members))
    }
}

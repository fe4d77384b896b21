//! blixard-bench: benchmarks; each prints a table and writes JSON.
//!
//! * [`boot`]: time from a request until the guest is ready, split by step
//! * [`vmm`]: the VMM compared with Firecracker
//! * [`place`]: placements per second
//! * [`node`]: memory and start of a node with many VMs, and whether it slows down over time
//! * [`many`]: commands, endpoints and SDK calls with 1, 100 and 5,000 things
//! * [`stats`]: `stats` for many real VMs
//! * [`pull`]: pull of an image, compared with `skopeo copy`
//! * [`import`]: import of an archive with many files, compared with `tar -x`
//! * [`raft`]: writes and reads of three voters, and the failover after the leader is killed
//! * [`table`], [`compare`]: samples, medians, tables, JSON
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

mod boot;
mod commands;
mod compare;
mod import;
mod many;
mod node;
mod place;
mod pull;
mod raft;
mod stats;
mod table;
mod vmm;

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Benchmarks of Blixard.
#[derive(Debug, Parser)]
#[command(name = "blixard-bench", version)]
struct Arguments {
    /// Folder for JSON results.
    #[arg(long, global = true, default_value = "target/bench")]
    out: PathBuf,
    #[command(subcommand)]
    bench: Bench,
}

#[derive(Debug, Subcommand)]
enum Bench {
    /// Time from a request until the guest is ready, split by step. Needs a running node with the image.
    Boot(boot::Options),
    /// Time from a request to the first byte of a minimal guest. Run it under a new `blixard dev`.
    Start(boot::native::Options),
    /// The VMM, compared with Firecracker if it is given: start, whole life, rate, memory. Needs /dev/kvm.
    Vmm(vmm::Options),
    /// Boot of a stock kernel up to its init, compared with Firecracker if it is given. Needs a /dev/kvm that
    /// runs Linux.
    Kernel(vmm::kernel::Options),
    /// Disk and network of a stock kernel, compared with Firecracker if it is given. Needs a /dev/kvm that
    /// runs Linux.
    Io(vmm::throughput::Options),
    /// Placements per second, and the time of one. Needs no node.
    Place(place::Options),
    /// Pull and import of an image of 1 GiB, compared with `skopeo copy`. Starts registry and node itself.
    /// Needs docker-registry, skopeo and curl.
    Pull(pull::Options),
    /// Import of an archive with 200,000 small files, compared with `tar -x`. Starts the node itself.
    Import(import::Options),
    /// Durable writes, linearizable reads and failover of three voters, which it starts on this machine.
    Raft(raft::Options),
    /// A cluster of 200 simulated hosts with 50,000 VMs: an idle leader, a start, a lost host and a new
    /// leader. Starts the voters itself.
    Hosts(raft::hosts::Options),
    /// Writes per second of three voters, compared with nodes without audit log, and without metrics and
    /// logs. Needs a node that is built with the feature `comparisons`.
    Costs(raft::costs::Options),
    /// Memory and start of one node with 10,000 VMs, and a million VMs created and deleted. Starts the node
    /// itself.
    Node(node::Options),
    /// Commands, endpoints and SDK calls with 1, 100 and 5,000 things. Starts the nodes itself. Run it
    /// through `bench/many.sh`, which adds a host for `compose`.
    Many(many::Options),
    /// `stats` for 1,000 real VMs with small guests, compared with `ps`. Run it as the command of a new
    /// `blixard dev`: it raises the overcommit of that node.
    Stats(stats::Options),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let out = &arguments.out;
    let result: Result<(), Box<dyn Error>> = match &arguments.bench {
        Bench::Boot(options) => {
            boot::run(options).and_then(|t| Ok(t.show_and_write(out, "boot")?)).map_err(Into::into)
        }
        Bench::Start(options) => boot::native::run(options, out),
        Bench::Vmm(options) => {
            vmm::run(options, out).and_then(|t| Ok(t.show_and_write(out, "vmm")?)).map_err(Into::into)
        }
        Bench::Kernel(options) => vmm::kernel::run(options, out)
            .and_then(|t| Ok(t.show_and_write(out, "kernel")?))
            .map_err(Into::into),
        Bench::Io(options) => vmm::throughput::run(options, out)
            .and_then(|t| Ok(t.show_and_write(out, "io")?))
            .map_err(Into::into),
        Bench::Place(options) => {
            place::run(options).and_then(|t| Ok(t.show_and_write(out, "place")?)).map_err(Into::into)
        }
        Bench::Pull(options) => {
            pull::compare(options).and_then(|t| Ok(t.show_and_write(out, "pull")?)).map_err(Into::into)
        }
        Bench::Import(options) => {
            import::compare(options).and_then(|t| Ok(t.show_and_write(out, "import")?)).map_err(Into::into)
        }
        Bench::Many(options) => many::run(options, out).map_err(Into::into),
        Bench::Stats(options) => {
            stats::run(options).and_then(|t| Ok(t.show_and_write(out, "stats")?)).map_err(Into::into)
        }
        Bench::Raft(options) => raft::run(options, out).map_err(Into::into),
        Bench::Hosts(options) => raft::hosts::run(options, out).map_err(Into::into),
        Bench::Costs(options) => raft::costs::run(options, out).map_err(Into::into),
        Bench::Node(options) => node::run(options, out).map_err(Into::into),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            table::complain(error.as_ref());
            ExitCode::FAILURE
        }
    }
}

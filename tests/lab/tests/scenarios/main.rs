//! System tests. Each scenario gets new hosts, in the lab or in the rig: see `tests/lab/README.md`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, clippy::print_stdout)]

mod access;
mod addresses;
mod background;
mod builds;
mod cluster;
mod commit;
mod compose_data;
mod control_plane;
mod disks;
mod docker_socket;
mod echo;
mod emulator;
mod files;
mod first_hour;
mod folders;
mod from_nix;
mod guest;
mod kernels;
mod lifecycle;
mod locks;
mod mesh;
mod mishaps;
mod mounts;
mod move_faults;
mod moves;
mod nat;
mod networks;
mod partitions;
mod paths;
mod place;
mod process;
mod release;
mod rollouts;
mod sandboxes;
mod saved_files;
mod scenario;
mod secrets;
mod sharing;
mod sites;
mod sizes;
mod standbys;
mod suspension;
mod systemd;
mod terminal;
mod upgrade;
mod warm;
mod websocket;
mod witness;
mod workers;
mod workload;

use std::process::ExitCode;

use libtest_mimic::Arguments;

use place::Place;
use scenario::Scenario;

const ALL: &[&[Scenario]] = &[
    access::ALL,
    background::ALL,
    builds::ALL,
    cluster::ALL,
    commit::ALL,
    compose_data::ALL,
    control_plane::ALL,
    disks::ALL,
    docker_socket::ALL,
    files::ALL,
    folders::ALL,
    kernels::ALL,
    mounts::ALL,
    move_faults::ALL,
    moves::ALL,
    first_hour::compose::ALL,
    first_hour::docker::ALL,
    first_hour::incus::ALL,
    first_hour::jobs::ALL,
    first_hour::kubectl::ALL,
    first_hour::volumes::ALL,
    from_nix::ALL,
    guest::ALL,
    lifecycle::ALL,
    locks::ALL,
    addresses::ALL,
    mesh::ALL,
    mishaps::ALL,
    networks::ALL,
    partitions::ALL,
    paths::ALL,
    process::ALL,
    release::ALL,
    rollouts::ALL,
    sandboxes::ALL,
    saved_files::ALL,
    secrets::ALL,
    sharing::ALL,
    sites::ALL,
    nat::ALL,
    sizes::ALL,
    standbys::ALL,
    suspension::ALL,
    systemd::ALL,
    upgrade::ALL,
    warm::ALL,
    witness::ALL,
    workload::ALL,
];

fn main() -> ExitCode {
    let mut all = ALL.iter().copied().flatten();
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.as_slice() {
        [first, name] if first == place::ON_HOST => all.find(|it| it.name() == name).unwrap().play(),
        [first] if first == secrets::SEARCH => {
            secrets::search_this_host();
            ExitCode::SUCCESS
        }
        [first, port, file, servers @ ..] if first == echo::WORD => echo::run(port, file, servers),
        _ => {
            let place = Place::chosen();
            let trials = all.filter_map(|scenario| place.trial(scenario)).collect();
            libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
        }
    }
}

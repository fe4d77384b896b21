//! Tests that commands keep the data of VMs, and that projects cannot hurt each other: see the README.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, clippy::print_stdout)]

mod backup_owners;
mod backup_restores;
mod backup_targets;
mod backups;
mod compose_commands;
mod compose_data;
mod compose_guards;
mod compose_logs;
mod compose_secrets;
mod copies;
mod costs;
mod crowd;
mod density;
mod disks;
mod docker;
mod exchanges;
mod folders;
mod from_nix;
mod full_disk;
mod harness;
mod image_defaults;
mod image_settings;
mod images;
mod jobs;
mod kept;
mod lost_hosts;
mod mishaps;
mod model;
mod moves;
mod networks;
mod notify;
mod older;
mod pairs;
mod projects;
mod recovery;
mod refs;
mod release;
mod restored_owners;
mod rivals;
mod rollbacks;
mod schedules;
mod scope;
mod scripts;
mod sealed;
mod services;
mod sites;
mod spread;
mod stand_in;
mod standby_cuts;
mod standby_settings;
mod starts;
mod state_backups;
mod storages;
mod texts;
mod ties;
mod tokens;
mod unknown;
mod upgrade;
mod verbs;

use std::process::ExitCode;

use libtest_mimic::Arguments;

use harness::{Case, enclosure};

const ALL: &[&[Case]] = &[
    backup_owners::ALL,
    backup_restores::ALL,
    backup_targets::ALL,
    backups::ALL,
    compose_commands::ALL,
    compose_data::ALL,
    compose_guards::ALL,
    compose_logs::ALL,
    compose_secrets::ALL,
    copies::ALL,
    costs::ALL,
    crowd::ALL,
    density::ALL,
    disks::ALL,
    docker::ALL,
    exchanges::ALL,
    folders::ALL,
    from_nix::ALL,
    full_disk::ALL,
    image_defaults::ALL,
    image_settings::ALL,
    images::ALL,
    jobs::ALL,
    kept::ALL,
    lost_hosts::ALL,
    mishaps::ALL,
    model::ALL,
    networks::ALL,
    notify::ALL,
    pairs::ALL,
    services::ALL,
    projects::ALL,
    refs::ALL,
    release::ALL,
    recovery::ALL,
    rivals::ALL,
    rollbacks::ALL,
    restored_owners::ALL,
    schedules::ALL,
    scope::ALL,
    scripts::ALL,
    sealed::ALL,
    sites::ALL,
    spread::ALL,
    standby_cuts::ALL,
    standby_settings::ALL,
    starts::ALL,
    state_backups::ALL,
    verbs::ALL,
    texts::ALL,
    ties::ALL,
    tokens::ALL,
    unknown::ALL,
    upgrade::ALL,
];

fn main() -> ExitCode {
    let mut cases = ALL.iter().chain(&moves::ALL).chain(&storages::ALL).copied().flatten();
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        // The agent calls its VMM in these ways.
        ["--config-fd", number, ..] => stand_in::run(number.parse().unwrap()),
        ["cpu", ..] => return stand_in::print_processor(),
        ["probe", ..] => println!(r#"{{"guests":"no_kvm","reason":"a stand-in"}}"#),
        [enclosure::INSIDE, name] => match name.strip_prefix(model::PREFIX) {
            Some(seed) => model::play(seed.parse().unwrap()),
            None => cases.find(|case| case.name() == name).unwrap().play(),
        },
        _ => {
            let table = pairs::table::trial(cases.clone());
            let trials = cases.map(Case::trial).chain(model::trials()).chain([table]).collect();
            return libtest_mimic::run(&Arguments::from_args(), trials).exit_code();
        }
    }
    ExitCode::SUCCESS
}

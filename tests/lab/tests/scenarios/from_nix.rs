//! Guests from Nix. The host runs the `nix` of this machine, with its own store and without a network.

use blixard_lab::{Host, IMAGES, SOURCE};

use crate::place::MACHINE_USR;
use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(a_package_of_nix_runs_with_its_closure).with_nix(),
    one_host!(the_init_of_a_system_is_process_1_and_gets_the_signal_of_systemd).with_nix().long(),
];

/// Imports a part of the flake in `tests/nix-guest`, and returns the name of the image.
fn import(host: Host, attribute: &str) -> String {
    let libraries = format!("{MACHINE_USR}/lib/x86_64-linux-gnu");
    let loader = format!("{libraries}/ld-linux-x86-64.so.2 --library-path {libraries}:{MACHINE_USR}/lib/nix");
    let script = format!(
        r#"set -e; mkdir programs; tar -xf {IMAGES}/busybox.tar bin/busybox
        for name in nix nix-store build-remote; do
            printf '#!/bin/sh\nexec %s "$@"\n' "{loader} --argv0 $name {MACHINE_USR}/bin/nix" >programs/$name
        done
        chmod +x programs/*; sh {SOURCE}/tests/nix-guest/prepare.sh bin/busybox local
        export NIX_CONF_DIR=$PWD/nix-settings NIX_USER_CONF_FILES=/dev/null PATH=$PWD/programs:$PATH
        export NIX_CONFIG="build-hook = $PWD/programs/build-remote"
        blixard image import --nix ./flake#{attribute}"#
    );
    host.sh(&script).good().trim().to_owned()
}

fn a_package_of_nix_runs_with_its_closure(host: Host) {
    let image = import(host, "default");
    assert_eq!(host.blixard(&["run", "--rm", &image]).good(), "hello from Nix\nroot\nother\n");
}

fn the_init_of_a_system_is_process_1_and_gets_the_signal_of_systemd(host: Host) {
    let image = import(host, "nixosConfigurations.box");
    host.run("box", &[], &image, &[]);
    let system =
        host.get(&format!("/v1/projects/default/images/{image}"))["config"]["labels"]["blixard.nix-path"]
            .take();
    let busybox = format!("{}/busybox", system.as_str().unwrap());
    assert_eq!(host.retry(&["exec", "box", &busybox, "grep", ".", "/tmp/ready"]), "1 blixard\n");
    host.blixard(&["stop", "-t", "60", "box"]).good();
    assert_eq!(host.blixard(&["wait", "box"]).out.trim(), "42");
}

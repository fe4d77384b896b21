//! Images from the real `nix`, whose store is not mounted at its own path.

use serde_json::json;

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[case!(1, an_image_has_exactly_the_closure_of_a_package)];

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const SETTINGS: &str = "export NIX_CONF_DIR=$PWD/nix-settings NIX_USER_CONF_FILES=/dev/null TMPDIR=$PWD/tmp
    unset NIX_CONFIG NIX_REMOTE NIX_PATH";

fn an_image_has_exactly_the_closure_of_a_package(c: &Cluster) {
    if !["nix", "/bin/busybox"].into_iter().all(blixard_needs::program) {
        return;
    }
    let with_nix = |script: &str| format!("{SETTINGS}; {script}");
    // The sandbox of Nix needs terminals, and a /proc of which no file is covered.
    c.good("mount -t devpts -o newinstance,ptmxmode=666 none /dev/pts; mkdir proc; mount -t proc none proc");
    c.good(format!("mkdir tmp; sh {TESTS}/nix-guest/prepare.sh /bin/busybox $PWD/root"));
    assert_eq!(c.good(with_nix("blixard image import --nix ./flake")), "greeter");
    let image = c.get("images/greeter");
    assert_eq!(image["config"]["command"], json!(["/bin/greet"]));
    let path = image["config"]["labels"]["blixard.nix-path"].as_str().unwrap();

    c.good("mkdir files; blixard image save greeter | tar -xO layer1.tar | tar -x -C files");
    let closure = c.good(with_nix(&format!("nix-store --query --requisites {path} | sort")));
    assert_eq!(c.good("cd files; ls -d nix/store/* | sed 's,^,/,'"), closure);
    assert!(closure.contains("-words-1.0") && !closure.contains("-unused"), "{closure}");
    for path in closure.lines() {
        let hashes = format!("nix-hash --type sha256 --base32 files{path}; nix-store --query --hash {path}");
        let hashes = c.good(with_nix(&hashes));
        let (found, known) = hashes.split_once("\nsha256:").unwrap();
        assert_eq!(found, known, "{path}");
    }

    c.good(format!("ln -s {path} result"));
    for source in [path, "result", "flake/app.nix", "./flake#default"] {
        c.good(with_nix(&format!("blixard image import --name again --nix {source}")));
        assert_eq!(c.get("images/again")["digest"], image["digest"], "{source}");
    }
    c.good(with_nix("blixard image import --nix ./flake#nixosConfigurations.box"));
    c.good(with_nix(
        "blixard image save nixos-system-box | tar -xO layer1.tar | tar -xO nix-path-registration >paths
        nix-store --store $PWD/other --load-db <paths
        nix-store --store $PWD/other --dump-db | grep -q system-box",
    ));

    c.fails(with_nix("blixard image import --nix ./flake#broken"), "the builder says no");
    c.fails(with_nix("blixard image import --nix ./flake#missing"), "does not provide attribute");
    c.fails("PATH=$(dirname $(command -v blixard)) blixard image import --nix ./flake", "install Nix");
    assert_eq!(c.good("blixard -o name image ls | sort; ls tmp"), "again\ngreeter\nimg\nnixos-system-box");
}

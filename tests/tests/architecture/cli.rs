//! Checks the rules of `cluster/cli/README.md`.

use std::path::Path;

use super::{Uses, in_circles, layers, root, uses, uses_within};

const FOLDER: &str = "cluster/cli";
const BASE: &str = "cluster/cli/base";

#[test]
fn every_module_has_a_layer_and_uses_only_lower_ones() {
    // Both crates have a `lib`. That of the command line is the one with a layer.
    let (layers, uses) = (layers(FOLDER), Uses::from_iter(uses(BASE).into_iter().chain(uses(FOLDER))));
    assert_eq!(layers.keys().collect::<Vec<_>>(), uses.keys().collect::<Vec<_>>(), "{FOLDER}/README.md");
    for (module, used) in &uses {
        // A name without a layer is an item of `lib.rs`.
        let is_lower = |used: &str| layers.get(used).is_some_and(|layer| *layer > layers[module]);
        let wrong: Vec<_> = used.iter().filter(|used| !is_lower(used)).collect();
        assert!(wrong.is_empty(), "`{module}` uses {wrong:?}, which are not in a lower layer");
    }
}

#[test]
fn a_command_uses_another_only_as_its_subcommand() {
    let uses = uses_within(&root().join(FOLDER).join("src/commands"), "crate::commands::");
    let pairs = uses.iter().flat_map(|(user, used)| used.iter().map(move |used| format!("{user}: {used}")));
    assert_eq!(
        pairs.collect::<Vec<_>>(),
        [
            "application: cp",
            "application: exec",
            "application: kill",
            "application: lifecycle",
            "application: logs",
            "application: port",
            "application: ps",
            "application: run",
            "cluster: token"
        ],
        "code that commands share belongs in a lower layer"
    );
}

/// What the files and subfolders of a folder use of each other. `mod.rs` counts as one of the files.
fn uses_with_parent(folder: &Path, parent: &str) -> Uses {
    let mut uses = uses_within(folder, parent);
    let members: Vec<String> = uses.keys().cloned().collect();
    for (member, used) in &mut uses {
        if member == "mod" {
            let text = std::fs::read_to_string(folder.join("mod.rs")).unwrap();
            used.extend(members.iter().filter(|other| text.contains(&format!("{other}::"))).cloned());
        } else if used.iter().any(|name| !members.contains(name)) {
            used.insert("mod".into());
        }
    }
    uses
}

fn check_folders_below(folder: &Path, parent: &str) {
    for entry in std::fs::read_dir(folder).unwrap().flatten().filter(|entry| entry.path().is_dir()) {
        let module = format!("{parent}{}::", entry.file_name().display());
        let left = in_circles(uses_with_parent(&entry.path(), &module));
        assert!(left.is_empty(), "{module}: files in a circle, each with those that it uses: {left:#?}");
        check_folders_below(&entry.path(), &module);
    }
}

#[test]
fn no_files_use_each_other_in_a_circle() {
    for folder in [FOLDER, BASE, "cluster/docker", "cluster/manifest"] {
        check_folders_below(&root().join(folder).join("src"), "crate::");
    }
}

//! Checks that the crate graph is the one in `ARCHITECTURE.md`, and that the source tree follows its rules.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

#[path = "architecture/circles.rs"]
mod circles;
#[path = "architecture/cli.rs"]
mod cli;
#[path = "architecture/levels.rs"]
mod levels;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// Crate → (folder, crates of this project that it links outside of tests), according to the page.
fn drawn() -> BTreeMap<String, (String, BTreeSet<String>)> {
    let page = std::fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let table = page.split("```crates\n").nth(1).unwrap().split("```").next().unwrap();
    table
        .lines()
        .map(|line| {
            let mut words = line.split_whitespace().map(str::to_owned);
            let (name, folder) = (words.next().unwrap(), words.next().unwrap());
            (name, (folder, words.filter(|w| w != "-").collect()))
        })
        .collect()
}

fn metadata() -> serde_json::Value {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let output = Command::new(cargo)
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(root())
        .output()
        .unwrap();
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The same as [`drawn`], according to cargo.
fn found() -> BTreeMap<String, (String, BTreeSet<String>)> {
    let metadata = metadata();
    let packages = metadata["packages"].as_array().unwrap();
    let text = |v: &serde_json::Value| v.as_str().unwrap().to_owned();
    packages
        .iter()
        .map(|package| {
            let manifest = PathBuf::from(text(&package["manifest_path"]));
            let folder = manifest.parent().unwrap().strip_prefix(root()).unwrap().display().to_string();
            let links = package["dependencies"].as_array().unwrap().iter();
            let ours = links
                .filter(|d| d["kind"].as_str() != Some("dev"))
                .map(|d| text(&d["name"]))
                .filter(|name| name.starts_with("blixard-"));
            (text(&package["name"]), (folder, ours.collect()))
        })
        .collect()
}

#[test]
fn the_crate_graph_is_the_one_in_the_architecture_page() {
    let (drawn, found) = (drawn(), found());
    assert_eq!(drawn.keys().collect::<Vec<_>>(), found.keys().collect::<Vec<_>>(), "crates");
    for (name, (folder, links)) in &found {
        let (folder_drawn, links_allowed) = &drawn[name];
        assert_eq!(folder_drawn, folder, "folder of {name}");
        let extra: Vec<_> = links.difference(links_allowed).collect();
        assert!(extra.is_empty(), "{name} links {extra:?}, which the page does not allow");
        let unused: Vec<_> = links_allowed.difference(links).collect();
        assert!(unused.is_empty(), "the page says that {name} links {unused:?}; it does not");
    }
}

fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap().flatten() {
        let (path, name) = (entry.path(), entry.file_name());
        if path.is_dir() && name != "target" && !name.to_string_lossy().starts_with('.') {
            sources(&path, found);
        } else if path.extension().is_some_and(|e| e == "rs") {
            found.push(path);
        }
    }
}

#[test]
fn every_source_file_begins_with_a_module_comment() {
    let mut files = Vec::new();
    sources(&root(), &mut files);
    assert!(files.len() > 20, "too few sources were found");
    let silent: Vec<_> =
        files.iter().filter(|f| !std::fs::read_to_string(f).unwrap().starts_with("//!")).collect();
    assert!(silent.is_empty(), "without a header: {silent:#?}");
}

#[test]
fn comment_lines_end_at_column_110() {
    let mut files = Vec::new();
    sources(&root(), &mut files);
    let mut long = Vec::new();
    for file in files {
        for (number, line) in std::fs::read_to_string(&file).unwrap().lines().enumerate() {
            if line.trim_start().starts_with("//") && line.chars().count() > 110 {
                long.push(format!("{}:{}", file.display(), number + 1));
            }
        }
    }
    assert!(long.is_empty(), "longer comment lines: {long:#?}");
}

/// The layer of each module that the page of a crate lists; the highest one is 0.
fn layers(folder: &str) -> BTreeMap<String, usize> {
    let page = std::fs::read_to_string(root().join(folder).join("README.md")).unwrap();
    let line = page.lines().find(|line| line.starts_with('`') && line.contains("` → `")).unwrap();
    let names = |layer: &str| layer.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>();
    let layers = line.split('→').map(names).enumerate();
    layers.flat_map(|(number, names)| names.into_iter().map(move |name| (name, number))).collect()
}

/// The modules that each module uses.
type Uses = BTreeMap<String, BTreeSet<String>>;

/// The identifier at the beginning of a text.
fn name(text: &str) -> String {
    text.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// The members of the module `parent`, such as `crate::`, that a file uses outside of tests. `path` is
/// relative to the folder of that module.
fn used_by(path: &str, text: &str, parent: &str) -> BTreeSet<String> {
    let code = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    let code: Vec<&str> = code.filter(|line| !line.trim_start().starts_with("//")).collect();
    let depth = path.trim_end_matches("/mod.rs").split('/').count();
    let code = code.join(" ").replace(&"super::".repeat(depth), parent);
    let mut used = BTreeSet::new();
    for place in code.split(parent).skip(1) {
        let Some(group) = place.strip_prefix('{') else {
            used.insert(name(place));
            continue;
        };
        let group = group.split('}').next().unwrap();
        assert!(!group.contains('{'), "{path}: a `use` of its own for each module, please: {group}");
        used.extend(group.split(',').map(name).filter(|name| !name.is_empty()));
    }
    used
}

/// Which other modules of its crate each module in `folder/src` uses outside of tests.
fn uses(folder: &str) -> Uses {
    uses_within(&root().join(folder).join("src"), "crate::")
}

/// The same for the members of the module `parent`, whose files are in `folder`.
fn uses_within(folder: &Path, parent: &str) -> Uses {
    let mut files = Vec::new();
    sources(folder, &mut files);
    let mut uses = Uses::new();
    for file in files {
        let path = file.strip_prefix(folder).unwrap().to_string_lossy().into_owned();
        if ["_test.rs", "tests.rs", "testing.rs"].iter().any(|end| path.ends_with(end)) {
            continue;
        }
        let module = name(&path);
        let text = std::fs::read_to_string(&file).unwrap();
        let used = uses.entry(module.clone()).or_default();
        used.extend(used_by(&path, &text, parent));
        used.remove(&module);
    }
    uses
}

#[test]
fn no_module_uses_one_of_a_higher_layer() {
    for folder in ["agent", "cluster", "cluster/workflow"] {
        let (layers, uses) = (layers(folder), uses(folder));
        assert!(layers.len() > 7, "{folder}: {layers:?}");
        let unknown: Vec<_> = layers.keys().filter(|module| !uses.contains_key(*module)).collect();
        assert!(unknown.is_empty(), "{folder}/README.md lists modules that do not exist: {unknown:?}");
        // Modules that are not listed may be used by all others, and use only each other.
        let layer = |module: &str| layers.get(module).copied().unwrap_or(usize::MAX);
        for (module, used) in &uses {
            let higher: Vec<_> = used.iter().filter(|used| layer(used) < layer(module)).collect();
            assert!(higher.is_empty(), "{folder}: `{module}` uses {higher:?} of a higher layer");
        }
    }
}

/// The files in a folder of the node whose code has one of these texts.
fn node_files_with(folder: &str, texts: &[&str]) -> Vec<PathBuf> {
    let mut files = Vec::new();
    sources(&root().join("cluster/src").join(folder), &mut files);
    files.retain(|file| {
        let code = std::fs::read_to_string(file).unwrap();
        let mut lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
        lines.any(|line| texts.iter().any(|text| line.contains(text)))
    });
    files
}

#[test]
fn operations_and_background_tasks_use_no_http_library() {
    let libraries = ["axum", "hyper::", "hyper_util", "http_body", "tungstenite"];
    assert!(!node_files_with("http", &libraries).is_empty());
    for folder in ["operations", "background"] {
        let found = node_files_with(folder, &libraries);
        assert!(found.is_empty(), "{found:#?}");
    }
}

#[test]
fn the_http_layer_leaves_commands_the_agent_and_policies_to_the_operations() {
    let shortcuts = [".propose", ".ask_agent", "api.agent", "blixard_policy", "impl Operation"];
    assert!(!node_files_with("operations", &shortcuts).is_empty());
    let found = node_files_with("http", &shortcuts);
    assert!(found.is_empty(), "{found:#?}");
}

/// The modules that are in a circle, or on the way from one circle to another.
fn in_circles(mut left: Uses) -> Uses {
    // A module that uses none of the others, or that none of them uses, is in no circle.
    loop {
        let before = left.len();
        let used: BTreeSet<String> = left.values().flatten().cloned().collect();
        left.retain(|module, _| used.contains(module));
        let modules: BTreeSet<String> = left.keys().cloned().collect();
        left.values_mut().for_each(|used| used.retain(|module| modules.contains(module)));
        left.retain(|_, used| !used.is_empty());
        if left.len() == before {
            return left;
        }
    }
}

#[test]
fn no_modules_use_each_other_in_a_circle() {
    for folder in ["agent", "cluster", "cluster/workflow"] {
        let left = in_circles(uses(folder));
        assert!(left.is_empty(), "{folder}: modules in a circle, each with those that it uses: {left:#?}");
    }
}

#[test]
fn no_files_in_a_folder_of_the_agent_use_each_other_in_a_circle() {
    let entries = std::fs::read_dir(root().join("agent/src")).unwrap().flatten();
    for entry in entries.filter(|entry| entry.path().is_dir()) {
        let parent = format!("crate::{}::", entry.file_name().to_string_lossy());
        let left = in_circles(uses_within(&entry.path(), &parent));
        assert!(left.is_empty(), "{parent}: files in a circle, each with those that it uses: {left:#?}");
    }
}

#[test]
fn a_circle_is_found_however_its_imports_are_written() {
    let files = [
        ("a.rs", "use crate::{b::B, leaf};"),
        ("b/mod.rs", "use super::c::C;"),
        ("c/inner.rs", "use super::top;\nfn call() { super::super::a::call() }"),
        ("leaf.rs", "// crate::a\nmod tests {\nuse crate::a;\n}"),
        ("top.rs", "use crate::a;"),
    ];
    let uses: Uses = files.iter().map(|(path, text)| (name(path), used_by(path, text, "crate::"))).collect();
    assert_eq!(in_circles(uses).into_keys().collect::<Vec<_>>(), ["a", "b", "c"]);
}

/// The packages that a crate links outside of tests when it is built alone, as lines of `cargo tree`.
fn linked_by(package: &str) -> String {
    let output = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()))
        .args(["tree", "--offline", "--edges=normal", "--prefix=none", "--format={p} [{f}]", "-p", package])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_state_links_no_runtime_and_programs_do_not_link_its_test_builders() {
    let (state, programs) = (linked_by("blixard-state"), linked_by("blixard-bundle"));
    for package in ["cedar-policy", "getrandom", "hyper", "openraft", "rand", "redb", "tokio", "tracing"] {
        let links = |tree: &str| tree.lines().any(|line| line.split(' ').next() == Some(package));
        assert!(links(&programs), "no program links {package}: remove it from this list");
        assert!(!links(&state), "blixard-state links {package}");
    }
    for package in ["blixard-auth ", "blixard-consensus ", "blixard-state "] {
        let line = programs.lines().find(|line| line.starts_with(package)).unwrap();
        assert!(line.trim_end_matches(" (*)").ends_with("[]"), "programs enable a feature for tests: {line}");
    }
}

#[test]
fn consensus_links_no_http_server_images_or_policies() {
    let (consensus, node) = (linked_by("blixard-consensus"), linked_by("blixard-node"));
    for package in ["axum", "blixard-images", "blixard-policy", "blixard-registry"] {
        let links = |tree: &str| tree.lines().any(|line| line.split(' ').next() == Some(package));
        assert!(links(&node) && !links(&consensus), "{package}");
    }
}

#[test]
fn only_the_backup_program_links_the_libraries_for_backups() {
    let backup = linked_by("blixard-backup");
    let programs = linked_by("blixard-bundle") + &linked_by("blixard-cli");
    for package in ["object_store", "option-ext", "rustic_core", "zstd-sys"] {
        let links = |tree: &str| tree.lines().any(|line| line.split(' ').next() == Some(package));
        assert!(links(&backup) && !links(&programs), "{package}");
    }
}

#[test]
fn the_vmm_and_init_link_no_decoders_of_text() {
    let links = |package| linked_by(package).lines().any(|line| line.starts_with("encoding_rs "));
    assert!(links("blixard-cli"));
    assert!(!["blixard-vmm", "blixard-init"].into_iter().any(links));
}

#[test]
fn only_the_link_links_iroh() {
    let links = |package| linked_by(package).lines().any(|line| line.starts_with("iroh"));
    assert!(links("blixard-link"));
    assert!(!["blixard-bundle", "blixard-cli", "blixard-agent", "blixard-netd"].into_iter().any(links));
}

#[test]
fn the_state_uses_no_clock_and_no_io() {
    let pure =
        ["borrow", "cmp", "collections", "fmt", "hint", "iter", "mem", "net", "ops", "slice", "str", "sync"];
    // `std::net` has the types of addresses, and the crates of the APIs have clients beside their types.
    let impure = ["TcpListener", "TcpStream", "UdpSocket", "ToSocketAddrs", "AgentClient", "NetdClient"];
    let mut files = Vec::new();
    sources(&root().join("cluster/state/src"), &mut files);
    assert!(files.len() > 20, "too few sources were found");
    for file in files {
        let (text, file) = (std::fs::read_to_string(&file).unwrap(), file.display());
        for module in text.split("std::").skip(1).map(name) {
            assert!(pure.contains(&module.as_str()), "{file}: `std::{module}` is not known to be pure");
        }
        assert_eq!(impure.iter().find(|word| text.contains(*word)), None, "{file}");
    }
}

#[test]
fn the_planner_of_rollouts_makes_no_requests_and_reads_no_clock() {
    let impure = ["async ", "Client,", "Client;", "client::", "tokio", "std::time", "std::fs"];
    assert!(!node_files_with("../workflow/src/run", &impure).is_empty());
    let found = node_files_with("../workflow/src/plan", &impure);
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn every_crate_uses_the_lints_of_the_workspace() {
    for (folder, _) in found().values() {
        let manifest = std::fs::read_to_string(root().join(folder).join("Cargo.toml")).unwrap();
        assert!(manifest.contains("[lints]\nworkspace = true"), "{folder}/Cargo.toml");
    }
}

#[test]
fn the_folders_at_the_root_are_the_agreed_ones() {
    let allowed = ["agent", "bench", "cluster", "docs", "fuzz", "netd", "nix", "target", "tests", "vmm"];
    for entry in std::fs::read_dir(root()).unwrap().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let hidden = name.starts_with('.');
        assert!(hidden || !entry.path().is_dir() || allowed.contains(&name.as_str()), "{name}/");
    }
}

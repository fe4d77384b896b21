//! Only code in a folder or file named `upgrade` decides anything by a feature level, or changes all tables.

use std::path::{Path, PathBuf};

use super::{root, sources};

const COMPARISONS: [&str; 6] = ["<", "<=", "==", "!=", ">=", ">"];

/// The comparisons of a level in this source. It must be formatted, so that each operator is a word.
fn comparisons(text: &str) -> Vec<String> {
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code = product.lines().filter(|line| !line.trim_start().starts_with("//"));
    let words: Vec<&str> = code.flat_map(str::split_whitespace).collect();
    // Logs and caches have levels too.
    if !words.iter().any(|word| word.contains("feature_level") || word.contains("SHARED_LEVEL")) {
        return Vec::new();
    }
    let is_level = |word: &str| word.to_lowercase().contains("level");
    let compares = |three: &&[&str]| match three {
        [left, operator, right] if COMPARISONS.contains(operator) => is_level(left) || is_level(right),
        [keyword, value, "{"] => *keyword == "match" && is_level(value),
        _ => false,
    };
    words.windows(3).filter(compares).map(|three| three.join(" ")).collect()
}

fn may_compare(file: &Path) -> bool {
    let mut parts = file.strip_prefix(root()).unwrap().iter().map(|part| part.to_str().unwrap());
    parts.any(|part| {
        matches!(part.trim_end_matches(".rs"), "upgrade" | "tests" | "testing") || part.ends_with("_test.rs")
    })
}

#[test]
fn no_code_outside_upgrade_compares_a_feature_level() {
    let mut files = Vec::new();
    sources(&root(), &mut files);
    let (allowed, others): (Vec<_>, Vec<_>) = files.into_iter().partition(|file| may_compare(file));
    let found = |files: Vec<PathBuf>| {
        let found =
            files.into_iter().map(|file| (comparisons(&std::fs::read_to_string(&file).unwrap()), file));
        found.filter(|(comparisons, _)| !comparisons.is_empty()).collect::<Vec<_>>()
    };
    assert!(!found(allowed).is_empty(), "the gate compares levels");
    let found = found(others);
    assert!(found.is_empty(), "move these decisions to `upgrade`: {found:#?}");
}

#[test]
fn a_comparison_is_found_however_it_is_written() {
    for code in [
        "if state.feature_level() >= 19 {",
        "let level = api.feature_level();\nlet is_new = 18\n    < level;",
        "match cluster.feature_level {",
        "has == SHARED_LEVEL",
    ] {
        assert_eq!(comparisons(code).len(), 1, "{code}");
    }
    assert_eq!(comparisons("View { feature_level: state.feature_level(), is_big: size > 1 }"), [""; 0]);
}

#[test]
fn no_code_outside_upgrade_bypasses_the_owner_of_a_table() {
    let mut files = Vec::new();
    sources(&root(), &mut files);
    files.retain(|file| !may_compare(file) && std::fs::read_to_string(file).unwrap().contains("Unguarded"));
    assert_eq!(files, [root().join("cluster/state/src/table.rs")], "add a method to the table's owner");
}

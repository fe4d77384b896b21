//! Makes the values of `ARG` count for the cache.
//!
//! Buildah compares the text of `ENV VERSION=$VERSION` before it replaces the variable, so a build would keep
//! the value of an earlier one (its issue 5501). An instruction with a hash of the values goes before such a
//! step. It is `MAINTAINER`, because the cluster's images have no author.

use std::collections::BTreeMap;

use parse_dockerfile::{Dockerfile, Instruction};
use sha2::{Digest, Sha256};

/// How the added instructions begin.
pub const CACHE_KEY: &str = "MAINTAINER cache key ";

/// The instructions to add, each with its position in the text.
pub(crate) fn needed(
    text: &str,
    parsed: &Dockerfile<'_>,
    args: &BTreeMap<String, String>,
) -> Vec<(usize, String)> {
    // For each variable, a hash of all that its value depends on.
    let (mut hashes, mut added) = (BTreeMap::<String, String>::new(), vec![]);
    for instruction in &parsed.instructions {
        let keyword = match instruction {
            Instruction::Arg(arg) => {
                let words = &arg.arguments.value;
                for word in shlex::split(words).unwrap_or_else(|| vec![words.to_string()]) {
                    let name = word.split('=').next().unwrap_or_default();
                    let inputs = (args.get(name), &word, hashes.get(name), used(&word, &hashes));
                    let hash = hash(&format!("{inputs:?}"));
                    hashes.insert(name.to_owned(), hash);
                }
                continue;
            }
            Instruction::Add(it) => &it.add,
            Instruction::Copy(it) => &it.copy,
            Instruction::Env(it) => &it.env,
            Instruction::Expose(it) => &it.expose,
            Instruction::Label(it) => &it.label,
            Instruction::Stopsignal(it) => &it.stopsignal,
            Instruction::User(it) => &it.user,
            Instruction::Volume(it) => &it.volume,
            Instruction::Workdir(it) => &it.workdir,
            _ => continue,
        };
        let used = used(first_instruction(text.get(keyword.span.start..).unwrap_or_default()), &hashes);
        if !used.is_empty() {
            added.push((keyword.span.start, format!("{CACHE_KEY}{}\n", hash(&used))));
        }
    }
    added
}

/// The hashes of the variables in a text.
fn used(text: &str, hashes: &BTreeMap<String, String>) -> String {
    let hash = |after: &str| {
        hashes.get(after.trim_start_matches('{').split(|c: char| !c.is_alphanumeric() && c != '_').next()?)
    };
    text.split('$').skip(1).filter_map(hash).map(String::as_str).collect()
}

/// The lines up to the first one that is not continued.
fn first_instruction(text: &str) -> &str {
    let goes_on = |line: &str| line.is_empty() || line.starts_with('#') || line.ends_with(['\\', '`']);
    let mut length = 0;
    for line in text.split_inclusive('\n') {
        length += line.len();
        if !goes_on(line.trim()) {
            break;
        }
    }
    text.get(..length).unwrap_or(text)
}

fn hash(text: &str) -> String {
    blixard_util::hex::of(Sha256::digest(text).get(..12).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_step_that_uses_a_changed_argument_gets_another_key() {
        let text =
            "ARG A=1\nFROM x\nARG A\nARG B=b$A C\nENV P=$PATH\nWORKDIR /$C\nENV X=x \\\n # y\n Y=${B}\n";
        let keys = |text: &str, args: &[(&str, &str)]| {
            let args = args.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            needed(text, &parse_dockerfile::parse(text).unwrap(), &args)
        };
        let usual = keys(text, &[]);
        let places: Vec<usize> = usual.iter().map(|key| key.0).collect();
        assert_eq!(places, [text.find("WORKDIR").unwrap(), text.find("ENV X").unwrap()]);
        assert_eq!(keys(text, &[("OTHER", "2")]), usual);
        for changed in [keys(text, &[("A", "2")]), keys(&text.replace("A=1", "A=2"), &[])] {
            assert!(changed[0] == usual[0] && changed[1] != usual[1]);
        }
    }
}

//! Checks that the manual has the commands and phrases that scripts quote from it. The scripts check this
//! too (`operations/common.sh`), but only on their hosts, which `make test` does not start.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// How the arguments of a shell function quote a page.
#[derive(Clone, Copy)]
enum Form {
    /// A text, followed by placeholders in it.
    Text,
    /// A text that selects a code block, followed by placeholders in that block.
    Block,
    /// A text that the page has as code.
    Code,
    /// Any number of such texts.
    Codes,
}

/// The functions that quote: name, number of arguments to skip, page unless it is the next argument, form.
const FUNCTIONS: &[(&str, usize, Option<&str>, Form)] = &[
    ("mentions", 0, None, Form::Text),
    ("documented", 1, None, Form::Text),
    ("block", 0, None, Form::Block),
    ("as_written", 1, None, Form::Block),
    ("runbook", 1, Some("runbooks.md"), Form::Text),
    ("shows", 2, Some("runbooks.md"), Form::Text),
    ("checklist", 1, Some("how-to/harden.md"), Form::Text),
    ("with_dnf", 0, Some("how-to/install.md"), Form::Text),
    ("next_step", 1, Some("how-to/troubleshoot.md"), Form::Text),
    ("next_step_here", 0, Some("how-to/troubleshoot.md"), Form::Text),
    ("says", 0, Some("how-to/troubleshoot.md"), Form::Code),
    ("advice", 1, Some("how-to/tune.md"), Form::Text),
    ("names", 0, Some("how-to/tune.md"), Form::Codes),
    ("room_after", 0, Some("how-to/tune.md"), Form::Code),
];

type Variables = BTreeMap<String, String>;

/// Splits a line of shell into commands and their words. Unknown variables stay as they are.
fn commands(line: &str, variables: &Variables) -> Vec<Vec<String>> {
    let (mut commands, mut words, mut word, mut quote) = (vec![], vec![], String::new(), None);
    let mut chars = line.chars().chain([';']).peekable();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (Some(end), _) if c == end => quote = None,
            (Some('\''), _) => word.push(c),
            (_, '\\') => word.extend(chars.next()),
            (_, '$') if chars.peek() == Some(&'(') => quote = None,
            (_, '$') => {
                let name: String =
                    std::iter::from_fn(|| chars.next_if(|c| c.is_alphanumeric() || *c == '_')).collect();
                word += variables.get(&name).unwrap_or(&format!("${name}"));
            }
            (None, '\'' | '"') => quote = Some(c),
            (None, '#') if word.is_empty() => break,
            (None, ' ' | ';' | '|' | '&' | '(' | ')' | '>') => {
                words.extend(Some(std::mem::take(&mut word)).filter(|word| !word.is_empty()));
                if c != ' ' {
                    commands.push(std::mem::take(&mut words));
                }
            }
            _ => word.push(c),
        }
    }
    commands.push(words);
    commands
}

fn check(page: &str, form: Form, arguments: &[String]) -> Result<(), String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(page);
    let content = std::fs::read_to_string(path).map_err(|error| format!("cannot read {page}: {error}"))?;
    let flat = content.split_whitespace().collect::<Vec<_>>().join(" ");
    let has = |text: &str| flat.contains(text).then_some(()).ok_or(format!("{page} does not say: {text}"));
    let (text, pairs) = arguments.split_first().ok_or(format!("no text follows {page}"))?;
    let quoted = match form {
        Form::Code => return has(&format!("`{text}`")),
        Form::Codes => return arguments.iter().try_for_each(|text| has(&format!("`{text}`"))),
        Form::Text => has(text).map(|()| text.as_str())?,
        Form::Block => {
            let mut blocks = content.split("```").skip(1).step_by(2);
            blocks.find(|block| block.contains(text)).ok_or(format!("no code block of {page} has: {text}"))?
        }
    };
    match pairs.iter().filter_map(|pair| pair.split_once('=')).find(|(name, _)| !quoted.contains(name)) {
        Some((name, _)) => Err(format!("{page} has no {name} with: {text}")),
        None => Ok(()),
    }
}

/// Returns one result for each quotation of a script, and adds its assignments to `variables`.
fn check_script(script: &str, variables: &mut Variables) -> Vec<Result<(), String>> {
    let function = |name: &str| FUNCTIONS.iter().find(|function| function.0 == name);
    let (mut results, mut passes_on) = (vec![], false);
    for line in script.replace("\\\n", " ").lines() {
        // The functions themselves only pass their arguments on.
        if !line.is_empty() && !line.starts_with(' ') {
            passes_on = line.split_once("()").is_some_and(|(name, _)| function(name).is_some());
        }
        if passes_on {
            continue;
        }
        for words in commands(line, variables) {
            let assignments = words.iter().map_while(|word| word.split_once('='));
            variables.extend(assignments.map(|(name, value)| (name.to_owned(), value.to_owned())));
            let call = words.iter().enumerate().find_map(|(at, word)| Some((at, *function(word)?)));
            let Some((at, (_, skipped, page, form))) = call else { continue };
            match (page, words.get(at + 1 + skipped..).unwrap_or_default()) {
                (_, []) => {}
                (Some(page), arguments) => results.push(check(page, form, arguments)),
                (None, [page, arguments @ ..]) => results.push(check(page, form, arguments)),
            }
        }
    }
    results
}

/// The scripts that have the functions of `operations/common.sh`.
fn scripts(folder: &Path, found: &mut BTreeMap<PathBuf, String>) {
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            scripts(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "sh") {
            let text = std::fs::read_to_string(&path).unwrap();
            let is_part = path.starts_with(concat!(env!("CARGO_MANIFEST_DIR"), "/operations"));
            if is_part || text.contains("operations/common.sh") {
                found.insert(path, text);
            }
        }
    }
}

#[test]
fn the_manual_has_everything_that_scripts_quote() {
    let (mut found, mut variables) = (BTreeMap::new(), Variables::new());
    scripts(Path::new(env!("CARGO_MANIFEST_DIR")), &mut found);
    // The files share variables.
    for script in found.values() {
        check_script(script, &mut variables);
    }
    let (mut count, mut wrong) = (0, String::new());
    for (path, script) in &found {
        for result in check_script(script, &mut variables) {
            count += 1;
            wrong.extend(result.err().map(|why| format!("{}: {why}\n", path.display())));
        }
    }
    assert!(wrong.is_empty(), "{wrong}A new function that quotes a page needs a line in FUNCTIONS.");
    assert!(count > 200, "only {count} quotations were found");
}

#[test]
fn a_wrong_page_text_block_or_placeholder_is_found() {
    for (script, is_right) in [
        ("verb=ls\ntry runbook rig0 \\\n    \"blixard node $verb\" # block a b", true),
        ("verb=fly\ntry runbook rig0 \\\n    \"blixard node $verb\"", false),
        ("mentions gone.md blixard", false),
        ("text=\"$(block how-to/install.md userdel groupdel=true)\"", true),
        ("text=\"$(block how-to/install.md userdel MISSING=true)\"", false),
        ("as_written rig0 how-to/install.md 'apt purge blixard'", false),
        ("names madvise missing", false),
        ("unknown() { documented rig0 runbooks.md \"$@\"; }", false),
    ] {
        let results = check_script(script, &mut Variables::new());
        assert_eq!(results.iter().map(Result::is_ok).collect::<Vec<_>>(), [is_right], "{script}");
    }
}

//! Checks that the program accepts the commands that the pages in `docs/` show. It does not run them.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ErrorKind};

fn pages(path: &Path) -> Vec<PathBuf> {
    if path.is_dir() {
        return std::fs::read_dir(path).unwrap().flat_map(|entry| pages(&entry.unwrap().path())).collect();
    }
    path.extension().filter(|end| *end == "md").map(|_| path.to_owned()).into_iter().collect()
}

/// The commands of a page, and whether each must be complete. Those in a sentence may lack arguments.
fn examples(page: &str) -> Vec<(String, bool)> {
    let mut found = vec![];
    for (at, part) in page.replace("\\\n", " ").split("```").enumerate() {
        let is_block = at % 2 == 1;
        let lines: Vec<&str> = if !is_block {
            part.split('`').skip(1).step_by(2).collect()
        } else if matches!(part.lines().next(), Some("sh" | "bash")) {
            part.lines().collect()
        } else {
            // Lines without a prompt are output.
            part.lines().filter_map(|line| Some(line.split_once("$ ")?.1)).collect()
        };
        found.extend(lines.into_iter().flat_map(commands).map(|command| (command, is_block)));
    }
    found
}

/// The calls of `blixard` in a line of a shell.
fn commands(line: &str) -> Vec<String> {
    let line = line.replace("\\|", "|").replace(" 2>", " >");
    let calls = line.match_indices("blixard ").map(|(at, _)| line.split_at(at)).filter(|(before, _)| {
        let word = before.split_whitespace().last().unwrap_or("$");
        let is_assignment = word.contains('=') && !word.starts_with('-') && before.ends_with(' ');
        word.ends_with(['$', '|', '&', ';', '(']) || word.ends_with("sudo") || is_assignment
    });
    calls.map(|(_, call)| first_command(call)).collect()
}

/// The text before the first operator or comment. A `$(…)` becomes `$`.
fn first_command(text: &str) -> String {
    let (mut command, mut quote, mut depth) = (String::new(), None, 0);
    for letter in text.chars() {
        match (letter, quote) {
            ('(', None) => depth += 1,
            (')', None) if depth > 0 => depth -= 1,
            _ if depth > 0 => {}
            ('|' | '&' | ';' | '<' | '>' | ')', None) => break,
            ('#', None) if command.ends_with(' ') => break,
            _ => {
                if quote == Some(letter) {
                    quote = None;
                } else if quote.is_none() && matches!(letter, '"' | '\'') {
                    quote = Some(letter);
                }
                command.push(letter);
            }
        }
    }
    // The quotation continues in the next line, or this quote closes one that contains the command.
    command.extend(quote);
    command
}

fn is_placeholder(word: &str) -> bool {
    let is_upper_case = word.starts_with(char::is_uppercase) && !word.contains(char::is_lowercase);
    is_upper_case || word.contains(['$', '…'])
}

/// Why the program refuses an example.
fn refusal((command, is_complete): &(String, bool)) -> Option<String> {
    let Some(words) = shlex::split(command) else { return Some(format!("{command}\nwrong quotes")) };
    let error = blixard_cli::parse(&words.into_iter().map(OsString::from).collect::<Vec<_>>()).err()?;
    let word = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let is_accepted = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => !is_complete,
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let value = word(ContextKind::InvalidValue);
            is_placeholder(&value) || (value.is_empty() && !is_complete)
        }
        ErrorKind::InvalidSubcommand => is_placeholder(&word(ContextKind::InvalidSubcommand)),
        _ => false,
    };
    (!is_accepted).then(|| format!("{command}\n{error}"))
}

#[test]
fn the_program_accepts_the_commands_in_the_manual() {
    let (mut count, mut wrong) = (0, vec![]);
    for page in pages(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs")) {
        let examples = examples(&std::fs::read_to_string(&page).unwrap());
        count += examples.len();
        wrong.extend(examples.iter().filter_map(refusal).map(|why| format!("{}: {why}", page.display())));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(count > 100, "only {count} commands were found");
}

#[test]
fn wrong_commands_are_found_in_sentences_scripts_and_transcripts() {
    for (page, wrong) in [
        ("Use `blixard stop`, or `sudo blixard run -m SIZE`.", 0),
        ("Use `blixard halt`, or `sudo blixard stop\n--later`.", 2),
        ("```sh\nblixard stop # web\nblixard stop \\\n  web >log\n```", 1),
        ("```sh\nblixard rm $(blixard ps -Z) && A=1 blixard run -m 512 nginx\n```", 2),
        ("```text\na$ blixard version | blixard halt\nblixard 0.1.0\n```", 1),
        ("```sh\nblixard run --health-cmd 'a | b' nginx; chown blixard file\n```", 0),
    ] {
        assert_eq!(examples(page).iter().filter_map(refusal).count(), wrong, "{page}");
    }
}

//! Generates `docs/reference/cli/` from the help of the commands, and compares it with the files.

use std::collections::BTreeMap;
use std::path::Path;

use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command};

const REGENERATE: &str = "BLIXARD_WRITE_DOCS=1 cargo test --workspace --test program the_reference";

/// The text of each page, by the name of its file.
fn pages(program: &Command) -> BTreeMap<String, String> {
    let mut pages = BTreeMap::from([("README.md".to_owned(), index(program))]);
    for command in visible(program) {
        let sections = section("#", "blixard", command);
        let page = format!(
            "{sections}See also the [global options](README.md#global-options).\n\n\
             <!-- Generated from the help in cluster/cli/src. README.md has the command. -->\n"
        );
        pages.insert(format!("{}.md", command.get_name()), page);
    }
    pages
}

fn visible(parent: &Command) -> impl Iterator<Item = &Command> {
    parent.get_subcommands().filter(|command| !command.is_hide_set())
}

fn index(program: &Command) -> String {
    format!(
        "# Reference of commands\n\n\
         `blixard COMMAND --help` prints the same texts, and `-h` prints a summary.\n\n\
         ## Commands\n\n{}## Global options\n\nEvery command has these options.\n\n{}\
         ## Exit codes\n\n{}\n\n\
         ## Changing these pages\n\nThey are generated from the help in `cluster/cli/src`:\n\n\
         ```sh\n{REGENERATE}\n```\n",
        command_table(program, |name| format!("{name}.md")),
        argument_table("option", &program.get_arguments().collect::<Vec<_>>()),
        markdown(plain(program.get_after_help()).trim_start_matches("Exit codes: ")),
    )
}

/// The section of a command, followed by those of its subcommands.
fn section(level: &str, parent: &str, command: &Command) -> String {
    let path = format!("{parent} {}", command.get_name());
    let about = sentences(&plain(command.get_long_about().or(command.get_about())));
    let mut text = format!("{level} {path}\n\n{about}\n\n```text\n{}\n```\n\n", usage(&path, command));
    for alias in command.get_visible_aliases() {
        text += &format!("Alias: `{parent} {alias}`\n\n");
    }
    let (arguments, options) = arguments_and_options(command);
    text += &argument_table("argument", &arguments);
    let mut headings = vec![None];
    for heading in options.iter().map(|option| option.get_help_heading()) {
        if !headings.contains(&heading) {
            headings.push(heading);
        }
    }
    for heading in headings {
        text.extend(heading.map(|heading| format!("{level}# {heading}\n\n")));
        let below = options.iter().copied().filter(|option| option.get_help_heading() == heading);
        text += &argument_table("option", &below.collect::<Vec<_>>());
    }
    if command.has_subcommands() {
        text += &command_table(command, |name| format!("#{}-{name}", path.replace(' ', "-")));
    }
    text.extend(visible(command).map(|inner| section("##", &path, inner)));
    text
}

fn arguments_and_options(command: &Command) -> (Vec<&Arg>, Vec<&Arg>) {
    command.get_arguments().filter(|arg| !arg.is_hide_set()).partition(|arg| arg.is_positional())
}

/// The forms of a command, for example `blixard run [OPTIONS] IMAGE [COMMAND...]`.
fn usage(path: &str, command: &Command) -> String {
    let (arguments, options) = arguments_and_options(command);
    let mut usage = path.to_owned();
    if options.iter().any(|option| !option.is_required_set()) {
        usage += " [OPTIONS]";
    }
    for option in options.iter().filter(|option| option.is_required_set()) {
        usage += &format!(" {}", names(option).pop().unwrap());
    }
    for arg in &arguments {
        let many = if is_repeatable(arg) { "..." } else { "" };
        let escape = if arg.is_last_set() { "-- " } else { "" };
        let name = format!("{escape}{}{many}", value_name(arg));
        usage += &if arg.is_required_set() { format!(" {name}") } else { format!(" [{name}]") };
    }
    match (command.has_subcommands(), command.is_args_conflicts_with_subcommands_set()) {
        (false, _) => usage,
        (true, false) => format!("{usage} COMMAND"),
        (true, true) => format!("{usage}\n{path} COMMAND"),
    }
}

fn command_table(parent: &Command, link: impl Fn(&str) -> String) -> String {
    let mut table = "| command | meaning |\n|---|---|\n".to_owned();
    for command in visible(parent) {
        let name = command.get_name();
        table += &row(&[format!("[`{name}`]({})", link(name)), markdown(&plain(command.get_about()))]);
    }
    table + "\n"
}

fn argument_table(title: &str, args: &[&Arg]) -> String {
    if args.is_empty() {
        return String::new();
    }
    let rows: String = args.iter().map(|arg| row(&[code_list(&names(arg)), meaning(arg)])).collect();
    format!("| {title} | meaning |\n|---|---|\n{rows}\n")
}

fn row(cells: &[String]) -> String {
    // A pipe ends a cell even inside of code.
    let cells: Vec<String> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

/// All names of an option or argument, for example `-m` and `--memory SIZE`.
fn names(arg: &Arg) -> Vec<String> {
    if arg.is_positional() {
        return vec![value_name(arg)];
    }
    let value = match (arg.get_action().takes_values(), arg.is_require_equals_set()) {
        (true, true) => format!("[={}]", value_name(arg)),
        (true, false) => format!(" {}", value_name(arg)),
        (false, _) => String::new(),
    };
    let short = arg.get_short_and_visible_aliases().unwrap_or_default();
    let long = arg.get_long_and_visible_aliases().unwrap_or_default();
    let short = short.iter().map(|letter| format!("-{letter}"));
    short.chain(long.iter().map(|word| format!("--{word}{value}"))).collect()
}

fn value_name(arg: &Arg) -> String {
    arg.get_value_names().unwrap().join(" ")
}

fn is_repeatable(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::Append)
}

/// The long help, and then the values, the variable and the default in lines of their own.
fn meaning(arg: &Arg) -> String {
    let mut help = plain(arg.get_long_help().or(arg.get_help()));
    assert!(!help.is_empty(), "`{}` has no help", arg.get_id());
    let variable = take_note(&mut help, "env").or(arg.get_env().map(|name| name.display().to_string()));
    let mut default = take_note(&mut help, "default").map(|text| markdown(&text));
    let of_new_vms = take_note(&mut help, "new VMs").map(|text| markdown(&text));
    if is_repeatable(arg) && !arg.is_positional() && !help.contains("be repeated") {
        help += "\n\nCan be repeated.";
    }
    let mut lines = vec![sentences(&help)];
    if arg.get_action().takes_values() && !arg.is_hide_possible_values_set() {
        lines.extend(possible_values(arg));
    }
    if let ([value], false) = (arg.get_default_values(), arg.is_hide_default_value_set()) {
        default = Some(format!("`{}`", value.display()));
    }
    lines.extend(variable.map(|name| format!("Variable: `{name}`")));
    lines.extend(default.map(|value| format!("Default: {value}")));
    lines.extend(of_new_vms.map(|value| format!("Default for new VMs: {value}")));
    lines.join("<br>")
}

fn possible_values(arg: &Arg) -> Vec<String> {
    let (mut lines, mut bare) = (vec![], vec![]);
    for value in arg.get_possible_values().iter().filter(|value| !value.is_hide_set()) {
        match value.get_help() {
            Some(help) => lines.push(format!("`{}`: {}", value.get_name(), markdown(&help.to_string()))),
            None => bare.push(value.get_name().to_owned()),
        }
    }
    lines.extend((!bare.is_empty()).then(|| format!("Values: {}", code_list(&bare))));
    lines
}

/// Removes a note such as `[default: 60s]` from a help text, and returns its value.
fn take_note(help: &mut String, label: &str) -> Option<String> {
    let (before, rest) = help.split_once(&format!(" [{label}: "))?;
    let (value, after) = rest.split_once(']')?;
    let value = value.to_owned();
    *help = format!("{before}{after}");
    Some(value)
}

fn code_list(words: &[String]) -> String {
    format!("`{}`", words.join("`, `"))
}

fn plain(help: Option<&StyledStr>) -> String {
    help.map(ToString::to_string).unwrap_or_default()
}

/// The paragraphs of a help text in one line of Markdown. Each gets a full stop.
fn sentences(help: &str) -> String {
    let paragraphs = help.split("\n\n").map(|text| markdown(text.strip_suffix('.').unwrap_or(text)) + ".");
    paragraphs.collect::<Vec<_>>().join(" ")
}

/// A help text as Markdown. Its only markup is code in backticks.
fn markdown(help: &str) -> String {
    let parts = help.split('`').enumerate().map(|(at, part)| match at % 2 {
        0 => part.split([' ', '\n']).map(escaped).collect::<Vec<_>>().join(" "),
        _ => format!("`{part}`"),
    });
    parts.collect()
}

fn escaped(word: &str) -> String {
    let core = word.trim_start_matches('(').trim_end_matches([')', ',', ';', ':', '.']);
    // As text, mdBook would turn `--` into a dash, and GitHub would turn an address into a link.
    if core.starts_with('-') || core.contains("://") {
        return word.replacen(core, &format!("`{core}`"), 1);
    }
    let escape = |letter| match letter {
        '<' => "&lt;".to_owned(),
        '>' => "&gt;".to_owned(),
        '\\' | '*' | '_' | '[' | ']' | '~' | '&' | '"' | '$' => format!("\\{letter}"),
        _ => letter.to_string(),
    };
    word.chars().map(escape).collect()
}

/// The files of a folder that differ from these pages, are missing, or belong to no command.
fn stale(folder: &Path, pages: &BTreeMap<String, String>) -> Vec<String> {
    let files = std::fs::read_dir(folder).into_iter().flatten();
    let files = files.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let surplus = files.filter(|name| name.ends_with(".md") && !pages.contains_key(name));
    let differs =
        |name: &&String| std::fs::read_to_string(folder.join(name)).ok().as_ref() != pages.get(*name);
    pages.keys().filter(differs).cloned().chain(surplus).collect()
}

#[test]
fn the_reference_of_commands_is_up_to_date() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/cli");
    let pages = pages(&blixard_cli::definition());
    if std::env::var_os("BLIXARD_WRITE_DOCS").is_some() {
        std::fs::create_dir_all(&folder).unwrap();
        for name in stale(&folder, &pages) {
            match pages.get(&name) {
                Some(page) => std::fs::write(folder.join(name), page).unwrap(),
                None => std::fs::remove_file(folder.join(name)).unwrap(),
            }
        }
    }
    let stale = stale(&folder, &pages);
    assert!(stale.is_empty(), "{stale:?} in docs/reference/cli/ are out of date: {REGENERATE}");
}

#[test]
fn pages_of_changed_new_and_hidden_commands_are_stale() {
    let folder = tempfile::tempdir().unwrap();
    for (name, page) in pages(&blixard_cli::definition()) {
        std::fs::write(folder.path().join(name), page).unwrap();
    }
    let changed = blixard_cli::definition()
        .mut_subcommand("stop", |stop| stop.mut_arg("time", |time| time.default_value("11")))
        .mut_subcommand("top", |top| top.hide(true))
        .subcommand(Command::new("new").about("New"));
    assert_eq!(stale(folder.path(), &pages(&changed)), ["README.md", "new.md", "stop.md", "top.md"]);
}

#[test]
fn help_does_not_become_markup() {
    let help = "Reads <FILE> | * (--all), `a|<b>` [default: http://HOST]\n\nSee [x].";
    let option = Arg::new("from").long("from").value_name("A|B").help(help);
    assert_eq!(
        argument_table("option", &[&option]).lines().nth(2).unwrap(),
        concat!(
            r"| `--from A\|B` | Reads &lt;FILE&gt; \| \* (`--all`), `a\|<b>`. See \[x\].",
            "<br>Default: `http://HOST` |"
        )
    );
}

#[test]
fn only_the_long_help_has_the_details() {
    for (option, has_details) in [("-h", false), ("--help", true)] {
        let ((code, out, _), _) = super::with(vec![], &["run", option]);
        assert_eq!((code, out.contains("1 to 32 are allowed")), (0, has_details), "{out}");
    }
}

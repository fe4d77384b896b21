//! The option `-p`. It names the project, but users of Docker publish ports with it: `run -p 8080:80 nginx`.
//!
//! Before clap reads the command line, `-p` with a port becomes `--publish`, for commands that have this
//! option. Names of projects contain neither colons nor slashes, so only a name like `80` is ambiguous.

use std::ffi::OsString;

use blixard_api::attachments::Port;
use clap::{Arg, Command};

use super::docker_forms;

/// The short option.
const SHORT: char = 'p';
/// The option that ports are given to.
const PUBLISH: &str = "publish";

/// Returns the words of a command line with `--publish` where `-p` has a port. The same pass rewrites the
/// [other forms of Docker](docker_forms).
pub fn with_ports(words: impl IntoIterator<Item = OsString>, program: &Command) -> Vec<OsString> {
    let mut words = Vec::from_iter(words).into_iter().peekable();
    let mut done: Vec<OsString> = words.next().into_iter().collect();
    let mut command = program;
    let mut arguments = 0;
    while let Some(word) = words.next() {
        let Some(text) = word.to_str().map(str::to_owned) else {
            done.push(word);
            break;
        };
        if text == "--" {
            done.push(word);
            break;
        }
        // The program and its arguments follow this many arguments.
        let inner = command.get_positionals().position(Arg::is_trailing_var_arg_set);
        if arguments > 0 && inner == Some(arguments) && text.starts_with('-') {
            // kubectl ends its options with `--`: `exec web -it -- sh`.
            let is_kubectl = !docker_forms::takes_image(command) && words.clone().any(|later| later == "--");
            if !is_kubectl {
                done.extend(["--".into(), word]);
                break;
            }
        }
        if docker_forms::takes_image(command)
            && let Some(respelled) = docker_forms::respelled(&text, words.peek(), command)
        {
            let has_value = respelled.last().is_some_and(|last| last == "--hostname");
            done.extend(respelled);
            done.extend(words.next_if(|_| has_value));
            continue;
        }
        let option = |found: &dyn Fn(&Arg) -> bool| {
            command
                .get_arguments()
                .chain(program.get_arguments())
                .find(|arg| found(arg))
                .is_some_and(takes_value)
        };
        if let Some(long) = text.strip_prefix("--") {
            done.push(word);
            let has_name = |arg: &Arg| {
                arg.get_long() == Some(long) || arg.get_all_aliases().is_some_and(|all| all.contains(&long))
            };
            if option(&has_name) {
                done.extend(words.next());
            }
        } else if let Some(letters) = text.strip_prefix('-').filter(|letters| !letters.is_empty()) {
            let has_letter = |letter: char| {
                move |arg: &Arg| arg.get_short_and_visible_aliases().is_some_and(|all| all.contains(&letter))
            };
            let valued = letters.char_indices().find(|(_, letter)| option(&has_letter(*letter)));
            let Some((at, letter)) = valued else {
                done.push(word);
                continue;
            };
            let (flags, rest) = letters.split_at_checked(at).unwrap_or((letters, ""));
            let value = rest.strip_prefix(letter).unwrap_or_default();
            let value = value.trim_prefix('=');
            let next = if value.is_empty() { words.next() } else { None };
            let port = next.as_ref().map_or(Some(value), |next| next.to_str()).filter(|value| is_port(value));
            let publishes =
                letter == SHORT && command.get_arguments().any(|arg| arg.get_long() == Some(PUBLISH));
            match port.filter(|_| publishes) {
                Some(port) => {
                    done.extend((!flags.is_empty()).then(|| format!("-{flags}").into()));
                    done.push(format!("--{PUBLISH}={port}").into());
                }
                None => {
                    done.push(word);
                    done.extend(next);
                }
            }
        } else {
            done.push(word);
            match command.find_subcommand(&text) {
                Some(found) => command = found,
                None => arguments += 1,
            }
            // This is the first word of a command in a VM, whose options are its own.
            if inner.is_some_and(|before| arguments > before) {
                break;
            }
        }
    }
    done.extend(words);
    done
}

fn takes_value(option: &Arg) -> bool {
    option.get_action().takes_values() && !option.is_require_equals_set()
}

/// Whether a value of `-p` is meant as a port, even if it is a wrong one.
fn is_port(value: &str) -> bool {
    value.contains([':', '/']) || value.parse::<Port>().is_ok()
}

#[cfg(test)]
mod tests {
    use blixard_api::ProjectName;
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::args::cli::{Cli, Command as Verb};

    /// The project and the published ports of `run`.
    fn read(words: &str) -> (Option<ProjectName>, String) {
        let words = std::iter::once("blixard").chain(words.split(' ')).map(OsString::from);
        let cli = Cli::try_parse_from(with_ports(words, &Cli::command())).unwrap();
        let Verb::Run(run) = cli.command else { panic!("not run") };
        let ports: Vec<String> = run.settings.network.publish.iter().map(ToString::to_string).collect();
        (cli.global.project, ports.join(" "))
    }

    #[test]
    fn ports_after_run_are_published_and_names_are_projects() {
        for (words, project, ports) in [
            ("run -p 8080:80 img", None, "8080:80"),
            ("run -d -p 8080:80 -p 127.0.0.1:53:53/udp --name x img", None, "8080:80 127.0.0.1:53:53/udp"),
            ("run -p80 -p=443:443 img", None, "80 443:443"),
            ("run -dp 8080:80 img", None, "8080:80"),
            ("run -p shop img", Some("shop"), ""),
            ("run -p shop -p 8080:80 img", Some("shop"), "8080:80"),
            ("-p shop run -p 8080:80 img", Some("shop"), "8080:80"),
            ("run --project 80 img", Some("80"), ""),
            ("run -p 8080:80 img ssh -p 2222:22 host", None, "8080:80"),
            ("run -e A=b img -p 2:2", None, ""),
        ] {
            assert_eq!(read(words), (project.map(ProjectName::from), ports.to_owned()), "{words}");
        }
    }

    #[test]
    fn other_commands_and_their_arguments_stay_as_they_are() {
        for words in [
            "blixard",
            "blixard ps -p 8080:80",
            "blixard -p 80 ps",
            "blixard exec web ssh -p 22:22",
            "blixard exec -- web -p 1:1",
            "blixard run -- img -p 1:1",
            "blixard run img sh -p 1:1",
        ] {
            let words: Vec<OsString> = words.split(' ').map(OsString::from).collect();
            assert_eq!(with_ports(words.clone(), &Cli::command()), words);
        }
    }
}

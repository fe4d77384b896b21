//! Next steps for users who type what docker, incus or kubectl would understand.

mod table;

use blixard_api::ProjectStr;
use clap::CommandFactory;
use clap::error::{ContextKind, ErrorKind};

use crate::args::cli::Cli;
use crate::error::CliError;
use table::HINTS;

/// Explains a command or option that clap does not know, if users of those programs are likely to type it.
pub fn explain(error: &clap::Error) -> Option<CliError> {
    let (what, word) = match error.kind() {
        ErrorKind::InvalidSubcommand => ("command", ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => ("option", ContextKind::InvalidArg),
        _ => return None,
    };
    let word = error.get(word)?.to_string();
    // "Usage: blixard image [OPTIONS] <COMMAND>": the command is what precedes the brackets and options.
    let usage = error.get(ContextKind::Usage)?.to_string();
    let command = usage.split_whitespace().skip(2).take_while(|part| !part.starts_with(['[', '<', '-']));
    let whole = command.chain([word.as_str()]).collect::<Vec<_>>().join(" ");
    let is_option = word.starts_with('-');
    let of_run = whole.strip_prefix("create ").map(|option| format!("run {option}"));
    let matches = |known: &str| {
        // `delete *` stands for any further word.
        let any = known.strip_suffix('*').filter(|_| !is_option);
        known == whole
            || of_run.as_deref() == Some(known)
            || (known == word && is_option)
            || any.is_some_and(|command| whole.starts_with(command))
    };
    let hint = HINTS.iter().find(|hint| hint.words.iter().any(|known| matches(known)))?;
    Some(CliError::Usage {
        message: format!("there is no {what} `{whole}`: {}", hint.reason),
        suggestion: hint.instead.into(),
    })
}

/// The help of a command that needs another word, such as `blixard volume`. Clap prints it by itself only if
/// no option has a value from the environment.
pub fn help_for(error: &clap::Error) -> Option<String> {
    if error.kind() != ErrorKind::MissingSubcommand {
        return None;
    }
    let path = error.get(ContextKind::InvalidSubcommand)?.to_string();
    let mut program = Cli::command();
    program.build();
    let mut command = &mut program;
    for name in path.split(' ').skip(1) {
        command = command.find_subcommand_mut(name)?;
    }
    Some(command.render_help().to_string())
}

/// Explains a project that looks like the ports of `docker run -p 8080:80`. Names of projects have no colon.
pub fn check_project(project: &ProjectStr) -> Result<(), CliError> {
    if !project.contains(':') {
        return Ok(());
    }
    Err(CliError::Usage {
        message: format!(
            "`-p {project}`: -p names the project here; ports are published by `run` and `update`"
        ),
        suggestion: format!("blixard run -p {project} IMAGE; blixard port VM shows the ports of a VM"),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn explained(words: &str) -> Option<String> {
        let error = Cli::try_parse_from(std::iter::once("blixard").chain(words.split(' '))).unwrap_err();
        explain(&error).map(|error| error.to_text())
    }

    #[test]
    fn commands_that_only_docker_or_kubectl_have_get_a_hint() {
        for (words, next) in [
            ("login ghcr.io", "docker login REGISTRY"),
            ("job create nightly", "--schedule"),
            ("job stop nightly", "blixard stop VM"),
            ("image load -i a.tar", "blixard image import FILE"),
            ("create -f app.yaml", "blixard apply -f"),
            ("create --device-read-bps /dev/sda:1mb img", "--disk-bps"),
            ("start -a web", "blixard logs -f"),
            ("edit web", "blixard update VM"),
            ("config set box limits.cpu=2", "blixard update VM"),
            ("config use-context prod", "blixard context use NAME"),
            ("file push a box/a", "blixard cp"),
            ("storage volume list", "blixard volume"),
            ("update --name b a", "blixard rename VM NAME"),
            ("reboot web", "blixard restart VM"),
            ("get pods", "blixard ps"),
            ("volume create --driver rbd data", "--storage"),
            ("volume prune", "blixard volume rm NAME"),
            ("expose web", "blixard update VM -p"),
            ("ps --format json", "-o json"),
            ("ps -n web", "-p PROJECT"),
            ("inspect web --namespace x", "-p PROJECT"),
            ("ssh web", "blixard exec -it VM sh"),
            ("list", "blixard ps"),
            ("delete pod web", "blixard rm -f VM"),
            ("delete web", "blixard rm -f VM"),
            ("top nodes", "blixard top"),
            ("rollout undo deployment/web", "--rollback"),
            ("scale --replicas=3 deployment/web", "blixard scale"),
            ("drain node1", "blixard node drain"),
            ("run --image=nginx web", "blixard run -d"),
            ("logs --previous web", "blixard logs VM"),
            ("copy web other", "blixard fork VM NAME"),
            ("move web b", "blixard migrate"),
            ("compose up --watch", "compose up -d"),
            ("compose --dry-run up", "blixard diff"),
            ("run --device-write-bps /dev/sda:1mb img", "--disk-bps"),
        ] {
            let text = explained(words).unwrap_or_default();
            assert!(text.split("\nTry: ").nth(1).is_some_and(|try_| try_.contains(next)), "{words}: {text}");
        }
    }

    #[test]
    fn a_group_of_commands_without_a_command_shows_its_help() {
        // An option stands here for a value from the environment.
        let help = |words: &[&str]| help_for(&Cli::try_parse_from(words).unwrap_err()).unwrap_or_default();
        assert!(help(&["blixard", "-q"]).contains("blixard [OPTIONS] <COMMAND>"));
        assert!(help(&["blixard", "volume", "-q"]).contains("blixard volume [OPTIONS] <COMMAND>"));
        assert_eq!(help(&["blixard", "run", "-q"]), "");
    }

    #[test]
    fn other_mistakes_get_the_errors_of_clap() {
        for words in ["run --nonsense img", "nonsense", "node create", "run", "stop -v web"] {
            assert_eq!(explained(words), None, "{words}");
        }
    }

    #[test]
    fn ports_are_not_mistaken_for_a_project() {
        let error = check_project("127.0.0.1:8080:80/udp".into()).unwrap_err();
        assert_eq!(error.code(), 2);
        let text = error.to_text();
        assert!(text.contains("blixard run -p 127.0.0.1:8080:80/udp IMAGE"), "{text}");
        assert!(check_project("web".into()).is_ok() && check_project("80".into()).is_ok());
    }
}

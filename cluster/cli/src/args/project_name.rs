//! `compose -p NAME`. Elsewhere `-p` names the project of the cluster, but users of Docker name the
//! application with it. Before clap reads the command line, `-p` between `compose` and its command becomes
//! `--project-name`.

use std::ffi::OsString;

use clap::{Arg, Command};

/// The command whose `-p` has another meaning.
const COMPOSE: &str = "compose";

/// Returns the words of a command line with `--project-name` where `-p` names an application.
pub fn with_names(words: impl IntoIterator<Item = OsString>, program: &Command) -> Vec<OsString> {
    let mut words: Vec<OsString> = words.into_iter().collect();
    let Some(found) = next_command(&words, 1, &[program]) else { return words };
    let compose =
        program.find_subcommand(COMPOSE).filter(|_| words.get(found).is_some_and(|it| it == COMPOSE));
    let Some(compose) = compose else { return words };
    let end = next_command(&words, found + 1, &[compose, program]).unwrap_or(words.len());
    for word in words.iter_mut().take(end).skip(found + 1) {
        let Some(value) = word.to_str().and_then(|text| text.strip_prefix("-p")) else { continue };
        *word = match value.trim_prefix('=') {
            "" => "--project-name".into(),
            name => format!("--project-name={name}").into(),
        };
    }
    words
}

/// The place of the first word from `at` on that is neither an option nor the value of one.
pub fn next_command(words: &[OsString], mut at: usize, commands: &[&Command]) -> Option<usize> {
    loop {
        let word = words.get(at)?.to_str()?;
        if !word.starts_with('-') {
            return Some(at);
        }
        let is_named = |arg: &Arg| match word.strip_prefix("--") {
            Some(long) => arg.get_long() == Some(long),
            None => {
                let mut letters = word.chars().skip(1);
                arg.get_short().is_some() && arg.get_short() == letters.next() && letters.next().is_none()
            }
        };
        let mut options = commands.iter().flat_map(|command| command.get_arguments());
        let has_value = options.any(|arg| is_named(arg) && arg.get_action().takes_values());
        at += if has_value { 2 } else { 1 };
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::ProjectStr;
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::args::cli::{Cli, Command as Verb};

    #[test]
    fn the_option_p_means_the_application_after_compose_and_the_project_elsewhere() {
        for (words, project, name) in [
            ("compose -p shop up -d", None, Some("shop")),
            ("compose -f a.yaml -pshop -f b.yaml up", None, Some("shop")),
            ("-p web -o json compose -p=shop ps", Some("web"), Some("shop")),
            ("compose up -p web", Some("web"), None),
            ("compose exec web ssh -p 22", None, None),
            ("-H compose compose --project web ps", Some("web"), None),
        ] {
            let all = std::iter::once("blixard").chain(words.split(' ')).map(OsString::from);
            let cli = Cli::try_parse_from(with_names(all, &Cli::command())).expect(words);
            let Verb::Compose(compose) = cli.command else { panic!("{words}") };
            assert_eq!(
                (cli.global.project.as_deref(), compose.files.project_name.as_deref()),
                (project.map(ProjectStr::new), name)
            );
        }
        let other: Vec<OsString> = ["blixard", "run", "-p", "compose", "img"].map(OsString::from).into();
        assert_eq!(with_names(other.clone(), &Cli::command()), other);
    }
}

//! `commit --change`: the instructions of a Dockerfile that change only the settings of an image.

use std::path::Path;
use std::str::FromStr;

use blixard_api::image::ImageConfig;
use blixard_manifest::model::variables::expand;
use blixard_vmm_api::signal;

use crate::error::CliError;

/// One instruction. Except in commands, its texts may have variables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Command(Vec<String>),
    Entrypoint(Vec<String>),
    Env(Vec<(String, String)>),
    Expose(Vec<String>),
    Label(Vec<(String, String)>),
    StopSignal(String),
    User(String),
    Volume(Vec<String>),
    Workdir(String),
}

impl FromStr for Change {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, rest) = text.trim().split_once(char::is_whitespace).unwrap_or((text.trim(), ""));
        let (name, rest) = (name.to_ascii_uppercase(), rest.trim());
        let list = || serde_json::from_str::<Vec<String>>(rest).ok();
        let command = || list().unwrap_or_else(|| ["/bin/sh", "-c", rest].map(str::to_owned).into());
        let change = match name.as_str() {
            "CMD" => Ok(Self::Command(command())),
            "ENTRYPOINT" => Ok(Self::Entrypoint(command())),
            "ENV" => pairs(rest).map(Self::Env),
            "EXPOSE" => rest.split_whitespace().map(port).collect::<Result<_, _>>().map(Self::Expose),
            "LABEL" => pairs(rest).map(Self::Label),
            "STOPSIGNAL" if signal::number(rest).is_some() => Ok(Self::StopSignal(rest.into())),
            "STOPSIGNAL" => Err(format!("there is no signal {rest:?}")),
            "USER" => Ok(Self::User(rest.into())),
            "VOLUME" => list().map_or_else(|| words(rest), Ok).map(Self::Volume),
            "WORKDIR" => Ok(Self::Workdir(rest.into())),
            _ => {
                let all = "CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, STOPSIGNAL, USER, VOLUME and WORKDIR";
                return Err(format!("only {all} are allowed"));
            }
        };
        if rest.is_empty() { Err(format!("{name} needs a value")) } else { change }
    }
}

/// Splits a text as a shell does. A dollar sign in single quotes or after a backslash becomes `$$`.
fn words(text: &str) -> Result<Vec<String>, String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut letters = text.chars().peekable();
    while let Some(letter) = letters.next() {
        let (letter, is_literal) = match (quote, letter) {
            (None, _) if letter.is_whitespace() => {
                words.extend(word.take());
                continue;
            }
            (None, '"' | '\'') | (Some('"'), '"') | (Some('\''), '\'') => {
                quote = quote.xor(Some(letter));
                word.get_or_insert_default();
                continue;
            }
            (None, '\\') => (letters.next().unwrap_or(letter), true),
            (Some('"'), '\\') => (letters.next_if(|next| "\"$\\".contains(*next)).unwrap_or(letter), true),
            _ => (letter, quote == Some('\'')),
        };
        let times = if letter == '$' && is_literal { 2 } else { 1 };
        word.get_or_insert_default().extend(std::iter::repeat_n(letter, times));
    }
    words.extend(word);
    if quote.is_some() { Err("a quotation mark is not closed".into()) } else { Ok(words) }
}

/// Reads `KEY=VALUE …`, or the older form `KEY VALUE`.
fn pairs(text: &str) -> Result<Vec<(String, String)>, String> {
    let words = words(text)?;
    if let [key, value @ ..] = words.as_slice()
        && !(key.contains('=') || key.is_empty() || value.is_empty())
    {
        return Ok(vec![(key.clone(), value.join(" "))]);
    }
    words.iter().map(|word| crate::units::parse_label(word)).collect()
}

fn port(text: &str) -> Result<String, String> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    match number.parse::<u16>() {
        Ok(number @ 1..) if protocol == "tcp" || protocol == "udp" => Ok(format!("{number}/{protocol}")),
        _ => Err(format!("{text:?} is no port such as 80 or 53/udp")),
    }
}

/// Makes the changes in their order.
///
/// # Errors
/// A variable or a path has no valid form.
pub fn apply(changes: &[Change], config: &mut ImageConfig) -> Result<(), CliError> {
    let wrong = |message| CliError::Usage { message, suggestion: "correct the value of --change".into() };
    // As in a Dockerfile, a new entry point does not get the earlier arguments.
    if changes.iter().any(|change| matches!(change, Change::Entrypoint(_))) {
        config.command.clear();
    }
    for change in changes {
        let env = config.env.clone();
        let value = |text: &str| {
            let look_up = |name: &str| env.get(name).map(String::as_str);
            expand(text, &look_up, &mut Vec::new()).map_err(|error| wrong(error.to_string()))
        };
        let values = |pairs: &[(String, String)]| -> Result<Vec<(String, String)>, CliError> {
            pairs.iter().map(|(key, text)| Ok((key.clone(), value(text)?))).collect()
        };
        match change {
            Change::Command(words) => config.command.clone_from(words),
            Change::Entrypoint(words) => config.entrypoint.clone_from(words),
            Change::Env(pairs) => config.env.extend(values(pairs)?),
            Change::Expose(ports) => config.exposed_ports.extend_from_slice(ports),
            Change::Label(pairs) => config.labels.extend(values(pairs)?),
            Change::StopSignal(name) => config.stop_signal.clone_from(name),
            Change::User(user) => config.user = value(user)?,
            Change::Volume(paths) => {
                for path in paths {
                    config.volumes.push(value(path)?);
                }
            }
            Change::Workdir(path) => {
                config.cwd = Path::new("/").join(&config.cwd).join(value(path)?).display().to_string();
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn instructions_mean_the_same_as_in_a_dockerfile() {
        let before = json!({"command": ["old"], "env": {"PATH": "/bin"}, "cwd": "/srv"});
        let mut config = from_value(before).unwrap();
        let changes = [
            r#"ENV PATH=/opt:$PATH A="b c" B='$PATH' C=\$x D="""#,
            "env OLD two words",
            r#"ENTRYPOINT ["run", "$A"]"#,
            "WORKDIR app",
            "EXPOSE 80 53/UDP",
            "LABEL at=${PATH}",
        ];
        apply(&changes.map(|text| text.parse().unwrap()), &mut config).unwrap();
        let wanted = json!({
            "env": {"PATH": "/opt:/bin", "A": "b c", "B": "$PATH", "C": "$x", "D": "", "OLD": "two words"},
            "entrypoint": ["run", "$A"], "cwd": "/srv/app", "exposed_ports": ["80/tcp", "53/udp"],
            "labels": {"at": "/opt:/bin"},
        });
        assert_eq!(config, from_value(wanted).unwrap());
        assert_eq!(
            "CMD a | b".parse(),
            Ok(Change::Command(["/bin/sh", "-c", "a | b"].map(Into::into).into()))
        );
    }

    #[test]
    fn other_instructions_and_wrong_values_are_refused() {
        for text in ["RUN ls", "", "CMD", "ENV A", "ENV A='b", "ENV A=b c", "EXPOSE 0", "STOPSIGNAL NONE"] {
            assert!(text.parse::<Change>().is_err(), "{text}");
        }
    }
}

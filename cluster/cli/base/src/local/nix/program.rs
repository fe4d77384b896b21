//! Calls `nix`, with options that versions 2.4 and later have. All settings are the user's.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use serde::Deserialize;

/// The arguments with which `nix` finds something to build.
#[derive(Debug, PartialEq, Eq)]
pub struct Installable(Vec<String>);

/// An entry of `nix build --json`. Versions differ in how they print a plain store path.
#[derive(Deserialize)]
#[serde(untagged)]
enum Built {
    Derivation { outputs: BTreeMap<String, String> },
    Path { path: String },
    Text(String),
}

impl Installable {
    /// What the user means by this text. `is_local` says that a file, folder or link has this path.
    pub fn of(text: &str, is_local: bool) -> Self {
        // Nix would look up a bare name in its registry of flakes.
        let mut text =
            if is_local && !text.contains('/') && text != "." { format!("./{text}") } else { text.into() };
        if is_local && Path::new(&text).extension().is_some_and(|end| end == "nix") {
            return Self(vec!["--file".into(), text]);
        }
        let system = text.split_once("#nixosConfigurations.").map(|(_, name)| name);
        if system.is_some_and(|name| !name.contains('.') || name.ends_with('"')) {
            text.push_str(".config.system.build.toplevel");
        }
        Self(vec!["--".into(), text])
    }

    /// Builds it, and returns its store paths. Links in `roots` protect them.
    pub fn build(&self, roots: &Path, is_quiet: bool) -> io::Result<Vec<String>> {
        let mut command = nix(&["build", "--json", "--out-link"]);
        command.arg(roots.join("result")).args(is_quiet.then_some("--quiet")).args(&self.0);
        let built: Vec<Built> = serde_json::from_slice(&output(command, "nix build")?)?;
        let paths = built.into_iter().flat_map(|built| match built {
            Built::Derivation { outputs } => outputs.into_values().collect(),
            Built::Path { path } | Built::Text(path) => vec![path],
        });
        let paths: Vec<String> = paths.collect();
        if paths.is_empty() { Err(io::Error::other("it contains no derivation")) } else { Ok(paths) }
    }

    /// The program that `nix run` would start, if the package names one. A store path names none.
    pub fn main_program(&self) -> Option<String> {
        let mut command = nix(&["eval", "--raw", "--apply", "package: package.meta.mainProgram"]);
        command.args(&self.0).stderr(Stdio::null());
        String::from_utf8(output(command, "nix eval").ok()?).ok()
    }
}

/// These store paths and all that they refer to, sorted.
pub fn closure(paths: &[String]) -> io::Result<Vec<String>> {
    let mut command = nix(&["path-info", "--offline", "--recursive", "--"]);
    command.args(paths);
    let text = String::from_utf8(output(command, "nix path-info")?).map_err(io::Error::other)?;
    let mut closure: Vec<String> = text.lines().map(str::to_owned).collect();
    closure.sort();
    closure.dedup();
    Ok(closure)
}

/// What `nix-store --load-db` needs to know these paths.
pub fn registration(paths: &[String]) -> io::Result<Vec<u8>> {
    let mut command = Command::new("nix-store");
    command.arg("--dump-db").args(paths);
    output(command, "nix-store --dump-db")
}

/// Lets `read` read a store path as an archive of Nix. The store need not be mounted at its own path.
pub fn dump(path: &str, read: impl FnOnce(&mut dyn Read) -> io::Result<()>) -> io::Result<()> {
    let mut child = nix(&["store", "dump-path", "--offline", "--", path]).stdout(Stdio::piped()).spawn()?;
    let stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    // The pipe is closed before the wait, so `nix` also ends if its output is not read to the end.
    let result = read(&mut BufReader::with_capacity(64 << 10, stdout));
    let status = child.wait()?;
    let failed = |cause: &dyn std::fmt::Display| io::Error::other(format!("cannot read {path}: {cause}"));
    result.map_err(|error| failed(&error))?;
    if status.success() { Ok(()) } else { Err(failed(&status)) }
}

fn nix(words: &[&str]) -> Command {
    let mut command = Command::new("nix");
    command.args(["--extra-experimental-features", "nix-command flakes"]).args(words);
    command.env_remove("BLIXARD_TOKEN");
    command
}

/// The standard output of a program. Its progress and its errors go to the user.
fn output(mut command: Command, what: &str) -> io::Result<Vec<u8>> {
    let started = command.stdout(Stdio::piped()).spawn();
    let child =
        started.map_err(|error| io::Error::new(error.kind(), format!("cannot run `{what}`: {error}")))?;
    let output = child.wait_with_output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("`{what}` has failed ({})", output.status)));
    }
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_files_and_systems_get_the_form_that_nix_expects() {
        for (text, is_local, expected) in [
            ("result", true, "-- ./result"),
            ("hello", false, "-- hello"),
            ("--offline", false, "-- --offline"),
            (".", true, "-- ."),
            ("app.nix", true, "--file ./app.nix"),
            ("github:a/b.nix", false, "-- github:a/b.nix"),
            (".#nixosConfigurations.web", false, "-- .#nixosConfigurations.web.config.system.build.toplevel"),
            (".#nixosConfigurations.web.pkgs.hello", false, "-- .#nixosConfigurations.web.pkgs.hello"),
        ] {
            assert_eq!(Installable::of(text, is_local).0.join(" "), expected);
        }
    }
}

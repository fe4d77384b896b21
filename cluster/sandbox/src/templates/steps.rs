//! Translates the steps of a template into a Dockerfile.

use std::collections::BTreeSet;

use serde::Deserialize;

use super::quoting::{NEWLINE, array, word};
use super::uploads;
use crate::control::options::{self, Others};
use crate::error::Error;

/// The user and the folder with which a template begins, as at E2B.
const USER: &str = "user";
const HOME: &str = "/home/user";
const ROOT: &str = "root";

/// Runs `$1` as a login shell does. A profile may replace `PATH`, so the image's one is put before it.
pub const SHELL: &str = r#"s=/bin/sh; [ ! -x /bin/bash ] || s=/bin/bash
exec $s -lc 'PATH=$1:$PATH; shift; eval "shift; $1"' $s "$PATH" "$1""#;
/// Creates the user `$1` unless it exists. Images have different programs for that, or none.
const ADD_USER: &str = r#"
if ! grep -qs "^$1:" /etc/passwd; then
    id=1000 shell=/bin/sh
    while cut -d: -f3 /etc/passwd /etc/group | grep -qx $id; do id=$((id + 1)); done
    [ ! -x /bin/bash ] || shell=/bin/bash
    echo "$1:x:$id:$id::/home/$1:$shell" >>/etc/passwd
    grep -qs "^$1:" /etc/group || echo "$1:x:$id:" >>/etc/group
    [ ! -f /etc/shadow ] || echo "$1:*:::::::" >>/etc/shadow
    mkdir -p "/home/$1"
    chown $id:$id "/home/$1"
fi
"#;
/// Programs for E2B expect that the default user can use `sudo`.
const ADD_SUDO: &str = r#"
has() { command -v "$1" >/dev/null; }
if has sudo; then :
elif has apt-get; then apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qqy sudo || :
elif has apk; then apk add -q sudo || :
elif has dnf; then dnf install -qy sudo || :
fi
has sudo || echo "Warning: the image has no sudo, and it could not be installed"
mkdir -p /etc/sudoers.d
echo "$1 ALL=(ALL:ALL) NOPASSWD: ALL" >"/etc/sudoers.d/$1"
chmod 440 "/etc/sudoers.d/$1"
"#;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Step {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    args: Vec<String>,
    files_hash: Option<String>,
    /// This step and all later ones run even if the cache has them.
    force: Option<bool>,
    /// The SDK has acted on it.
    #[serde(rename = "forceUpload")]
    _force_upload: Option<bool>,
    #[serde(flatten)]
    others: Others,
}

/// The part of an uploaded archive that a `COPY` needs. It goes into the folder `hash` of the context.
#[derive(Debug, PartialEq, Eq)]
pub struct Files {
    pub hash: String,
    /// A file or folder in the archive; empty for all of it.
    pub path: String,
}

/// The step of the template that an instruction belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// Its number from 1, `base` or `finalize`.
    pub step: String,
    /// Its line in the log.
    pub title: String,
}

#[derive(Debug, Default)]
pub struct Translation {
    pub text: String,
    /// One for each instruction.
    pub origins: Vec<Origin>,
    pub files: Vec<Files>,
    /// A value has a line break, so the build needs the argument [`NEWLINE`].
    pub has_newline: bool,
    /// The variables that the steps have set. They may be secrets, so sandboxes do not get them.
    pub build_env: BTreeSet<String>,
    /// The user of the template's steps.
    user: String,
    /// The user that the instructions so far have set.
    set_user: String,
}

/// `inherited` is the user of a base that is a template already. `build` is the id of this build.
pub fn translate(
    base: &str,
    inherited: Option<&str>,
    steps: &[Step],
    build: &str,
) -> Result<Translation, Error> {
    let mut all = Translation::default();
    let first = Origin { step: "base".into(), title: format!("FROM {base}") };
    all.add(&first, &format!("FROM {base}"));
    if let Some(user) = inherited {
        (all.user, all.set_user) = (user.to_owned(), user.to_owned());
    } else {
        all.run(&first, ROOT, &["-ec", &[ADD_USER, ADD_SUDO].concat(), "sh", USER]);
        all.add(&first, &format!("WORKDIR {HOME}"));
        all.user = USER.into();
    }
    let mut is_forced = false;
    for (step, number) in steps.iter().zip(1_usize..) {
        let title =
            format!("[{number}/{}] {} {:.300}", steps.len(), step.kind, step.args.join(" ").trim_end());
        let origin = Origin { step: number.to_string(), title };
        if step.force == Some(true) && !std::mem::replace(&mut is_forced, true) {
            all.add(&origin, &format!("ARG BLIXARD_BUILD={build}"));
        }
        let wrong = |error: Error| Error::invalid(format!("step {number}: {}", error.message));
        all.step(&origin, step).map_err(wrong)?;
    }
    let last = Origin { step: "finalize".into(), title: "Saving the template".into() };
    all.add(&last, &format!("USER {}", all.user));
    Ok(all)
}

impl Translation {
    fn add(&mut self, origin: &Origin, instruction: &str) {
        if instruction.contains(NEWLINE) && !self.has_newline {
            self.has_newline = true;
            self.add(origin, &format!("ARG {NEWLINE}"));
        }
        self.text.extend([instruction, "\n"]);
        self.origins.push(origin.clone());
    }

    fn switch_to(&mut self, origin: &Origin, user: &str) {
        if self.set_user != user {
            self.add(origin, &format!("USER {user}"));
            self.set_user = user.to_owned();
        }
    }

    fn run(&mut self, origin: &Origin, user: &str, args: &[&str]) {
        self.switch_to(origin, user);
        self.add(origin, &format!("RUN {}", array(&[&["/bin/sh"], args].concat())));
    }

    fn step(&mut self, origin: &Origin, step: &Step) -> Result<(), Error> {
        options::refuse_others(&step.others)?;
        if step.args.iter().any(|arg| arg.contains('\0')) {
            return Err(Error::invalid("an argument contains NUL"));
        }
        let args: Vec<&str> = step.args.iter().map(String::as_str).collect();
        let usual = self.user.clone();
        let user_in = |given: Option<&&str>| match given.filter(|name| !name.is_empty()) {
            Some(name) => checked_user(name).map(str::to_owned),
            None => Ok(usual.clone()),
        };
        match (step.kind.to_uppercase().as_str(), args.as_slice()) {
            ("RUN", [command, user @ ..]) if user.len() <= 1 => {
                self.run(origin, &user_in(user.first())?, &["-c", SHELL, "sh", command]);
            }
            ("USER", [name]) => {
                self.user = checked_user(name)?.to_owned();
                if ![ROOT, USER].contains(name) && !name.contains(':') && name.parse::<u32>().is_err() {
                    self.run(origin, ROOT, &["-ec", ADD_USER, "sh", name]);
                }
            }
            ("WORKDIR", [path]) if !path.is_empty() => {
                // A new folder belongs to this user.
                self.switch_to(origin, &usual);
                self.add(origin, &format!("WORKDIR {}", word(path)));
            }
            ("ENV", pairs) if !pairs.is_empty() && pairs.len().is_multiple_of(2) => {
                for [name, value] in pairs.as_chunks::<2>().0 {
                    if name.is_empty() || !name.chars().all(is_plain) {
                        return Err(Error::invalid(format!("{name:.100?} is not the name of a variable")));
                    }
                    self.add(origin, &format!("ENV {name}={}", word(value)));
                    // Without `PATH`, a sandbox would not even have that of the base.
                    self.build_env.extend((*name != "PATH").then(|| (*name).to_owned()));
                }
            }
            ("COPY", [source, target, rest @ ..]) if rest.len() <= 2 => {
                let hash = step.files_hash.clone().unwrap_or_default();
                uploads::path(&hash)?;
                let options = format!("--chown={}{}", user_in(rest.first())?, mode_option(rest.get(1))?);
                self.add(
                    origin,
                    &format!("COPY {options} {}", array(&[&format!("{hash}/*"), &word(target)])),
                );
                self.files.push(Files { hash, path: fixed_part(source)? });
            }
            _ => {
                let what = format!("{:.20} with {} arguments", step.kind, args.len());
                return Err(Error::unsupported(&what, "use RUN, COPY, ENV, WORKDIR or USER"));
            }
        }
        Ok(())
    }
}

fn is_plain(c: char) -> bool {
    c.is_ascii_alphanumeric() || "_.-".contains(c)
}

/// Checks `user` or `user:group`.
pub fn checked_user(name: &str) -> Result<&str, Error> {
    let is_name =
        |part: &str| !part.is_empty() && !part.starts_with(['-', '.']) && part.chars().all(is_plain);
    let wrong = || Error::invalid(format!("{name:.100?} is not the name of a user"));
    Some(name).filter(|name| name.splitn(2, ':').all(is_name)).ok_or_else(wrong)
}

fn mode_option(mode: Option<&&str>) -> Result<String, Error> {
    match mode.filter(|mode| !mode.is_empty()).map(|mode| u16::from_str_radix(mode, 8)) {
        None => Ok(String::new()),
        Some(Ok(mode @ ..=0o7777)) => Ok(format!(" --chmod={mode:04o}")),
        Some(_) => Err(Error::invalid("the mode of files must be an octal number such as 0755")),
    }
}

/// The names of a source before its first wildcard. The SDK has packed only the files that match.
fn fixed_part(source: &str) -> Result<String, Error> {
    let mut names = vec![];
    for name in source.split('/').take_while(|name| !name.contains(['*', '?', '[', '{'])) {
        match name {
            "" | "." => {}
            ".." => drop(names.pop().ok_or_else(|| Error::invalid("the source is outside the context"))?),
            name => names.push(name),
        }
    }
    Ok(names.join("/"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn translated(steps: Value) -> Result<Translation, Error> {
        translate("base", Some("anna"), &serde_json::from_value::<Vec<Step>>(steps).unwrap(), "id")
    }

    #[test]
    fn each_instruction_has_its_user_and_its_step() {
        let hash = "a".repeat(64);
        let all = translated(json!([
            { "type": "RUN", "args": ["a\nFROM b", "root"] },
            { "type": "WORKDIR", "args": ["/a b"], "force": true },
            { "type": "ENV", "args": ["A", "1\n2"], "force": true },
            { "type": "COPY", "args": ["./src/*.py", "x y/", "", "0755"], "filesHash": hash },
        ]));
        let all = all.unwrap();
        let expected = [
            ("base", "FROM base"),
            ("1", "USER root"),
            ("1", &format!("RUN {}", array(&["/bin/sh", "-c", SHELL, "sh", "a\nFROM b"]))),
            ("2", "ARG BLIXARD_BUILD=id"),
            ("2", "USER anna"),
            ("2", "WORKDIR '/a b'"),
            ("3", "ARG BLIXARD_NEWLINE"),
            ("3", r#"ENV A='1'"${BLIXARD_NEWLINE}"'2'"#),
            ("4", &format!(r#"COPY --chown=anna --chmod=0755 ["{hash}/*","'x y/'"]"#)),
            ("finalize", "USER anna"),
        ];
        let steps = all.origins.iter().map(|origin| origin.step.as_str());
        assert_eq!(steps.zip(all.text.lines()).collect::<Vec<_>>(), expected);
        assert_eq!(all.files, [Files { hash, path: "src".into() }]);
    }

    #[test]
    fn a_wrong_step_is_refused_with_its_number() {
        let hash = "a".repeat(64);
        for step in [
            json!({ "type": "EXPOSE", "args": ["80"] }),
            json!({ "type": "RUN", "args": ["true"], "mount": "x" }),
            json!({ "type": "RUN", "args": ["true", "a\nRUN b"] }),
            json!({ "type": "ENV", "args": ["A B", "1"] }),
            json!({ "type": "ENV", "args": ["A"] }),
            json!({ "type": "COPY", "args": ["a", "b"], "filesHash": "../a" }),
            json!({ "type": "COPY", "args": ["a/../..", "b"], "filesHash": hash }),
            json!({ "type": "COPY", "args": ["a", "b", "", "u+x"], "filesHash": hash }),
        ] {
            assert!(translated(json!([step])).unwrap_err().message.starts_with("step 1: "), "{step}");
        }
    }
}

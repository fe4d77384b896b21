//! Options of `run` for images with cloud-init.

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use blixard_api::vm::CloudInit;
use clap::Args;
use sha2::{Digest, Sha256};

use crate::error::CliError;

/// Most bytes of user data, and of all keys. Both count for the size of the workload's environment.
const BYTES_MAX: u64 = 56 << 10;
/// How user data can begin (cloud-init's documentation, "User data formats").
const BEGINNINGS: [&str; 6] =
    ["#!", "#cloud-config", "#include", "#cloud-boothook", "#part-handler", "## template:"];
/// How user data begin that are a MIME message.
const MIME_BEGINNINGS: [&str; 2] = ["Content-Type:", "MIME-Version:"];
/// Bytes that give a line of 76 characters in Base64 (RFC 2045, section 6.8).
const MIME_LINE_BYTES: usize = 57;
/// Longest name that `useradd` accepts.
const USER_BYTES_MAX: usize = 32;
/// How public keys begin.
const KEYS: [&str; 3] = ["ssh-", "ecdsa-", "sk-"];

/// Options for cloud-init.
#[derive(Debug, Args)]
#[command(next_help_heading = "Cloud images")]
pub struct CloudInitOptions {
    /// File with user data for cloud-init, such as a script or #cloud-config, or - for standard input
    ///
    /// It can have up to 56 KiB, or 40 KiB with --cloud-user.
    #[arg(long, visible_alias = "cloud-init", value_name = "FILE")]
    pub user_data: Option<PathBuf>,
    /// Public SSH key for the default user of an image with cloud-init, or a file with keys
    ///
    /// Can be repeated.
    #[arg(long, value_name = "KEY")]
    pub ssh_key: Vec<String>,
    /// Name for the default user of an image with cloud-init, who has sudo and gets the SSH keys
    ///
    /// It has 1 to 32 lower-case letters, digits, `_` and `-`, begins with a letter or `_`, and is not
    /// `root`. The default is that of the image, such as `debian`.
    #[arg(long, visible_alias = "ciuser", value_name = "NAME", value_parser = parse_user)]
    pub cloud_user: Option<String>,
}

impl CloudInitOptions {
    /// Reads the files.
    pub fn data(&self) -> Result<CloudInit, CliError> {
        let mut user_data = None;
        if let Some(path) = &self.user_data {
            let text = read(path)?;
            if text.trim().is_empty() {
                return Err(CliError::Usage {
                    message: format!("{} is empty", path.display()),
                    suggestion: "check the program that writes it, or leave out --user-data".into(),
                });
            }
            if !BEGINNINGS.iter().chain(&MIME_BEGINNINGS).any(|beginning| text.starts_with(beginning)) {
                return Err(CliError::Usage {
                    message: format!("{} does not begin as user data do", path.display()),
                    suggestion: "begin it with the line #cloud-config, or #!/bin/sh for a script".into(),
                });
            }
            user_data = Some(text);
        }
        if let Some(name) = &self.cloud_user {
            let text = with_user(user_data.as_deref(), name);
            too_long("the user data, encoded for --cloud-user", text.len() as u64)?;
            user_data = Some(text);
        }
        let keys: Result<Vec<String>, CliError> = self.ssh_key.iter().map(|key| public_keys(key)).collect();
        let keys = keys?.concat();
        too_long("the SSH keys", keys.len() as u64)?;
        Ok(CloudInit { user_data, ssh_keys: (!keys.is_empty()).then_some(keys) })
    }
}

fn parse_user(name: &str) -> Result<String, String> {
    if name == "root" {
        return Err("cloud images refuse SSH logins of root: choose another name, and use sudo".into());
    }
    let can_begin = |letter: char| letter.is_ascii_lowercase() || letter == '_';
    let can_follow = |letter: char| can_begin(letter) || letter.is_ascii_digit() || letter == '-';
    if name.len() <= USER_BYTES_MAX && name.starts_with(can_begin) && name.chars().all(can_follow) {
        return Ok(name.into());
    }
    Err(format!(
        "use 1 to {USER_BYTES_MAX} lower-case letters, digits, _ and -, and begin with a letter or _"
    ))
}

/// Returns user data that do what `given` does, and rename the default user. They are not vendor data,
/// because init writes none.
fn with_user(given: Option<&str>, name: &str) -> String {
    // cloud-init merges `user` over the image's default user, which has the sudo rule. It has deprecated a
    // plain string there. Without quotes, YAML would not read names such as `no` as text.
    let config = format!("#cloud-config\nuser:\n  name: {}\n", serde_json::Value::from(name));
    let Some(given) = given else { return config };
    let part = if MIME_BEGINNINGS.iter().any(|beginning| given.starts_with(beginning)) {
        given.to_owned()
    } else {
        // cloud-init finds the format of `text/plain` by its first line. Without Base64, its MIME parser
        // would damage characters outside ASCII.
        let lines: Vec<String> =
            given.as_bytes().chunks(MIME_LINE_BYTES).map(|line| STANDARD.encode(line)).collect();
        format!("Content-Type: text/plain\nContent-Transfer-Encoding: base64\n\n{}", lines.join("\n"))
    };
    // A text cannot contain its own digest.
    let boundary = URL_SAFE_NO_PAD.encode(Sha256::digest(part.as_bytes()));
    // Keys of a later part replace those of an earlier one.
    format!(
        "MIME-Version: 1.0\nContent-Type: multipart/mixed; boundary=\"{boundary}\"\n\n\
         --{boundary}\n{part}\n\
         --{boundary}\nContent-Type: text/cloud-config\n\n{config}\n\
         --{boundary}--\n"
    )
}

/// Returns the keys that the user has named, each with the end of its line.
fn public_keys(named: &str) -> Result<String, CliError> {
    let is_key = |line: &str| KEYS.iter().any(|kind| line.starts_with(kind)) && line.contains(' ');
    let (text, from) = match is_key(named) {
        true => (named.to_owned(), "the key".to_owned()),
        false => (read(Path::new(named))?, named.to_owned()),
    };
    let lines = text
        .lines()
        .map(|line| line.trim_matches(blixard_text::is_blank))
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let lines: Vec<&str> = lines.collect();
    if lines.is_empty() || !lines.iter().all(|line| is_key(line)) {
        let is_private = text.contains("PRIVATE KEY");
        return Err(CliError::Usage {
            message: format!(
                "{from} is {} public SSH key",
                if is_private { "a private key, not a" } else { "no" }
            ),
            suggestion: if is_private {
                format!("--ssh-key {named}.pub")
            } else {
                "--ssh-key ~/.ssh/id_ed25519.pub".into()
            },
        });
    }
    Ok(lines.iter().map(|line| format!("{line}\n")).collect())
}

fn read(path: &Path) -> Result<String, CliError> {
    let shown = path.display();
    let text = blixard_text::read_argument(path, 1);
    let text = text.map_err(|error| CliError::local(format!("cannot read {shown}"), error))?;
    let text = text.intact().map_err(|error| CliError::Usage {
        message: format!("{shown}: {error}"),
        suggestion: "unpack the file first if it is compressed".into(),
    })?;
    too_long(&shown.to_string(), text.len() as u64)?;
    Ok(text)
}

fn too_long(what: &str, length: u64) -> Result<(), CliError> {
    if length <= BYTES_MAX {
        return Ok(());
    }
    Err(CliError::Usage {
        message: format!("{what}: longer than {BYTES_MAX} bytes"),
        suggestion: "put the rest on a web server, and name its address after #include".into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "ssh-ed25519 AAAAC3 me@here";

    fn data(user_data: Option<&Path>, ssh_key: &[&str]) -> Result<CloudInit, String> {
        let ssh_key = ssh_key.iter().map(|key| (*key).to_owned()).collect();
        let options =
            CloudInitOptions { user_data: user_data.map(Path::to_owned), ssh_key, cloud_user: None };
        options.data().map_err(|error| error.to_text())
    }

    /// Returns the user data of a command line with this name and a file with this text.
    fn named(name: &str, text: Option<&str>) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut words = vec!["run".to_owned(), format!("--cloud-user={name}")];
        if let Some(text) = text {
            std::fs::write(file.path(), text).unwrap();
            words.push(format!("--user-data={}", file.path().display()));
        }
        let command = CloudInitOptions::augment_args(clap::Command::new("run"));
        let matches = command.try_get_matches_from(words).map_err(|error| error.to_string())?;
        let options = <CloudInitOptions as clap::FromArgMatches>::from_arg_matches(&matches).unwrap();
        Ok(options.data().map_err(|error| error.to_text())?.user_data.unwrap())
    }

    #[test]
    fn the_name_of_the_user_is_checked_and_stays_text() {
        assert_eq!(named("no", None).unwrap(), "#cloud-config\nuser:\n  name: \"no\"\n");
        named("_web-2", None).unwrap();
        for name in ["", "Ann", "1st", "-r", "a b", "a\nruncmd: [id]", "zoë", "a".repeat(33).as_str()] {
            assert!(named(name, None).unwrap_err().contains("lower-case letters"), "{name}");
        }
        assert!(named("root", None).unwrap_err().contains("sudo"));
    }

    #[test]
    fn user_data_stay_as_they_are_beside_the_name_of_the_user() {
        let first_part = |text: &str| {
            let message = named("ann", Some(text)).unwrap();
            let boundary = format!("\n--{}", message.split('"').nth(1).unwrap());
            let parts: Vec<&str> = message.split(boundary.as_str()).collect();
            let config = format!("\nContent-Type: text/cloud-config\n\n{}", named("ann", None).unwrap());
            assert_eq!(parts[2..], [config.as_str(), "--\n"]);
            parts[1].trim_start().to_owned()
        };
        let script = format!("#!/bin/sh\n{}", "echo 'grüße: €'\n".repeat(9));
        let encoded = first_part(&script).split_once("base64\n\n").unwrap().1.replace('\n', "");
        assert_eq!(STANDARD.decode(encoded).unwrap(), script.as_bytes());
        let message = named("bob", Some(script.as_str())).unwrap();
        assert_eq!(first_part(&message), message);
        let long = |kib: usize| named("ann", Some("#!".repeat(kib << 9).as_str()));
        long(40).unwrap();
        assert!(long(50).unwrap_err().contains("#include"));
    }

    #[test]
    fn keys_are_given_as_text_or_as_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("id.pub");
        std::fs::write(&file, "# mine\necdsa-sha2-nistp256 AAAAE2\n\n").unwrap();
        let found = data(None, &[KEY, file.to_str().unwrap()]).unwrap();
        assert_eq!(found.ssh_keys, Some(format!("{KEY}\necdsa-sha2-nistp256 AAAAE2\n")));
        assert_eq!(data(None, &[]).unwrap(), CloudInit::default());
    }

    #[test]
    fn user_data_that_cloud_init_would_ignore_is_refused_with_the_next_step() {
        let folder = tempfile::tempdir().unwrap();
        let file = |text: &[u8]| {
            let path = folder.path().join("file");
            std::fs::write(&path, text).unwrap();
            path
        };
        let private = file(b"-----BEGIN OPENSSH PRIVATE KEY-----\nx\n");
        let refused = data(None, &[private.to_str().unwrap()]).unwrap_err();
        assert!(refused.contains("private key") && refused.contains("file.pub"), "{refused}");
        assert!(data(None, &["/no/such/file"]).unwrap_err().contains("/no/such/file"));
        let user_data = |text: &[u8]| data(Some(&file(text)), &[]);
        assert!(user_data(b"packages: [nginx]\n").unwrap_err().contains("#cloud-config"));
        assert!(user_data(b" \n").unwrap_err().contains("is empty"));
        assert!(user_data(b"#!\xff").unwrap_err().contains("UTF-8"));
        assert!(user_data(&[b'#'; 60 << 10]).unwrap_err().contains("#include"));
        let text = "#cloud-config\npackages: [nginx]\n";
        assert_eq!(user_data(text.as_bytes()).unwrap().user_data.as_deref(), Some(text));
    }
}

//! Credential helpers: programs that keep passwords in the user's key ring
//! (docker/docker-credential-helpers, `client/client.go`).

use std::io;
use std::process::Stdio;
use std::time::Duration;

use blixard_api::image::Credentials;
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// Longest time that a helper gets. It may ask the user for the passphrase of a key ring.
const TIME: Duration = Duration::from_secs(120);
/// Longest output of a helper.
const BYTES_MAX: u64 = 1 << 20;
/// Characters of a helper's error message that are shown.
const ERROR_CHARS_MAX: usize = 200;
/// What helpers print if they have nothing for a registry.
const NOT_FOUND: &str = "credentials not found in native keychain";
/// The user name of an identity token.
const TOKEN_USER: &str = "<token>";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Reply {
    username: String,
    secret: String,
}

/// Asks `docker-credential-NAME` for the credentials of a registry. Returns `None` if it has none.
///
/// # Errors
/// A warning that names the helper.
pub async fn get(name: &str, server: &str) -> Result<Option<Credentials>, String> {
    let program = format!("docker-credential-{name}");
    let asked = ask(Command::new(&program), server, TIME).await;
    asked.map_err(|problem| format!("continuing without the credentials of {program}: {problem}"))
}

pub(super) async fn ask(
    mut program: Command,
    server: &str,
    time: Duration,
) -> Result<Option<Credentials>, String> {
    // Its standard error stays that of this program: it may ask the user to touch a security key.
    program.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let exchange = async {
        let mut child = program.spawn()?;
        if let Some(mut input) = child.stdin.take() {
            match input.write_all(server.as_bytes()).await {
                // A helper may reply without reading.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error),
                _ => {}
            }
        }
        let mut output = vec![];
        if let Some(stdout) = child.stdout.take() {
            stdout.take(BYTES_MAX).read_to_end(&mut output).await?;
        }
        Ok::<_, io::Error>((child.wait().await?, output))
    };
    let (status, output) = match tokio::time::timeout(time, exchange).await {
        Ok(Ok(ended)) => ended,
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => return Err("it is not installed".into()),
        Ok(Err(error)) => return Err(error.to_string()),
        Err(_) => return Err(format!("it did not reply within {} s", time.as_secs_f32())),
    };
    let text = String::from_utf8_lossy(&output);
    if !status.success() {
        return if text.trim() == NOT_FOUND { Ok(None) } else { Err(failure(&text, &status.to_string())) };
    }
    // The text of the error itself may quote the secret.
    let reply: Reply = serde_json::from_str(&text)
        .map_err(|_| "its output is not that of a credential helper".to_owned())?;
    Ok(match reply {
        Reply { secret, .. } if secret.is_empty() => None,
        Reply { username, secret } if username == TOKEN_USER => Some(Credentials::IdentityToken(secret)),
        Reply { username, secret } => Some(Credentials::Password { username, password: secret }),
    })
}

/// Helpers print their error messages on standard output. An object may contain the secret.
fn failure(output: &str, status: &str) -> String {
    let line = output.lines().map(str::trim).find(|line| !line.is_empty());
    match line.filter(|_| !output.contains('{')) {
        Some(line) => line.chars().take(ERROR_CHARS_MAX).collect(),
        None => status.to_owned(),
    }
}

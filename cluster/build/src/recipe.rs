//! What to build, and Buildah's arguments for it.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use blixard_api::image::Credentials;
use serde_json::{Map, json};

/// The options of a build.
#[derive(Default, Clone, PartialEq, Eq)]
pub struct Recipe {
    /// The names that the image gets in the project. Without any, it is called `build:ID`.
    pub names: Vec<String>,
    /// Values for `ARG`.
    pub args: BTreeMap<String, String>,
    /// Labels of the image. They must not contain line breaks.
    pub labels: BTreeMap<String, String>,
    /// The stage to build. Absent: the last one.
    pub target: Option<String>,
    /// Every step runs, even if the cache has its result.
    pub no_cache: bool,
    /// The registry is asked for each base image that has one.
    pub pull: bool,
    /// `RUN` has no network.
    pub offline: bool,
    /// Further entries of `/etc/hosts`, as `NAME:ADDRESS`.
    pub hosts: Vec<String>,
    /// The content of the secrets for `RUN --mount=type=secret`, by their ids.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// Credentials by the host name of their registry.
    pub credentials: BTreeMap<String, Credentials>,
}

/// It leaves out all values that may be secret.
impl std::fmt::Debug for Recipe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recipe").field("names", &self.names).finish_non_exhaustive()
    }
}

impl Recipe {
    /// The options of `buildah build`. The secrets are in the folder `secrets`, named by their position.
    pub(crate) fn options(&self, secrets: &str) -> Vec<String> {
        // Only Docker's format has HEALTHCHECK and SHELL. The capabilities are those that Docker adds.
        let fixed = [
            "--layers",
            "--format=docker",
            "--isolation=oci",
            "--cgroup-manager=cgroupfs",
            "--identity-label=false",
            "--cap-add=AUDIT_WRITE,MKNOD,NET_RAW,SYS_CHROOT",
            if self.offline { "--network=none" } else { "--network=host" },
        ];
        let mut options = Vec::from(fixed.map(str::to_owned));
        options.extend(self.no_cache.then(|| "--no-cache".to_owned()));
        options.extend(self.target.iter().map(|stage| format!("--target={stage}")));
        options.extend(self.args.iter().map(|(name, value)| format!("--build-arg={name}={value}")));
        options.extend(self.hosts.iter().map(|host| format!("--add-host={host}")));
        let ids = self.secrets.keys().enumerate();
        options.extend(ids.map(|(number, id)| format!("--secret=id={id},src={secrets}/{number}")));
        options
    }

    /// The instruction for the labels, if there are any. Buildah's `--label` would replace variables in them.
    pub(crate) fn label_instruction(&self) -> String {
        let quoted = |text: &str| format!("'{}'", text.replace('\'', r#"'"'"'"#));
        let pairs: Vec<_> =
            self.labels.iter().map(|(key, value)| quoted(key) + "=" + &quoted(value)).collect();
        if pairs.is_empty() { String::new() } else { format!("\nLABEL {}\n", pairs.join(" ")) }
    }

    /// The credentials in the format of containers-auth.json(5).
    pub(crate) fn auth_file(&self) -> String {
        let entry = |credentials: &Credentials| match credentials {
            Credentials::Password { username, password } => {
                json!({ "auth": BASE64_STANDARD.encode(format!("{username}:{password}")) })
            }
            Credentials::IdentityToken(token) => {
                json!({ "auth": BASE64_STANDARD.encode("<token>:"), "identitytoken": token })
            }
        };
        let all: Map<_, _> = self.credentials.iter().map(|(host, it)| (host.clone(), entry(it))).collect();
        json!({ "auths": all }).to_string()
    }
}

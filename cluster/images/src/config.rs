//! How to run an image, as the image itself defines it (OCI image specification, config.md).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::go_json::{any_case, or_default, words};

/// Defaults of an image. All fields are empty for a plain root file system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageConfig {
    /// Program with its first arguments.
    pub entrypoint: Vec<String>,
    /// Arguments after the entry point, or the whole command if there is none.
    pub cmd: Vec<String>,
    /// Environment as `NAME=value`.
    pub env: Vec<String>,
    /// Working directory; empty for the root.
    pub cwd: String,
    /// `user[:group]`; empty for root.
    pub user: String,
    /// Ports such as `80/tcp` that the program listens on.
    pub exposed_ports: Vec<String>,
    /// Directories for data that outlives the program: absolute paths without `..`, none of them the root.
    pub volumes: Vec<String>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Name or number of the signal that stops the program.
    pub stop_signal: Option<String>,
    /// Health check of the program (defined by Docker, not by the OCI specification).
    pub health: Option<Healthcheck>,
}

/// A health check. Absent times and numbers are chosen by the program that runs the image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Healthcheck {
    /// Program and arguments. Empty: no check.
    pub command: Vec<String>,
    /// Pause between two checks.
    pub interval: Option<Duration>,
    /// Time limit of a check.
    pub timeout: Option<Duration>,
    /// Time after the start in which failures before the first success do not count.
    pub start_period: Option<Duration>,
    /// Failures in a row that make it unhealthy.
    pub retries: Option<u32>,
}

/// The part of an image's configuration file that is used here.
#[derive(Debug, Deserialize)]
pub(crate) struct ConfigFile {
    #[serde(default)]
    pub architecture: String,
    #[serde(default)]
    pub os: String,
    #[serde(default)]
    pub variant: String,
    #[serde(default, deserialize_with = "any_case")]
    config: RunConfig,
    /// Absent before Docker 1.10.
    pub rootfs: Option<RootFs>,
}

/// Digests of the layers before compression.
#[derive(Debug, Deserialize)]
pub(crate) struct RootFs {
    #[serde(default, deserialize_with = "or_default")]
    pub diff_ids: Vec<String>,
}

/// Users of Nix write this part by hand, and Nix does not check it. So it is read as leniently as in Docker.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RunConfig {
    #[serde(deserialize_with = "words")]
    entrypoint: Vec<String>,
    #[serde(deserialize_with = "words")]
    cmd: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    env: Vec<String>,
    #[serde(rename = "workingdir", deserialize_with = "or_default")]
    working_dir: String,
    #[serde(deserialize_with = "or_default")]
    user: String,
    #[serde(rename = "exposedports", deserialize_with = "or_default")]
    exposed_ports: BTreeMap<String, serde_json::Value>,
    #[serde(deserialize_with = "or_default")]
    volumes: BTreeMap<String, serde_json::Value>,
    #[serde(deserialize_with = "or_default")]
    labels: BTreeMap<String, String>,
    #[serde(rename = "stopsignal")]
    stop_signal: Option<String>,
    #[serde(deserialize_with = "any_case")]
    healthcheck: Option<RawHealthcheck>,
}

/// A health check as Docker writes it: times in nanoseconds, 0 for inherited values.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RawHealthcheck {
    #[serde(deserialize_with = "or_default")]
    test: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    interval: i64,
    #[serde(deserialize_with = "or_default")]
    timeout: i64,
    #[serde(rename = "startperiod", deserialize_with = "or_default")]
    start_period: i64,
    #[serde(deserialize_with = "or_default")]
    retries: i64,
}

impl RawHealthcheck {
    /// Returns `None` if there is no check, or one of an unknown kind.
    fn known(self) -> Option<Healthcheck> {
        let command = match self.test.split_first() {
            Some((kind, _)) if kind == "NONE" => Vec::new(),
            Some((kind, words)) if kind == "CMD" && !words.is_empty() => words.to_vec(),
            Some((kind, [line, ..])) if kind == "CMD-SHELL" => {
                ["/bin/sh", "-c", line].map(str::to_owned).into()
            }
            _ => return None,
        };
        let time = |ns: i64| u64::try_from(ns).ok().filter(|ns| *ns > 0).map(Duration::from_nanos);
        Some(Healthcheck {
            command,
            interval: time(self.interval),
            timeout: time(self.timeout),
            start_period: time(self.start_period),
            retries: u32::try_from(self.retries).ok().filter(|retries| *retries > 0),
        })
    }
}

impl ConfigFile {
    pub(crate) fn into_image_config(self) -> ImageConfig {
        let run = self.config;
        ImageConfig {
            entrypoint: run.entrypoint,
            cmd: run.cmd,
            env: run.env,
            cwd: run.working_dir,
            user: run.user,
            exposed_ports: run.exposed_ports.into_keys().collect(),
            volumes: volumes(run.volumes.keys()),
            labels: run.labels,
            stop_signal: run.stop_signal.filter(|signal| !signal.is_empty()),
            health: run.healthcheck.and_then(RawHealthcheck::known),
        }
    }
}

/// Most volumes of one image. Images in use have a handful.
const VOLUMES_MAX: usize = 64;

/// Returns absolute paths without `.` and `..`, as Docker makes them of the paths in a configuration. Left
/// out are the root, which cannot be a volume, and paths that are too long for Linux.
fn volumes<'a>(paths: impl Iterator<Item = &'a String>) -> Vec<String> {
    let clean = |path: &String| {
        let mut names: Vec<&str> = vec![];
        for name in path.split('/') {
            match name {
                "" | "." => {}
                ".." => drop(names.pop()),
                name => names.push(name),
            }
        }
        format!("/{}", names.join("/"))
    };
    let usable = |path: &String| path.len() > 1 && path.len() < 4096 && !path.contains('\0');
    let clean: BTreeSet<String> = paths.map(clean).filter(usable).collect();
    clean.into_iter().take(VOLUMES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health(json: &str) -> Option<Healthcheck> {
        let text = format!(r#"{{"config":{{"Healthcheck":{json}}},"rootfs":{{"diff_ids":[]}}}}"#);
        serde_json::from_str::<ConfigFile>(&text).unwrap().into_image_config().health
    }

    #[test]
    fn a_health_check_of_docker_is_a_command_with_times() {
        let shell =
            health(r#"{"Test":["CMD-SHELL","curl -f x || exit 1"],"Interval":5000000000,"Retries":2}"#);
        let shell = shell.unwrap();
        assert_eq!(shell.command, ["/bin/sh", "-c", "curl -f x || exit 1"]);
        assert_eq!((shell.interval, shell.timeout), (Some(Duration::from_secs(5)), None));
        assert_eq!(shell.retries, Some(2));
        assert_eq!(health(r#"{"Test":["CMD","/check","-q"]}"#).unwrap().command, ["/check", "-q"]);
    }

    #[test]
    fn volumes_are_clean_absolute_paths_without_the_root() {
        let text = r#"{"config":{"Volumes":{"/var/lib/db/":{},"data":{},"//x/./y/../z":{},"/..":{},"/x/z":{}}},
            "rootfs":{"diff_ids":[]}}"#;
        let config = serde_json::from_str::<ConfigFile>(text).unwrap().into_image_config();
        assert_eq!(config.volumes, ["/data", "/var/lib/db", "/x/z"]);
    }

    #[test]
    fn none_disables_the_check_and_unknown_tests_and_invalid_numbers_are_ignored() {
        assert_eq!(health(r#"{"Test":["NONE"]}"#).unwrap().command, Vec::<String>::new());
        for odd in ["null", "{}", r#"{"Test":null}"#, r#"{"Test":["CMD"]}"#, r#"{"Test":["OTHER","x"]}"#] {
            assert_eq!(health(odd), None, "{odd}");
        }
        let odd =
            health(r#"{"Test":["CMD","a"],"Timeout":-5,"Retries":99999999999,"StartPeriod":0}"#).unwrap();
        assert_eq!(odd, Healthcheck { command: vec!["a".into()], ..Healthcheck::default() });
    }
}

//! Reads the request for a new container. It calls no node, and reads nothing of this computer.

use std::collections::BTreeMap;

use blixard_api::health::HealthSpec;
use blixard_api::nic::Nic;
use blixard_api::vm::{Stdio, VmSpec};
use blixard_cli_base::options::run::RunOptions;
use blixard_vmm_api::process::Terminal;
use serde_json::{Map, Value};

use super::line::{Line, check_length};
use super::{host_config, mounts};
use crate::error::Result;
use crate::fields::Fields;
use crate::networks::members::endpoint;
use crate::record::Record;
use crate::volumes::Wanted;

/// What clients copy from an image or from the query, and Docker ignores.
const NO_EFFECT: &str = "ArgsEscaped OnBuild Shell name platform";

pub struct Request {
    pub options: RunOptions,
    pub workload: Workload,
    pub record: Record,
    /// The networks still have the names or ids that the client knows.
    pub nics: Vec<Nic>,
    pub links: Vec<String>,
    pub volumes: Vec<Wanted>,
    pub volumes_from: Vec<String>,
    /// The paths of `Volumes`.
    pub declared: Vec<String>,
}

/// What no option of `run` can say.
pub struct Workload {
    entrypoint: Option<Vec<String>>,
    /// The program of a health check without a shell.
    check: Option<Vec<String>>,
    terminal: Option<Terminal>,
    stdin_open: bool,
    stdio: Stdio,
}

impl Workload {
    pub fn change(self, spec: &mut VmSpec) {
        if let Some(words) = self.entrypoint {
            // As in Docker, only an empty list keeps the image's command.
            if !words.is_empty() {
                spec.command.get_or_insert_default();
            }
            spec.entrypoint = Some(if words == [""] { Vec::new() } else { words });
        }
        if let Some(command) = self.check {
            spec.health.get_or_insert_with(HealthSpec::default).command = Some(command);
        }
        (spec.process.terminal, spec.process.stdin_open, spec.stdio) =
            (self.terminal, self.stdin_open, self.stdio);
    }
}

pub fn read(body: Map<String, Value>) -> Result<Request> {
    let (mut fields, mut line) = (Fields::new(body), Line::default());
    let mut host = fields.part("HostConfig")?;
    let record = Record {
        is_own: true,
        attach_stdin: fields.take("AttachStdin")?,
        attach_stdout: fields.take("AttachStdout")?,
        attach_stderr: fields.take("AttachStderr")?,
        stdin_once: fields.take("StdinOnce")?,
        exposed: keys(&mut fields, "ExposedPorts")?,
        host: host.stated(),
        ..Record::default()
    };
    fields.ignore(NO_EFFECT);
    line.texts(&mut fields, "Hostname hostname  Domainname domainname  User user  WorkingDir workdir")?;
    line.texts(&mut fields, "StopSignal stop-signal  MacAddress mac-address")?;
    if let Some(seconds) = fields.optional::<i64>("StopTimeout")? {
        line.add("StopTimeout", "stop-timeout", seconds.max(-1));
    }
    record.exposed.iter().for_each(|port| line.add("ExposedPorts", "expose", port));
    line.flag(&mut host, "AutoRemove", "rm")?;
    host_config::read(&mut host, &mut line)?;
    let volumes = mounts::read(&mut host, &mut line)?;
    let (nics, links) = networks(&mut fields, &mut host)?;
    let [rows, columns] = host.take("ConsoleSize")?;
    let stdin_open = fields.take("OpenStdin")?;
    let workload = Workload {
        entrypoint: fields.words("Entrypoint")?,
        check: health(fields.part("Healthcheck")?, &mut line)?,
        terminal: fields.take::<bool>("Tty")?.then_some(Terminal { columns, rows }),
        stdin_open,
        // A start corrects this guess.
        stdio: match (record.attach_stdin && stdin_open && record.stdin_once, record.attach_stdout) {
            (true, _) => Stdio::Connected,
            (false, true) => Stdio::Followed,
            (false, false) => Stdio::Recorded,
        },
    };
    let mut options = line.parse()?;
    options.image = fields.text("Image")?.ok_or_else(|| fields.wrong("Image", &"no image is named"))?;
    options.command = fields.words("Cmd")?.unwrap_or_default();
    options.label = fields.take::<BTreeMap<String, String>>("Labels")?.into_iter().collect();
    // A bare name removes the variable. It never takes a value from the gateway's environment.
    for text in fields.take::<Vec<String>>("Env")? {
        let pair = text.split_once('=').map(|(name, value)| (name.to_owned(), Some(value.to_owned())));
        options.env.push(pair.unwrap_or((text, None)));
    }
    let (declared, volumes_from) = (keys(&mut fields, "Volumes")?, host.take::<Vec<_>>("VolumesFrom")?);
    check_length("Volumes", declared.len())?;
    check_length("HostConfig.VolumesFrom", volumes_from.len())?;
    check_length("Links", links.len())?;
    host.finish()?;
    fields.finish()?;
    Ok(Request { options, workload, record, nics, links, volumes, volumes_from, declared })
}

fn keys(fields: &mut Fields, name: &str) -> Result<Vec<String>> {
    Ok(fields.take::<Map<String, Value>>(name)?.into_iter().map(|(key, _)| key).collect())
}

fn health(mut fields: Fields, line: &mut Line) -> Result<Option<Vec<String>>> {
    let test: Vec<String> = fields.take("Test")?;
    let command = match test.split_first().map(|(kind, words)| (kind.as_str(), words)) {
        None => None,
        Some(("NONE", _)) => return Ok(Some(Vec::new())),
        Some(("CMD", words @ [_, ..])) => Some(words.to_vec()),
        Some(("CMD-SHELL", words @ [_, ..])) => {
            line.add(&fields.path("Test"), "health-cmd", words.join(" "));
            None
        }
        Some(_) => return Err(fields.wrong("Test", &"expected NONE, or CMD or CMD-SHELL with a command")),
    };
    for (name, option) in [
        ("Interval", "health-interval"),
        ("Timeout", "health-timeout"),
        ("StartPeriod", "health-start-period"),
        ("StartInterval", "health-start-interval"),
    ] {
        line.number(&mut fields, name, option, |ns| format!("{}ms", ns / 1_000_000))?;
    }
    line.number(&mut fields, "Retries", "health-retries", |count| count)?;
    fields.finish().map(|()| command)
}

/// The nics, that of `NetworkMode` first, and all links.
fn networks(fields: &mut Fields, host: &mut Fields) -> Result<(Vec<Nic>, Vec<String>)> {
    let mode = host.text("NetworkMode")?.filter(|mode| mode != "default");
    let (mut nics, mut links) = (Vec::new(), host.take::<Vec<String>>("Links")?);
    let mut config = fields.part("NetworkingConfig")?;
    let mut endpoints: BTreeMap<String, Map<String, Value>> = config.take("EndpointsConfig")?;
    // docker-py leaves out that level in `containers.run`.
    for (network, settings) in config.stated() {
        endpoints.insert(
            network,
            serde_json::from_value(settings).map_err(|why| fields.wrong("NetworkingConfig", &why))?,
        );
    }
    for (network, settings) in endpoints {
        let (nic, more) = endpoint(config.below(&format!("EndpointsConfig.{network}"), settings))?;
        nics.push(Nic { network, ..nic });
        links.extend(more);
    }
    if fields.take("NetworkDisabled")? {
        return Ok((vec![Nic::of("none")], links));
    }
    if mode.as_deref().is_some_and(|mode| mode == "host" || mode.starts_with("container:")) {
        let why = "a VM has its own network stack; publish ports, or let containers find each other by name";
        return Err(host.wrong("NetworkMode", &why));
    }
    nics.splice(..0, mode.map(|mode| Nic::of(&mode)));
    Ok((nics, links))
}

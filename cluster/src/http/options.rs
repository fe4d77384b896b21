//! Reads the options of operations from queries. A test compares their names with the declared ones.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::http::header;
use axum::http::request::Parts;
use blixard_api::vm::StopVm;
use blixard_api::volume::DiskFormat;
use blixard_api::watch::Kind;
use blixard_api::{PAGE_ITEMS_MAX, ProjectName, WAIT_MS_MAX};
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::frame::ExecRequest;

use super::query::Parameters;
use crate::operations::Failure;
use crate::operations::options::{
    Condition, DryRun, Forced, Freshness, IgnoredOptions, ImageNames, Labelled, ListKept, Listing, LogStream,
    NewVm, OtherNodes, PatchVm, ReadAudit, ReadCaller, ReadEvents, ReadJobOutput, ReadLog, ReadRollout,
    ReadStats, ReadUsage, ReadVm, ReadVolume, RemoveVm, UploadName, WatchChanges, WithSnapshots,
};
use crate::operations::vms::GRACE_MS_MAX;
use crate::telemetry::text::Format;

/// Default time that a read waits for its `min_revision`, in milliseconds.
const REVISION_WAIT_MS: u64 = 10_000;

/// Default time that a `wait` may take, in milliseconds.
const WAIT_MS: u64 = 60_000;

/// Options that the head of a request has.
pub(super) trait FromHead: Sized {
    /// Refuses unknown parameters and wrong values with 422.
    fn read(head: &Parts) -> Result<Self, Failure>;
}

impl FromHead for () {
    fn read(head: &Parts) -> Result<Self, Failure> {
        Parameters::of(&head.uri, &[]).map(drop)
    }
}

impl FromHead for IgnoredOptions {
    fn read(_: &Parts) -> Result<Self, Failure> {
        Ok(Self)
    }
}

impl FromHead for Freshness {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["linearizable", "min_revision", "timeout_ms"])?;
        freshness(&parameters)
    }
}

impl FromHead for Listing {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters =
            Parameters::of(&head.uri, &["limit", "cursor", "linearizable", "min_revision", "timeout_ms"])?;
        listing(&parameters)
    }
}

impl FromHead for Labelled {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(
            &head.uri,
            &["limit", "cursor", "linearizable", "min_revision", "timeout_ms", "label"],
        )?;
        listing(&parameters).map(Self)
    }
}

impl FromHead for OtherNodes {
    fn read(head: &Parts) -> Result<Self, Failure> {
        Ok(Self(Parameters::of(&head.uri, &["with"])?.all("with").map(str::to_owned).collect()))
    }
}

impl FromHead for DryRun {
    fn read(head: &Parts) -> Result<Self, Failure> {
        Parameters::of(&head.uri, &["dry_run"])?.flag("dry_run").map(Self)
    }
}

impl FromHead for NewVm {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["dry_run", "stopped"])?;
        Ok(Self { dry_run: parameters.flag("dry_run")?, stopped: parameters.flag("stopped")? })
    }
}

impl FromHead for ReadVm {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters =
            Parameters::of(&head.uri, &["wait", "hold", "linearizable", "timeout_ms", "min_revision"])?;
        Ok(Self {
            wait: vm_wait(&parameters)?,
            hold: parameters.flag("hold")?,
            freshness: freshness(&parameters)?,
        })
    }
}

impl FromHead for PatchVm {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["dry_run", "restart", "grace_ms"])?;
        let grace_ms = parameters.number("grace_ms", 0, GRACE_MS_MAX)?;
        Ok(Self {
            restart: parameters.flag("restart")?.then_some(StopVm { grace_ms }),
            dry_run: parameters.flag("dry_run")?,
        })
    }
}

impl FromHead for RemoveVm {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["force", "keep_disk", "volumes"])?;
        Ok(Self {
            force: parameters.flag("force")?,
            keep: parameters.value("keep_disk", "stays or expires")?,
            volumes: parameters.flag("volumes")?,
        })
    }
}

impl FromHead for Forced {
    fn read(head: &Parts) -> Result<Self, Failure> {
        Parameters::of(&head.uri, &["force"])?.flag("force").map(Self)
    }
}

impl FromHead for ReadLog {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters =
            Parameters::of(&head.uri, &["follow", "tail", "stream", "since_ms", "until_ms", "timestamps"])?;
        let stream = |name: &str| {
            let found = LogStream::ALL.into_iter().find(|stream| stream.name() == name);
            found.ok_or_else(|| {
                Failure::field("stream", "bad_format", "stdout, stderr, console and all are allowed")
            })
        };
        Ok(Self {
            follow: parameters.flag("follow")?,
            tail: parameters.unsigned("tail")?,
            since_ms: parameters.unsigned("since_ms")?,
            until_ms: parameters.unsigned("until_ms")?,
            timestamps: parameters.flag("timestamps")?,
            stream: parameters.text("stream")?.map(stream).transpose()?,
        })
    }
}

impl FromHead for ExecRequest {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(
            &head.uri,
            &["command", "env", "workdir", "user", "stdin", "tty", "columns", "rows"],
        )?;
        let env =
            parameters.all("env").map(|text| text.split_once('=').map(|(k, v)| (k.to_owned(), v.to_owned())));
        let env = env.collect::<Option<_>>();
        let command = Command {
            args: parameters.all("command").map(str::to_owned).collect(),
            env: env.ok_or_else(|| Failure::field("env", "bad_format", "NAME=VALUE is needed"))?,
            cwd: parameters.text("workdir")?.unwrap_or_default().to_owned(),
            user: parameters.text("user")?.unwrap_or_default().to_owned(),
            ..Command::default()
        };
        let length = |name: &str| parameters.value::<u16>(name, "a number up to 65535");
        let size = (length("columns")?.unwrap_or(80), length("rows")?.unwrap_or(24));
        let (stdin, tty) = (parameters.flag("stdin")?, parameters.flag("tty")?);
        Ok(Self { command, terminal: tty.then_some(size), stdin: stdin || tty })
    }
}

impl FromHead for ReadJobOutput {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["linearizable", "min_revision", "timeout_ms", "run"])?;
        Ok(Self { freshness: freshness(&parameters)?, run: parameters.number("run", 1, u64::MAX)? })
    }
}

impl FromHead for ReadVolume {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["wait", "linearizable", "timeout_ms", "min_revision"])?;
        Ok(Self { wait: volume_wait(&parameters)?, freshness: freshness(&parameters)? })
    }
}

impl FromHead for ReadRollout {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters =
            Parameters::of(&head.uri, &["after", "from", "linearizable", "min_revision", "timeout_ms"])?;
        let time = Duration::from_millis(parameters.number("timeout_ms", 0, WAIT_MS_MAX)?.unwrap_or(WAIT_MS));
        Ok(Self {
            wait: parameters.unsigned("after")?.map(|version| (version, time)),
            from: parameters.unsigned("from")?.map_or(0, |from| usize::try_from(from).unwrap_or(usize::MAX)),
            freshness: freshness(&parameters)?,
        })
    }
}

impl FromHead for WithSnapshots {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["snapshots"])?;
        parameters.flag("snapshots").map(Self)
    }
}

impl FromHead for DiskFormat {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["format"])?;
        let Some(word) = parameters.text("format")? else { return Ok(Self::Raw) };
        let found = Self::ALL.into_iter().find(|format| format.word() == word);
        found.ok_or_else(|| Failure::field("format", "bad_format", "raw, sparse or digest is needed"))
    }
}

impl FromHead for ListKept {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["node", "after", "timeout_ms"])?;
        let after = parameters.text("after")?.map(|tag| tag.trim_matches('"').to_owned());
        let timeout = parameters.number("timeout_ms", 0, WAIT_MS_MAX)?.unwrap_or(WAIT_MS);
        Ok(Self { after, time: Duration::from_millis(timeout), node: parameters.string("node")? })
    }
}

impl FromHead for UploadName {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["name"])?;
        parameters.string("name")?.map(Self).ok_or_else(|| Failure::field("name", "required", "is required"))
    }
}

impl FromHead for ImageNames {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["name"])?;
        Ok(Self(parameters.all("name").map(str::to_owned).collect()))
    }
}

impl FromHead for WatchChanges {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["after", "kinds"])?;
        Ok(Self { kinds: kinds(&parameters)?, after: parameters.unsigned("after")? })
    }
}

impl FromHead for ReadEvents {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["follow", "after", "since_ms", "until_ms", "project"])?;
        Ok(Self {
            follow: parameters.flag("follow")?,
            after: parameters.unsigned("after")?.unwrap_or(0),
            since_ms: parameters.unsigned("since_ms")?,
            until_ms: parameters.unsigned("until_ms")?,
            project: parameters.string("project")?.map(ProjectName::from),
        })
    }
}

impl FromHead for ReadStats {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["project", "node", "cpu_only"])?;
        Ok(Self {
            cpu_only: parameters.flag("cpu_only")?,
            project: parameters.string("project")?.map(ProjectName::from),
            node: parameters.string("node")?,
        })
    }
}

impl FromHead for ReadUsage {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["project", "vm", "node"])?;
        Ok(Self {
            project: parameters.string("project")?.map(ProjectName::from),
            vm: parameters.string("vm")?,
            node: parameters.string("node")?,
        })
    }
}

impl FromHead for ReadCaller {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(&head.uri, &["project", "vm"])?;
        Ok(Self {
            project: parameters.string("project")?.map(ProjectName::from),
            vm: parameters.string("vm")?,
        })
    }
}

impl FromHead for ReadAudit {
    fn read(head: &Parts) -> Result<Self, Failure> {
        let parameters = Parameters::of(
            &head.uri,
            &["follow", "after", "since_ms", "until_ms", "by", "action", "name", "outcome"],
        )?;
        Ok(Self {
            since_ms: parameters.unsigned("since_ms")?,
            until_ms: parameters.unsigned("until_ms")?,
            by: parameters.string("by")?,
            action: parameters.string("action")?,
            name: parameters.string("name")?,
            outcome: parameters.string("outcome")?,
            follow: parameters.flag("follow")?,
            after: parameters.unsigned("after")?.unwrap_or(0),
        })
    }
}

impl FromHead for Format {
    fn read(head: &Parts) -> Result<Self, Failure> {
        Parameters::of(&head.uri, &[])?;
        let accept = head.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
        Ok(Self::accepted(accept.unwrap_or_default()))
    }
}

fn freshness(parameters: &Parameters) -> Result<Freshness, Failure> {
    let linearizable = parameters.flag("linearizable")?;
    let Some(revision) = parameters.unsigned("min_revision")? else {
        return Ok(Freshness { linearizable, min_revision: None });
    };
    let timeout = parameters.number("timeout_ms", 0, WAIT_MS_MAX)?.unwrap_or(REVISION_WAIT_MS);
    Ok(Freshness { linearizable, min_revision: Some((revision, Duration::from_millis(timeout))) })
}

fn listing(parameters: &Parameters) -> Result<Listing, Failure> {
    Ok(Listing {
        freshness: freshness(parameters)?,
        after: cursor(parameters)?.map(str::to_owned),
        limit: limit(parameters)?,
        labels: labels(parameters)?,
    })
}

/// The labels that all items of a list must have.
///
/// # Errors
/// 422.
fn labels(parameters: &Parameters) -> Result<Vec<(String, String)>, Failure> {
    parameters
        .all("label")
        .map(|text| text.split_once('=').map(|(k, v)| (k.to_owned(), v.to_owned())))
        .collect::<Option<_>>()
        .ok_or_else(|| Failure::field("label", "bad_format", "key=value is needed"))
}

/// The maximum number of items on a page.
///
/// # Errors
/// 422.
pub fn limit(parameters: &Parameters) -> Result<usize, Failure> {
    let most = u64::try_from(PAGE_ITEMS_MAX).unwrap_or(u64::MAX);
    let limit = parameters.number("limit", 1, most)?.unwrap_or(most);
    Ok(usize::try_from(limit).unwrap_or(PAGE_ITEMS_MAX))
}

/// The name after which a page begins.
///
/// # Errors
/// 422.
pub fn cursor(parameters: &Parameters) -> Result<Option<&str>, Failure> {
    let Some(text) = parameters.text("cursor")? else { return Ok(None) };
    let form = "must be the cursor that the previous page returned";
    text.strip_prefix("after:").map(Some).ok_or_else(|| Failure::field("cursor", "bad_format", form))
}

/// What a request waits for, from `wait` and `timeout_ms`.
///
/// # Errors
/// 422.
fn vm_wait(parameters: &Parameters) -> Result<Option<(Vec<Condition>, Duration)>, Failure> {
    let timeout = parameters.number("timeout_ms", 0, WAIT_MS_MAX)?.unwrap_or(WAIT_MS);
    let Some(text) = parameters.text("wait")? else { return Ok(None) };
    let conditions: Result<Vec<Condition>, ()> = text.split(',').map(str::parse).collect();
    let conditions = conditions.map_err(|()| {
        let form =
            "ready, healthy, unhealthy, warm, asleep, active, gone and the names of phases (stopped, failed, …) \
            are allowed, separated by commas";
        Failure::field("wait", "bad_format", form)
    })?;
    Ok(Some((conditions, Duration::from_millis(timeout))))
}

/// How long a request waits until a volume exists, if it asks for that.
fn volume_wait(parameters: &Parameters) -> Result<Option<Duration>, Failure> {
    let waits = match parameters.text("wait")? {
        None => false,
        Some("exists") => true,
        Some(_) => return Err(Failure::field("wait", "bad_format", "exists is allowed")),
    };
    let time = parameters.number("timeout_ms", 0, WAIT_MS_MAX)?.unwrap_or(WAIT_MS);
    Ok(waits.then_some(Duration::from_millis(time)))
}

/// The kinds that a request asks for. The default is VMs, because not every client can read other events.
fn kinds(parameters: &Parameters) -> Result<BTreeSet<Kind>, Failure> {
    let text = parameters.text("kinds")?.unwrap_or(Kind::Vm.name());
    if text == "all" {
        return Ok(Kind::ALL.into());
    }
    let named = text.split(',').map(|name| Kind::ALL.into_iter().find(|kind| kind.name() == name));
    named.collect::<Option<_>>().ok_or_else(|| {
        let all = Kind::ALL.map(Kind::name).join(", ");
        Failure::field("kinds", "bad_format", format!("all is allowed, or some of these with commas: {all}"))
    })
}

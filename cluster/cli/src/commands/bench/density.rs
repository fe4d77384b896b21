//! The order of a run: checks, measurement, report and removal. A signal or an error ends only the
//! measurement.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use blixard_api::client;
use blixard_api::cluster::NodeView;
use blixard_api::endpoint;
use blixard_api::placement::NodePolicy;
use blixard_api::server::Finding;
use blixard_doctor::OK;
use blixard_util::errors::chain;
use blixard_workflow::error::unless;
use jiff::Timestamp;
use tokio::sync::RwLock;

use super::budget::Budget;
use super::limits::{Limits, Shortage};
use super::options::DensityOptions;
use super::results::{End, GuestKind, Reason, Report, Settings};
use super::steps::{Halt, Steps, UNCOUNTED_VMS};
use super::vms::Starter;
use super::{files, guests, host, name, place, removal, summary};
use crate::error::{CliError, code};
use crate::local::signals::{ONE_SIGNAL, ending, told_to_end};
use crate::output::progress::Progress;
use crate::remote::context::Context;
use crate::units::{milliseconds, show_bytes};

const CLEAN: &str = "blixard bench density --clean";
/// Time between two checks of the host's memory.
const WATCH_PAUSE: Duration = Duration::from_millis(500);

/// A run whose checks have passed.
struct Run<'a> {
    context: &'a Context,
    options: &'a DensityOptions,
    node: NodeView,
    policy: NodePolicy,
    budget: Budget,
    shortage: Option<Shortage>,
    /// See [`Starter::creating`].
    creating: RwLock<()>,
}

/// Why the measurement has ended before its last step.
enum Early {
    Halted(Halt),
    /// The available memory has fallen to this number of bytes.
    Danger(u64),
    /// A signal has arrived, which has this exit code.
    Signal(u8),
}

/// `bench density`.
pub async fn density(context: &Context, options: &DensityOptions) -> Result<u8, CliError> {
    place::check_local(context.client.host()).await?;
    let folder = options.dir.clone().unwrap_or_else(files::default_folder);
    if !options.clean {
        files::check(&folder)?;
    }
    let node = context
        .client
        .call(endpoint::GetNode.at([&context.client.call(endpoint::GetVersion.at([])).await?.node]))
        .await?;
    let _lock = place::lock(node.id)?;
    match remove(context, node.id).await? {
        0 if !options.clean => {}
        count => context.note(&format!("Objects of earlier runs that were removed: {count}")),
    }
    if options.clean {
        return Ok(0);
    }
    let (run, report) = Run::plan(context, options, &node.name).await?;
    let second_signal = async {
        told_to_end(ending()).await;
        context.note("Removing what the run has created; press Ctrl-C again to leave it.");
        tokio::time::sleep(ONE_SIGNAL).await;
        told_to_end(ending()).await
    };
    tokio::select! {
        biased;
        code = second_signal => Err(CliError::Vm {
            message: format!("interrupted again: VMs may be left in the project {}", context.project),
            suggestion: CLEAN.into(),
            code,
        }),
        result = run.carry_out(report, &folder) => result,
    }
}

async fn remove(context: &Context, node: u64) -> Result<usize, CliError> {
    let progress = Progress::start(context.output, "removing");
    removal::everything(context, node, &progress).await.map_err(|error| CliError::Vm {
        message: format!("cannot remove all of the benchmark's objects: {}", chain(&error)),
        suggestion: format!("remove the cause, then: {CLEAN}"),
        code: error.code(),
    })
}

impl<'a> Run<'a> {
    /// Finds out what the host can do, and returns the run with a report that has no steps yet.
    async fn plan(
        context: &'a Context,
        options: &'a DensityOptions,
        node: &str,
    ) -> Result<(Self, Report), CliError> {
        let Context { client, project, .. } = context;
        let (findings, policy) = (
            client.call(endpoint::CheckHost.at([])).await?,
            client.call(endpoint::GetNodePolicy.at([node])).await?,
        );
        let (node, quota) = (
            client.call(endpoint::GetNode.at([node])).await?,
            unless(404, client.call(endpoint::GetQuota.at([project])).await)?,
        );
        let kvm = guests::kvm(&findings);
        let guests = guests::choose(options, kvm);
        let (room, used) = (node.room.as_ref(), &node.used);
        let limits = Limits { node: &node.name, policy: &policy, room, used, quota: quota.as_ref() };
        let most = u64::from(options.count) + u64::from(options.at_once) + UNCOUNTED_VMS as u64;
        let shortage = limits.shortage(&guests, most);
        let budget = Budget::new(host::available()?, options.memory_share, guests.memory_mib);
        let report = Report {
            began_at: format!("{:.0}", Timestamp::now()),
            version: node.version.clone(),
            node: node.name.clone(),
            note: options.note.clone(),
            warnings: warnings(guests.kind, kvm, node.vms),
            hardware: host::hardware(),
            kvm: kvm.map(|finding| finding.found.clone()),
            guests,
            settings: Settings {
                count: options.count,
                memory_share_percent: options.memory_share,
                samples: options.samples,
                at_once: options.at_once,
                idle_ms: milliseconds(options.idle),
            },
            steps: Vec::new(),
            end: End { reason: Reason::Count, message: "all steps are measured".into(), suggestion: None },
        };
        Ok((Self { context, options, node, policy, budget, shortage, creating: RwLock::default() }, report))
    }

    async fn carry_out(&self, mut report: Report, folder: &Path) -> Result<u8, CliError> {
        self.announce(&report);
        let early = self.measure_until_stopped(&mut report).await.err();
        let code = early.map_or(0, |early| {
            let (end, code) = self.end(early);
            report.end = end;
            code
        });
        // The removal can take minutes, and the user may not wait for it.
        let written = if report.steps.is_empty() { Ok(()) } else { files::write(folder, &report) };
        let removed = remove(self.context, self.node.id).await;
        let shown = self.show(report, code);
        if shown.is_ok() && written.is_ok() {
            self.context.note(&format!("The report is {}", folder.join(files::HTML).display()));
        }
        let mut errors: Vec<CliError> =
            [shown.err(), written.err(), removed.err()].into_iter().flatten().collect();
        let last = errors.pop();
        errors.iter().for_each(|error| self.context.output.error(error));
        last.map_or(Ok(code), Err)
    }

    fn announce(&self, report: &Report) {
        let Self { context, options, .. } = self;
        context.note(&format!(
            "Starting up to {} {} on node {}, in the project {}.",
            options.count,
            summary::guests(&report.guests),
            report.node,
            context.project
        ));
        report.warnings.iter().for_each(|warning| context.note(&format!("Warning: {warning}")));
        if let Some(Shortage { fits, commands }) = &self.shortage {
            context.note(&format!(
                "Warning: the limits allow {fits} VMs, and the last step needs {} and {} more. \
                 To raise them: {commands}",
                options.count,
                options.at_once as usize + UNCOUNTED_VMS
            ));
        }
    }

    async fn measure_until_stopped(&self, report: &mut Report) -> Result<(), Early> {
        let stopped = async {
            let early = tokio::select! {
                code = told_to_end(ending()) => Early::Signal(code),
                available = self.danger() => Early::Danger(available),
            };
            drop(self.creating.write().await);
            early
        };
        tokio::select! {
            biased;
            early = stopped => Err(early),
            result = self.measure(report) => result.map_err(Early::Halted),
        }
    }

    /// Returns the available memory as soon as it is dangerously low.
    async fn danger(&self) -> u64 {
        loop {
            tokio::time::sleep(WATCH_PAUSE).await;
            // The measurement reports a file that cannot be read.
            if let Some(available) = host::available().ok().filter(|it| self.budget.is_in_danger(*it)) {
                return available;
            }
        }
    }

    async fn measure(&self, report: &mut Report) -> Result<(), Halt> {
        let Self { context, options, creating, .. } = self;
        let run = name::new(self.node.id, client::random().map_err(CliError::from)?);
        let spec = {
            let _held = creating.read().await;
            guests::prepare(context, &run, &report.guests, (&self.node.name, &self.policy)).await?
        };
        let command = report.guests.command.clone();
        let starter =
            Starter { context, run: &run, spec, command: command.as_deref(), creating, asked: Cell::new(0) };
        let progress = Progress::start(context.output, "density");
        let mut steps =
            Steps { starter, options, progress: &progress, budget: self.budget, idle_vms: vec![] };
        steps.measure_all(report).await
    }

    /// Explains an early end, and returns the exit code for it.
    fn end(&self, early: Early) -> (End, u8) {
        let (share, floor) = (self.options.memory_share, show_bytes(self.budget.floor()));
        let (reason, message, suggestion, code) = match early {
            Early::Signal(code) => (Reason::Interrupted, "the run was interrupted".into(), None, code),
            Early::Danger(available) => (
                Reason::Memory,
                format!("the available memory of the host fell to {}", show_bytes(available)),
                Some("stop other programs that need memory, or use a lower --memory-share".into()),
                code::NO_CAPACITY,
            ),
            Early::Halted(Halt::Memory) => (
                Reason::Memory,
                format!("more VMs would exceed {share}% of the available memory, or leave less than {floor}"),
                Some("a higher --memory-share, or a lower --memory".into()),
                0,
            ),
            Early::Halted(Halt::Refused(error)) => {
                let commands = self.shortage.as_ref().map(|shortage| shortage.commands.clone());
                let message = format!("the node takes no more VMs: {}", chain(&error));
                (Reason::Limit, message, commands.or_else(|| error.suggestion()), code::NO_CAPACITY)
            }
            Early::Halted(Halt::Failed(error)) => {
                let reason = if error.code() == code::NO_CAPACITY { Reason::Limit } else { Reason::Error };
                // The VMs of the run are gone when the user reads the advice.
                let advice = error.suggestion().filter(|_| !matches!(error, CliError::Vm { .. }));
                let advice = advice.unwrap_or_else(|| "sudo blixard doctor --try".into());
                (reason, with_details(&error), Some(advice), error.code())
            }
        };
        (End { reason, message, suggestion }, code)
    }

    /// Prints the report. A run without any step is an error.
    fn show(&self, report: Report, code: u8) -> Result<(), CliError> {
        let output = self.context.output;
        if report.steps.is_empty() {
            return Err(CliError::Vm {
                message: format!("nothing was measured: {}", report.end.message),
                suggestion: report.end.suggestion.unwrap_or_else(|| "run the command again".into()),
                code: if code == 0 { code::NO_CAPACITY } else { code },
            });
        }
        if output.structured() { output.value(&report) } else { output.text(&summary::text(&report)) }
    }
}

/// An error with the fields that the node has refused, on one line.
fn with_details(error: &CliError) -> String {
    let error = error.to_api();
    let details = error.details.iter().filter(|detail| !error.message.contains(&detail.message));
    details
        .fold(error.message.clone(), |text, detail| format!("{text}; {}: {}", detail.field, detail.message))
}

/// What makes the figures differ from those of Linux guests on an empty host.
fn warnings(kind: GuestKind, kvm: Option<&Finding>, other_vms: usize) -> Vec<String> {
    let kvm = kvm.filter(|finding| finding.state != OK);
    let small = "the VMs are small guests, which only halt; Linux guests take more time and memory";
    let warnings = [
        kvm.map(|it| {
            format!("these are not figures of Linux on KVM; the check of /dev/kvm says: {}", it.found)
        }),
        (kind == GuestKind::Small).then(|| small.into()),
        (other_vms > 0).then(|| format!("the host was not empty; other VMs on the node: {other_vms}")),
    ];
    warnings.into_iter().flatten().collect()
}

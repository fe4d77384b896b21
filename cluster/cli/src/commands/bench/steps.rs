//! Fills the host step by step, and measures at each step.

use std::time::{Duration, Instant};

use blixard_api::endpoint;
use blixard_api::server::FindingCode;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::sleep;

use super::budget::Budget;
use super::options::{DensityOptions, step_counts};
use super::results::{Idle, Report, ServiceUse, Step, Times};
use super::vms::{Started, Starter};
use super::{daemons, host, removal, summary};
use crate::error::{CliError, code};
use crate::output::progress::Progress;

/// Pause before a lone start. In it the agent replaces the spare VMM that the previous start took.
const PAUSE: Duration = Duration::from_millis(100);
/// Longest time in which the host comes to rest before it is measured as idle.
const SETTLE_MAX: Duration = Duration::from_secs(10);
/// Longest wait for a template. The agent itself gives up its boot after ten minutes.
const TEMPLATE_TIME: Duration = Duration::from_secs(15 * 60);
/// Pause between two questions about the template. The node runs all its checks for each.
const TEMPLATE_PAUSE: Duration = Duration::from_secs(2);
/// The number of VMs whose memory stays free, so that the last step has room for its lone starts.
const RESERVE: usize = 1;
/// The VM of [`Steps::warm_up`] runs at all steps, and is a part of the empty host.
pub const UNCOUNTED_VMS: usize = 1;

/// Why no more VMs start.
pub enum Halt {
    /// They would exceed the share of memory.
    Memory,
    /// The node has refused one for lack of room.
    Refused(CliError),
    Failed(CliError),
}

impl From<CliError> for Halt {
    fn from(error: CliError) -> Self {
        match error {
            CliError::Client(_) if error.code() == code::NO_CAPACITY => Self::Refused(error),
            _ => Self::Failed(error),
        }
    }
}

/// VMs that were started together.
struct Batch {
    started: Vec<Started>,
    per_second: Option<f64>,
    /// Why they are fewer than wanted.
    halt: Option<Halt>,
}

/// A run between its steps.
pub struct Steps<'a> {
    pub starter: Starter<'a>,
    pub options: &'a DensityOptions,
    pub progress: &'a Progress,
    pub budget: Budget,
    /// The ids of the idle VMs.
    pub idle_vms: Vec<String>,
}

impl Steps<'_> {
    /// Adds each step to the report as soon as it is measured, so that an interruption keeps it.
    pub async fn measure_all(&mut self, report: &mut Report) -> Result<(), Halt> {
        self.warm_up().await?;
        for count in step_counts(self.options.count, &self.options.steps) {
            let missing = (count as usize).saturating_sub(self.idle_vms.len());
            let Batch { started, per_second, halt } = self.start_many(missing, "starting").await;
            self.idle_vms.extend(started.into_iter().map(|vm| vm.id));
            let halt = match halt {
                Some(failed @ Halt::Failed(_)) => return Err(failed),
                halt => self.make_room().await?.or(halt),
            };
            if report.steps.last().is_none_or(|last| last.vms < self.idle_vms.len()) {
                let step = self.measure(report, per_second).await?;
                let [vms, p50, ..] = summary::cells(&step);
                if !self.starter.context.output.quiet && !self.starter.context.output.structured() {
                    self.progress.note(&format!("Beside {vms} VMs, a start takes {p50}."));
                }
                report.steps.push(step);
            }
            halt.map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    fn show(&self, what: &str) {
        self.progress.detail(&format!("{} VMs, {what}", self.idle_vms.len()));
    }

    /// The first VM fills caches and makes the agent boot a template. Neither belongs into the figures.
    /// The VM stays until the end. Without it, the host would set up the network again for each lone start of
    /// the first step, and all ratios would be too good.
    async fn warm_up(&self) -> Result<(), Halt> {
        self.show("first start");
        if !self.budget.allows(host::available()?, 0, UNCOUNTED_VMS + RESERVE) {
            return Err(Halt::Memory);
        }
        self.starter.start().await?;
        self.show("waiting for the template");
        let begin = Instant::now();
        while self.starter.command.is_some() && begin.elapsed() < TEMPLATE_TIME {
            let findings =
                self.starter.context.client.call(endpoint::CheckHost.at([])).await.map_err(CliError::from)?;
            if !findings.iter().any(|finding| finding.code == Some(FindingCode::TemplatesBusy)) {
                break;
            }
            sleep(TEMPLATE_PAUSE).await;
        }
        Ok(())
    }

    /// Tries one start, which is not counted. If the host is full, an idle VM gives way for the timed ones.
    /// Returns why that was necessary.
    async fn make_room(&mut self) -> Result<Option<Halt>, Halt> {
        let mut full = None;
        loop {
            let halt = match self.start_alone().await {
                Ok(_) => return Ok(full),
                Err(halt) => halt,
            };
            // One refusal is expected. After more, something else takes the room.
            let is_first = full.is_none() && !matches!(halt, Halt::Failed(_));
            let Some(id) = self.idle_vms.pop_if(|_| is_first) else { return Err(halt) };
            removal::vms(self.starter.context, &[id], &|_| {}).await?;
            full = Some(halt);
        }
    }

    async fn measure(&mut self, report: &mut Report, fill: Option<f64>) -> Result<Step, Halt> {
        let vms = self.idle_vms.len();
        let idle = self.idle().await?;
        self.starter.check_all_run(vms + UNCOUNTED_VMS).await?;
        let alone = self.alone().await?;
        let (at_once, starts_per_second) = match self.at_once().await {
            Ok((times, rate)) => (times, rate),
            Err(failed @ Halt::Failed(_)) => return Err(failed),
            Err(halt) => {
                let limit = if matches!(halt, Halt::Memory) { "the share of memory" } else { "the node" };
                let more = self.options.at_once;
                report.warnings.push(format!("beside {vms} VMs, {limit} had no room for {more} at once"));
                (None, None)
            }
        };
        let empty = report.steps.first();
        let used = empty.and_then(|empty| empty.idle.available_bytes.checked_sub(idle.available_bytes));
        Ok(Step {
            vms,
            ratio_to_empty: empty.map_or(1.0, |empty| alone.p50_ms / empty.alone.p50_ms),
            alone,
            at_once,
            starts_per_second,
            fill_starts_per_second: fill,
            memory_per_vm_bytes: used.and_then(|used| used.checked_div(vms as u64)),
            idle,
        })
    }

    async fn idle(&self) -> Result<Idle, CliError> {
        self.show("measuring the idle host");
        sleep((self.options.idle / 3).min(SETTLE_MAX)).await;
        let processes = daemons::find();
        let (busy, begin) = (host::busy()?, Instant::now());
        sleep(self.options.idle).await;
        let (busy, time) = (host::busy()?.saturating_sub(busy), begin.elapsed());
        let by_service = daemons::use_since(&processes, time).unwrap_or_default();
        Ok(Idle {
            // Guests have returned their free memory by now.
            available_bytes: host::available()?,
            host_cpu_percent: busy.div_duration_f64(time) * 100.0,
            services: by_service.values().copied().reduce(ServiceUse::plus),
            by_service,
        })
    }

    async fn alone(&mut self) -> Result<Times, Halt> {
        let (mut times, mut costs) = (Vec::new(), Vec::new());
        loop {
            self.show(&format!("lone start {} of {}", times.len() + 1, self.options.samples));
            sleep(PAUSE).await;
            let (time, cost) = self.start_alone().await?;
            times.push(time);
            costs.push(cost);
            if times.len() >= self.options.samples as usize
                && let Some(times) = Times::of(&times)
            {
                self.budget = self.budget.with_lone_costs(costs);
                return Ok(times);
            }
        }
    }

    /// Starts a VM, and removes it completely. Returns the time of its start, and the memory that it took.
    async fn start_alone(&self) -> Result<(Duration, u64), Halt> {
        let before = host::available()?;
        // `RESERVE` has left room for it. A second check would lose the last step to any fluctuation.
        let Started { id, time } = self.starter.start().await?;
        let cost = before.saturating_sub(host::available()?);
        removal::vms(self.starter.context, &[id], &|_| {}).await?;
        Ok((time, cost))
    }

    /// Returns the times of VMs that start at once, and how many start per second.
    async fn at_once(&self) -> Result<(Option<Times>, Option<f64>), Halt> {
        let count = self.options.at_once as usize;
        // With less room, `start_many` would start some of them later.
        if !self.budget.allows(host::available()?, self.idle_vms.len(), count + RESERVE) {
            return Err(Halt::Memory);
        }
        let Batch { started, per_second, halt } = self.start_many(count, "starting at once").await;
        let (ids, times): (Vec<_>, Vec<_>) = started.into_iter().map(|vm| (vm.id, vm.time)).unzip();
        if let Some(failed @ Halt::Failed(_)) = halt {
            return Err(failed);
        }
        self.show("removing the timed VMs");
        removal::vms(self.starter.context, &ids, &|_| {}).await?;
        halt.map_or(Ok((Times::of(&times), per_second)), Err)
    }

    /// Starts VMs, as many at a time as `--at-once` and the memory allow. After a failure it still waits for
    /// those that are under way.
    async fn start_many(&self, count: usize, what: &str) -> Batch {
        let (mut started, mut halt, mut under_way) = (Vec::new(), None, FuturesUnordered::new());
        let begin = Instant::now();
        loop {
            self.show(&format!("{what} {} of {count}", started.len()));
            let wanted = (count - started.len()).min(self.options.at_once as usize);
            if halt.is_none() && under_way.len() < wanted {
                match host::available() {
                    Ok(available) => {
                        let running = self.idle_vms.len() + started.len();
                        let fits = |others| self.budget.allows(available, running, others + 1 + RESERVE);
                        while under_way.len() < wanted && fits(under_way.len()) {
                            under_way.push(self.starter.start());
                        }
                        halt = under_way.is_empty().then_some(Halt::Memory);
                    }
                    Err(error) => halt = Some(Halt::Failed(error)),
                }
            }
            match under_way.next().await {
                Some(Ok(vm)) => started.push(vm),
                // A failure outweighs a lack of room, because it may leave a VM behind.
                Some(Err(error)) if !matches!(halt, Some(Halt::Failed(_))) => halt = Some(error.into()),
                Some(Err(_)) => {}
                None => break,
            }
        }
        let per_second = (!started.is_empty()).then(|| started.len() as f64 / begin.elapsed().as_secs_f64());
        Batch { started, per_second, halt }
    }
}

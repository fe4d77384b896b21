//! `top`: hosts and VMs on the whole screen, with what they use at the moment.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use blixard_api::endpoint;
use blixard_api::stats::StatsList;
use clap::{Args, ValueEnum};
use tokio::io::AsyncReadExt;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::CliError;
use crate::local::signals;
use crate::output::terminal::{self, RawMode};
use crate::output::{Table, printable};
use crate::rates::{self, NodeUse, VmUse, show_pair, show_percent};
use crate::remote::context::Context;
use crate::units::{parse_duration, show_bytes};

/// Time until the second look, so that rates are there at once.
const FIRST_LOOK: Duration = Duration::from_millis(200);
/// Shortest possible time between two looks.
const LOOK_MIN: Duration = Duration::from_millis(100);
const KEYS: &str = "c cpu  m memory  d disk  n network  a name  r reverse  h hosts  ↑↓ scroll  q quit";

/// Options of `top`.
#[derive(Debug, Args)]
pub struct TopOptions {
    /// Column to sort by
    #[arg(long, value_enum, value_name = "COLUMN", default_value = "cpu")]
    pub sort: Column,
    /// Time between two updates
    #[arg(short = 'd', long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    pub interval: Duration,
    /// Include the VMs of all projects
    #[arg(short = 'A', long)]
    pub all_projects: bool,
}

/// A column by which VMs are sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Column {
    /// Processor time
    Cpu,
    /// Memory
    Memory,
    /// Bytes read from and written to disks
    Disk,
    /// Bytes received and sent
    Network,
    /// Name
    Name,
}

/// What the user has chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct View {
    sort: Column,
    reverse: bool,
    hosts: bool,
    /// How many VMs are scrolled away.
    skip: usize,
}

/// What a key does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// Show this.
    Show(View),
    Quit,
}

impl View {
    /// Handles what was typed at once: a key, or the sequence of a special key.
    fn press(self, typed: &[u8], page: usize) -> Action {
        let sorted = |sort| Action::Show(Self { sort, reverse: false, skip: 0, ..self });
        let scrolled = |skip| Action::Show(Self { skip, ..self });
        match typed {
            // Also ctrl-c, ctrl-d and Esc.
            b"q" | b"Q" | b"\x03" | b"\x04" | b"\x1b" => Action::Quit,
            b"c" | b"P" => sorted(Column::Cpu),
            b"m" | b"M" => sorted(Column::Memory),
            b"d" => sorted(Column::Disk),
            b"n" => sorted(Column::Network),
            b"a" | b"N" => sorted(Column::Name),
            b"r" | b"R" => Action::Show(Self { reverse: !self.reverse, skip: 0, ..self }),
            b"h" => Action::Show(Self { hosts: !self.hosts, ..self }),
            b"j" | b"\x1b[B" | b"\x1bOB" => scrolled(self.skip.saturating_add(1)),
            b"k" | b"\x1b[A" | b"\x1bOA" => scrolled(self.skip.saturating_sub(1)),
            b" " | b"\x1b[6~" => scrolled(self.skip.saturating_add(page)),
            b"b" | b"\x1b[5~" => scrolled(self.skip.saturating_sub(page)),
            b"g" | b"\x1b[H" => scrolled(0),
            _ => Action::Show(self),
        }
    }

    fn sort(self, vms: &mut [VmUse]) {
        let sum = |a: Option<u64>, b: Option<u64>| a.unwrap_or(0).saturating_add(b.unwrap_or(0));
        vms.sort_by(|a, b| {
            let names = (&a.stats.name, &a.stats.project).cmp(&(&b.stats.name, &b.stats.project));
            // The most comes first.
            let order = match self.sort {
                Column::Cpu => {
                    b.rates.cpu_percent.unwrap_or(0.0).total_cmp(&a.rates.cpu_percent.unwrap_or(0.0))
                }
                Column::Memory => b.stats.memory_bytes.cmp(&a.stats.memory_bytes),
                Column::Disk => {
                    let of = |vm: &VmUse| sum(vm.rates.read_per_s, vm.rates.written_per_s);
                    of(b).cmp(&of(a))
                }
                Column::Network => {
                    let of = |vm: &VmUse| sum(vm.rates.received_per_s, vm.rates.sent_per_s);
                    of(b).cmp(&of(a))
                }
                Column::Name => names,
            };
            let order = if self.reverse { order.reverse() } else { order };
            order.then(names)
        });
    }
}

/// The whole screen of the terminal. Dropping this shows again what was there before.
struct WholeScreen {
    _raw: RawMode,
}

impl WholeScreen {
    fn enter() -> Result<Self, CliError> {
        let raw = RawMode::enter()?;
        // From here on, an error ends in `drop`.
        let screen = Self { _raw: raw };
        write("\x1b[?1049h\x1b[?25l\x1b[?7l")?;
        Ok(screen)
    }
}

impl Drop for WholeScreen {
    fn drop(&mut self) {
        // If this fails, the terminal is gone.
        let _ = write("\x1b[?7h\x1b[?25h\x1b[?1049l");
    }
}

fn write(text: &str) -> Result<(), CliError> {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(CliError::Output)
}

/// `top`.
pub async fn top(context: &Context, options: &TopOptions) -> Result<u8, CliError> {
    if !std::io::stdin().is_terminal() || !std::io::stdout().is_terminal() {
        return Err(CliError::Usage {
            message: "`top` needs a terminal".into(),
            suggestion: "blixard stats --no-stream, also with -o json".into(),
        });
    }
    let project = (!options.all_projects).then_some(context.project.borrowed());
    let look = async || {
        Ok::<_, CliError>(context.client.call(endpoint::GetStats.at([]).query("project", project)).await?)
    };
    // An error before the first look is shown on the usual screen.
    let mut before = look().await?;
    let failed = |error| CliError::local("cannot wait for signals", error);
    let mut signals = Vec::new();
    for kind in signals::ending() {
        signals.push(signal(kind).map_err(failed)?);
    }
    let mut resized = signal(SignalKind::window_change()).map_err(failed)?;
    let mut view = View { sort: options.sort, reverse: false, hosts: true, skip: 0 };
    let (mut input, mut typed) = (tokio::io::stdin(), [0; 16]);
    let (mut nodes, mut vms) = (rates::nodes(&before, &before), rates::vms(&before, &before));
    let mut next = Instant::now() + FIRST_LOOK;
    let _screen = WholeScreen::enter()?;
    loop {
        view.sort(&mut vms);
        let (columns, rows) = terminal::size();
        let (text, page) = draw(view, &nodes, &vms, &before, (columns.into(), rows.into()));
        write(&text)?;
        let ended = futures::future::select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv())));
        tokio::select! {
            _ = ended => return Ok(0),
            _ = resized.recv() => {}
            read = input.read(&mut typed) => {
                let length = read.unwrap_or(0);
                if length == 0 {
                    return Ok(0);
                }
                match view.press(typed.get(..length).unwrap_or_default(), page) {
                    Action::Show(changed) => view = View { skip: changed.skip.min(vms.len().saturating_sub(1)), ..changed },
                    Action::Quit => return Ok(0),
                }
            }
            () = tokio::time::sleep_until(next.into()) => {
                let now = look().await?;
                (nodes, vms) = (rates::nodes(&before, &now), rates::vms(&before, &now));
                before = now;
                next = Instant::now() + options.interval.max(LOOK_MIN);
            }
        }
    }
}

/// The text that draws the screen, and how many VMs fit on it.
fn draw(
    view: View,
    nodes: &[NodeUse],
    vms: &[VmUse],
    list: &StatsList,
    (columns, rows): (usize, usize),
) -> (String, usize) {
    let mut lines = vec![format!("{} nodes, {} running VMs", nodes.len(), vms.len())];
    if !list.unanswered.is_empty() {
        lines.push(printable(&format!("No answer from: {}", list.unanswered.join(", "))));
    }
    let mut titles = vec![];
    if view.hosts && !nodes.is_empty() {
        lines.push(String::new());
        titles.push(lines.len());
        // VMs get at least half of the screen.
        lines.extend(node_table(nodes).lines().take(rows / 2).map(str::to_owned));
    }
    lines.push(String::new());
    titles.push(lines.len());
    let table = vm_table(vms);
    let mut table = table.lines().map(str::to_owned);
    lines.extend(table.next());
    let page = rows.saturating_sub(lines.len()).saturating_sub(1);
    lines.extend(table.skip(view.skip).take(page));
    lines.truncate(rows.saturating_sub(1));
    lines.resize(rows.saturating_sub(1), String::new());
    lines.push(KEYS.to_owned());
    let mut text = "\x1b[H".to_owned();
    for (number, line) in lines.iter().enumerate() {
        let cut: String = line.chars().take(columns).collect();
        let end = if number + 1 == lines.len() { "" } else { "\r\n" };
        if titles.contains(&number) {
            // Reversed colours over the whole width.
            text.push_str(&format!("\x1b[7m{cut:<columns$}\x1b[0m{end}"));
        } else {
            text.push_str(&format!("{cut}\x1b[K{end}"));
        }
    }
    (text, page)
}

fn node_table(nodes: &[NodeUse]) -> String {
    let head = ["NODE", "CPU", "CPUS", "MEMORY", "DISK", "NET IN / OUT PER S", "DISK READ / WRITE PER S"];
    let mut table = Table::new(&head);
    for NodeUse { stats, rates } in nodes {
        // All processors together are 100 %.
        let cpus = f64::from(stats.cpus.unwrap_or(1).max(1));
        table.row(vec![
            stats.node.clone(),
            show_percent(rates.cpu_percent.map(|percent| percent / cpus)),
            stats.cpus.map(|cpus| cpus.to_string()).unwrap_or_default(),
            show_pair(stats.memory_used_bytes, stats.memory_bytes),
            show_pair(stats.disk_used_bytes, stats.disk_bytes),
            show_pair(rates.received_per_s, rates.sent_per_s),
            show_pair(rates.read_per_s, rates.written_per_s),
        ]);
    }
    table.render()
}

fn vm_table(vms: &[VmUse]) -> String {
    let head = [
        "VM",
        "NODE",
        "CPU",
        "MEMORY",
        "HOST MEMORY",
        "NET IN / OUT PER S",
        "DISK READ / WRITE PER S",
        "DISK",
    ];
    let mut table = Table::new(&head);
    for VmUse { stats, rates, .. } in vms {
        table.row(vec![
            stats.name.clone(),
            stats.node.clone(),
            show_percent(rates.cpu_percent),
            show_pair(stats.memory_used_bytes.or(stats.memory_bytes), Some(stats.memory_limit_bytes)),
            stats.memory_bytes.map(show_bytes).unwrap_or_default(),
            show_pair(rates.received_per_s, rates.sent_per_s),
            show_pair(rates.read_per_s, rates.written_per_s),
            show_pair(stats.disk_used_bytes, Some(stats.disk_bytes)),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use blixard_api::stats::NodeStats;

    use super::*;
    use crate::rates::tests::{list, vm};

    const VIEW: View = View { sort: Column::Cpu, reverse: false, hosts: true, skip: 0 };

    fn used() -> Vec<VmUse> {
        let at = |at_us, used: [u64; 3]| {
            list(vec![vm("a", at_us, used[0]), vm("bb", at_us, used[1]), vm("ccc", at_us, used[2])])
        };
        rates::vms(&at(0, [0; 3]), &at(1_000_000, [10_000, 900_000, 50_000]))
    }

    fn names(view: View) -> Vec<String> {
        let mut vms = used();
        view.sort(&mut vms);
        vms.into_iter().map(|vm| vm.stats.name).collect()
    }

    #[test]
    fn the_busiest_vm_comes_first_and_keys_change_the_order() {
        assert_eq!(names(VIEW), ["bb", "ccc", "a"]);
        let Action::Show(reversed) = VIEW.press(b"r", 5) else { panic!() };
        assert_eq!(names(reversed), ["a", "ccc", "bb"]);
        let Action::Show(by_name) = VIEW.press(b"a", 5) else { panic!() };
        assert_eq!(names(by_name), ["a", "bb", "ccc"]);
        assert_eq!(VIEW.press(b"\x1b[6~", 5), Action::Show(View { skip: 5, ..VIEW }));
        for key in [b"q".as_slice(), b"\x03", b"\x1b"] {
            assert_eq!(VIEW.press(key, 5), Action::Quit);
        }
    }

    #[test]
    fn the_screen_is_filled_and_never_overflows() {
        let node = NodeStats { node: "one\x1b[2J".into(), cpus: Some(4), ..NodeStats::default() };
        let nodes = rates::nodes(&list(vec![]), &StatsList { nodes: vec![node], ..StatsList::default() });
        for (columns, rows) in [(80, 24), (20, 9), (300, 4), (1, 1)] {
            let (text, _) = draw(VIEW, &nodes, &used(), &list(vec![]), (columns, rows));
            assert_eq!(text.matches("\r\n").count(), rows - 1, "{columns}x{rows}");
            assert!(!text.contains("\x1b[2J"), "text of others does not control the terminal");
        }
        let (text, page) = draw(View { skip: 1, ..VIEW }, &nodes, &used(), &list(vec![]), (200, 24));
        assert!(page >= 10 && text.contains("bb ") && !text.contains("\na "), "{text}");
    }
}

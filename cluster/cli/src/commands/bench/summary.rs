//! The table of a report and the words that explain it, for the terminal and the HTML page alike. Pure.

use super::results::{GuestKind, Guests, Report, Step};
use crate::output::{Table, printable};
use crate::units::show_bytes;

/// The heading of each column on a terminal, and in the HTML page.
pub const COLUMNS: [(&str, &str); 11] = [
    ("VMS", "VMs"),
    ("ALONE P50", "alone, p50"),
    ("P99", "alone, p99"),
    ("RATIO", "ratio to empty"),
    ("AT ONCE P50", "at once, p50"),
    ("P99", "at once, p99"),
    ("STARTS/S", "starts per second"),
    ("MEM/VM", "memory per VM"),
    ("HOST CPU", "idle processor, host"),
    ("SVC CPU", "idle processor, services"),
    ("SVC MEM", "memory of services"),
];

/// The cells of a step. A value that was not measured is a dash.
pub fn cells(step: &Step) -> [String; COLUMNS.len()] {
    let ms = |ms: f64| if ms < 100.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") };
    let percent = |percent: f64| format!("{percent:.1}%");
    let (at_once, services) = (step.at_once.as_ref(), step.idle.services);
    [
        Some(step.vms.to_string()),
        Some(ms(step.alone.p50_ms)),
        Some(ms(step.alone.p99_ms)),
        Some(format!("{:.2}", step.ratio_to_empty)),
        at_once.map(|times| ms(times.p50_ms)),
        at_once.map(|times| ms(times.p99_ms)),
        step.starts_per_second.map(|rate| format!("{rate:.1}")),
        step.memory_per_vm_bytes.map(show_bytes),
        Some(percent(step.idle.host_cpu_percent)),
        services.map(|it| percent(it.cpu_percent)),
        services.map(|it| show_bytes(it.memory_bytes)),
    ]
    .map(|cell| cell.unwrap_or_else(|| "-".into()))
}

/// What the VMs are.
pub fn guests(guests: &Guests) -> String {
    let what = match &guests.image {
        Some(image) => format!("VMs of the image {image}"),
        None => "small guests (no Linux)".into(),
    };
    format!("{what} with {} vCPU, {} MiB and a nic", guests.vcpus, guests.memory_mib)
}

/// What the time of a start is.
pub fn timed(guests: &Guests) -> &'static str {
    match guests.kind {
        GuestKind::Linux => "Time to a first command",
        GuestKind::Small => "Time until the VMM runs",
    }
}

/// How to read the table.
pub fn legend(report: &Report) -> Vec<String> {
    let Report { settings, steps, .. } = report;
    let mut lines = vec![format!(
        "{}, from the request: {} starts alone, and {} at once. The ratio compares the lone p50 with that \
         at 0 VMs.",
        timed(&report.guests),
        settings.samples,
        settings.at_once
    )];
    let alone = steps.iter().any(|step| step.alone.p99_is_maximum);
    let at_once = steps.iter().filter_map(|step| step.at_once.as_ref()).any(|times| times.p99_is_maximum);
    let few = match (alone, at_once) {
        (true, true) => Some("each p99"),
        (true, false) => Some("p99 of the lone starts"),
        (false, true) => Some("p99 of the starts at once"),
        (false, false) => None,
    };
    lines.extend(few.map(|which| format!("With fewer than 100 samples, {which} is the maximum.")));
    lines.push(
        "Memory per VM is the fall of MemAvailable, so it includes the kernel's. 100% is one processor."
            .into(),
    );
    lines
}

/// The report for a terminal.
pub fn text(report: &Report) -> String {
    let mut table = Table::new(&COLUMNS.map(|(short, _)| short));
    report.steps.iter().for_each(|step| table.row(cells(step).into()));
    let mut lines = vec![format!("Node {}: {}.", report.node, guests(&report.guests))];
    lines.extend(report.note.iter().map(|note| format!("Note: {note}")));
    lines.extend(legend(report));
    lines.extend(report.warnings.iter().map(|warning| format!("Warning: {warning}")));
    lines.push(format!("End: {}", report.end.message));
    lines.extend(report.end.suggestion.iter().map(|suggestion| format!("Try: {suggestion}")));
    lines.iter().fold(table.render() + "\n", |text, line| text + &printable(line) + "\n")
}

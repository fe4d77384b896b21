//! The report as one HTML page, which needs no other file. Pure.

use maud::{DOCTYPE, Html, html};

use super::results::Report;
use super::summary;
use crate::output::printable;
use crate::units::show_bytes;

const STYLE: &str = "body{font:16px/1.5 sans-serif;color:#222;background:#fff;max-width:62em;margin:2em auto;\
    padding:0 1em}table{border-collapse:collapse}th,td{padding:.3em .6em;border-bottom:1px solid #ddd}\
    .figures{overflow-x:auto}.figures :is(th,td){text-align:right}.figures td{white-space:nowrap}\
    .facts th{text-align:left}.note{background:#fff4d6;padding:.5em 1em}figure{margin:1.5em 0}\
    svg{max-width:100%;height:auto}";
/// Keeps a browser from running or loading anything, whatever the page contains.
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'";

/// The page. `main` and `others` are SVG elements, whose texts are escaped already.
pub fn page(report: &Report, main: &str, others: &[String]) -> String {
    let title = format!("Density of node {}", report.node);
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta http-equiv="Content-Security-Policy" content=(POLICY);
                title { (title) }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                h1 { (title) }
                @if let Some(note) = &report.note { p.note { strong { (printable(note)) } } }
                @for warning in &report.warnings { p.note { "Warning: " (printable(warning)) } }
                p { "The host ran " (printable(&summary::guests(&report.guests))) "." }
                p { "End of the run: " (printable(&report.end.message)) }
                @if let Some(next) = &report.end.suggestion { p { "Try: " code { (printable(next)) } } }
                figure { (Html::from_already_escaped(main.to_owned())) }
                h2 { "Figures" }
                div.figures {
                    table {
                        tr { @for (_, heading) in summary::COLUMNS { th { (heading) } } }
                        @for step in &report.steps {
                            tr { @for cell in summary::cells(step) { td { (cell) } } }
                        }
                    }
                }
                ul { @for line in summary::legend(report) { li { (line) } } }
                @for plot in others { figure { (Html::from_already_escaped(plot.clone())) } }
                h2 { "Host and run" }
                table.facts {
                    @for (name, value) in facts(report) { tr { th { (name) } td { (printable(&value)) } } }
                }
            }
        }
    };
    page.into_string() + "\n"
}

fn facts(report: &Report) -> Vec<(&'static str, String)> {
    let Report { hardware, settings, .. } = report;
    let facts = [
        ("machine", hardware.machine.clone()),
        ("virtual machine", hardware.is_virtual.map(|is| if is { "yes" } else { "no" }.into())),
        ("processor", hardware.processor.clone()),
        ("logical processors", hardware.processors.map(|count| count.to_string())),
        ("memory", hardware.memory_bytes.map(show_bytes)),
        ("system", hardware.system.clone()),
        ("kernel", hardware.kernel.clone()),
        ("KVM", report.kvm.clone()),
        ("Blixard", Some(report.version.clone())),
        ("began at", Some(report.began_at.clone())),
        ("first command", report.guests.command.as_ref().map(|words| words.join(" "))),
        ("VMs asked for", Some(settings.count.to_string())),
        ("share of memory", Some(format!("{}%", settings.memory_share_percent))),
        ("idle time at each step", Some(format!("{} s", settings.idle_ms as f64 / 1000.0))),
    ];
    facts.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::bench::plot;
    use crate::commands::bench::results::tests::report;

    #[test]
    fn text_of_users_and_of_the_host_is_no_markup() {
        let (mut report, text) = (report(), || "<b>R&D</b>\u{1b}".to_owned());
        (report.note, report.kvm, report.hardware.processor) = (Some(text()), Some(text()), Some(text()));
        (report.guests.image, report.warnings, report.end.message) = (Some(text()), vec![text()], text());
        let main = plot::main(&report).unwrap();
        for text in [&main, &page(&report, &main, &[])] {
            assert!(text.contains("&lt;b&gt;R&amp;D") && !text.contains("<b>") && !text.contains('\u{1b}'));
        }
    }

    #[test]
    fn axes_fit_any_number_of_vms_and_any_time() {
        for (vms, ms) in [(0, 0.0), (1, 0.001), (7, 3.0), (4000, 181.0), (100_000, 600_000.0)] {
            let mut report = report();
            let step = &mut report.steps[0];
            (step.vms, step.alone.p50_ms, step.alone.p99_ms) = (vms, ms, ms);
            assert!(plot::main(&report).unwrap().contains("<circle"), "{vms}");
        }
    }

    #[test]
    fn a_single_step_is_drawn_without_the_plots_that_have_no_values() {
        let plots = plot::others(&report()).unwrap();
        assert!(matches!(plots.as_slice(), [only] if only.contains("whole host") && !only.contains("NaN")));
    }
}

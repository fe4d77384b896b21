//! The plots of a report, as SVG. Pure.

use std::io;

use plotters::prelude::*;

use super::results::{Report, Step};
use super::summary;
use crate::error::CliError;
use crate::output::printable;

const SIZE: (u32, u32) = (760, 400);
const FONT: &str = "sans-serif";
/// Readers who are colour-blind can tell these apart.
const COLOURS: [RGBColor; 2] = [RGBColor(0, 114, 178), RGBColor(213, 94, 0)];
const GRID: RGBColor = RGBColor(225, 225, 225);
/// Most characters of a line below the title. More would not fit.
const LINE_MAX: usize = 110;
const MIB: f64 = 1_048_576.0;

/// The name of a line, and its value at a step.
type Line = (&'static str, fn(&Step) -> Option<f64>);

/// The time of a lone start over the number of VMs. It names guests and note, because it is used on its own.
pub fn main(report: &Report) -> Result<String, CliError> {
    let title = format!("{}, alone", summary::timed(&report.guests));
    let about: Vec<String> =
        [summary::guests(&report.guests)].into_iter().chain(report.note.clone()).collect();
    let high = if report.steps.iter().any(|step| step.alone.p99_is_maximum) { "maximum" } else { "p99" };
    let lines: [Line; 2] = [("p50", |it| Some(it.alone.p50_ms)), (high, |it| Some(it.alone.p99_ms))];
    svg(&report.steps, (&title, &about), "ms", &lines)
}

/// The other plots. One without any value is left out.
pub fn others(report: &Report) -> Result<Vec<String>, CliError> {
    let at_once = format!("{}, {} at once", summary::timed(&report.guests), report.settings.at_once);
    let is_maximum = report.steps.iter().filter_map(|it| it.at_once.as_ref()).any(|it| it.p99_is_maximum);
    let plots: [(&str, &str, &[Line]); 5] = [
        (
            &at_once,
            "ms",
            &[
                ("p50", |it| Some(it.at_once.as_ref()?.p50_ms)),
                (if is_maximum { "maximum" } else { "p99" }, |it| Some(it.at_once.as_ref()?.p99_ms)),
            ],
        ),
        (
            "Starts per second",
            "starts per second",
            &[("at once", |it| it.starts_per_second), ("while filling", |it| it.fill_starts_per_second)],
        ),
        ("Memory of the host per VM", "MiB", &[("per VM", |it| Some(it.memory_per_vm_bytes? as f64 / MIB))]),
        (
            "Processor time while all VMs are idle",
            "% of one processor",
            &[
                ("whole host", |it| Some(it.idle.host_cpu_percent)),
                ("services", |it| Some(it.idle.services?.cpu_percent)),
            ],
        ),
        (
            "Memory of the services",
            "MiB",
            &[("resident", |it| Some(it.idle.services?.memory_bytes as f64 / MIB))],
        ),
    ];
    let plots = plots.into_iter().filter(|(.., lines)| highest(&report.steps, lines).is_some());
    plots.map(|(title, unit, lines)| svg(&report.steps, (title, &[]), unit, lines)).collect()
}

fn points(steps: &[Step], line: &Line) -> Vec<(usize, f64)> {
    let points = steps.iter().filter_map(|step| Some((step.vms, line.1(step)?)));
    points.filter(|(_, value)| value.is_finite()).collect()
}

fn highest(steps: &[Step], lines: &[Line]) -> Option<f64> {
    lines.iter().flat_map(|line| points(steps, line)).map(|(_, value)| value).reduce(f64::max)
}

fn svg(steps: &[Step], heading: (&str, &[String]), unit: &str, lines: &[Line]) -> Result<String, CliError> {
    let mut text = String::new();
    draw(&mut text, steps, heading, unit, lines).map_err(|error| CliError::Local {
        what: format!("cannot draw the plot {:?}", heading.0),
        source: io::Error::other(error),
        suggestion: Some("report this as a bug; density.json has all figures".into()),
    })?;
    Ok(text)
}

fn draw(
    text: &mut String,
    steps: &[Step],
    (title, about): (&str, &[String]),
    unit: &str,
    lines: &[Line],
) -> Result<(), DrawingAreaErrorKind<io::Error>> {
    let root = SVGBackend::with_string(text, SIZE).into_drawing_area();
    root.fill(&WHITE)?;
    let mut area = root.margin(10, 0, 0, 0).titled(title, (FONT, 22))?;
    for line in about {
        // XML does not allow control characters, not even as escapes.
        area = area.titled(&printable(line).chars().take(LINE_MAX).collect::<String>(), (FONT, 15))?;
    }
    // An axis needs a length even if all values are 0. The space above the lines is for the legend.
    let right = steps.iter().map(|step| step.vms).max().unwrap_or(0).max(1);
    let top = highest(steps, lines).filter(|top| *top > 0.0).unwrap_or(1.0) * 1.3;
    let mut chart = ChartBuilder::on(&area)
        .margin(10)
        .margin_right(30)
        .x_label_area_size(45)
        .y_label_area_size(70)
        .build_cartesian_2d(0..right, 0.0..top)?;
    chart
        .configure_mesh()
        // With no light lines at all, plotters overflows on an axis of integers.
        .max_light_lines(1)
        .light_line_style(TRANSPARENT)
        .bold_line_style(GRID)
        .label_style((FONT, 15))
        .x_desc("idle VMs on the host")
        .y_desc(unit)
        .draw()?;
    for (line, colour) in lines.iter().zip(COLOURS) {
        let style = colour.filled().stroke_width(2);
        chart
            .draw_series(LineSeries::new(points(steps, line), style).point_size(3))?
            .label(line.0)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperLeft)
        .label_font((FONT, 15))
        .background_style(WHITE)
        .draw()?;
    root.present()
}

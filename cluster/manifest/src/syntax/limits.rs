//! Limits that can be turned off.

use super::units;

/// A limit, or `none`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit(pub Option<u64>);

/// Parses a rate such as `50MB` or `100Mbit`, or `none`.
///
/// # Errors
/// It has another form.
pub fn parse_rate(text: &str) -> Result<Limit, String> {
    limit(text, units::parse_rate)
}

/// Parses a number of operations, or `none`.
///
/// # Errors
/// It has another form.
pub fn parse_count(text: &str) -> Result<Limit, String> {
    limit(text, |text| text.parse().map_err(|_| "expected a number, for example 500, or none".into()))
}

/// Parses the time after which an idle VM sleeps, in milliseconds, or `off`.
///
/// # Errors
/// It has another form.
pub fn parse_idle_time(text: &str) -> Result<Limit, String> {
    if matches!(text, "off" | "none") {
        return Ok(Limit(None));
    }
    let time = units::parse_duration(text).map_err(|why| format!("{why}, or off"))?;
    Ok(Limit(Some(units::milliseconds(time))))
}

fn limit(text: &str, read: impl FnOnce(&str) -> Result<u64, String>) -> Result<Limit, String> {
    if text == "none" { Ok(Limit(None)) } else { read(text).map(|number| Limit(Some(number))) }
}

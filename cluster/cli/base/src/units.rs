//! Parsers for option values (sizes, times, environment, labels, devices), and the display of sizes and ages.

pub use blixard_api::client::now_ms;
pub use blixard_manifest::syntax::units::{
    milliseconds, parse_duration, parse_mib, parse_mib_u32, parse_seconds, parse_standby, parse_vcpus,
};
pub use blixard_workflow::wait::show_short;

/// Converts seconds to milliseconds.
pub fn seconds_in_ms(seconds: u32) -> u64 {
    u64::from(seconds) * 1000
}

/// Parses `NAME=VALUE`, or `NAME`, whose value then comes from the environment of this process.
pub fn parse_env(text: &str) -> Result<(String, String), String> {
    let (name, value) = match text.split_once('=') {
        Some((name, value)) => (name, value.to_owned()),
        None => (text, std::env::var(text).map_err(|_| "the variable is not set; use NAME=VALUE")?),
    };
    if name.is_empty() {
        return Err("the name is missing: NAME=VALUE".into());
    }
    Ok((name.into(), value))
}

/// The name of a variable, and its value if it has one.
pub type Variable = (String, Option<String>);

/// Like [`parse_env`], but a `NAME` that this process does not have gets no value, as in Docker.
pub fn parse_optional_env(text: &str) -> Result<Variable, String> {
    let is_unset = !text.is_empty() && !text.contains('=') && std::env::var_os(text).is_none();
    if is_unset {
        Ok((text.to_owned(), None))
    } else {
        parse_env(text).map(|(name, value)| (name, Some(value)))
    }
}

/// Parses `KEY=VALUE`.
pub fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.into(), value.into())),
        _ => Err("expected KEY=VALUE".into()),
    }
}

/// Labels as queries and messages have them: `KEY=VALUE`.
pub fn show_labels(labels: &[(String, String)]) -> Vec<String> {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
}

/// Parses `KIND=COUNT`, a number of devices.
pub fn parse_accelerator(text: &str) -> Result<(String, u32), String> {
    let form = || "KIND=COUNT is needed, for example gpu=1".to_owned();
    let (kind, count) = text.split_once('=').ok_or_else(form)?;
    let count = count.parse().ok().filter(|count| *count > 0).ok_or_else(form)?;
    if kind.is_empty() { Err(form()) } else { Ok((kind.to_owned(), count)) }
}

/// Bytes for people.
pub fn show_bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let (mut whole, mut rest, mut index) = (bytes / 1024, bytes % 1024, 0);
    while whole >= 1024 && index + 1 < UNITS.len() {
        (rest, whole) = (whole % 1024, whole / 1024);
        index += 1;
    }
    let unit = UNITS.get(index).unwrap_or(&"");
    match rest * 10 / 1024 {
        0 => format!("{whole} {unit}"),
        tenth => format!("{whole}.{tenth} {unit}"),
    }
}

/// An age or a duration for people, in a single unit.
pub fn show_age(ms: u64) -> String {
    let s = ms / 1000;
    match s {
        0..120 => format!("{s}s"),
        120..7200 => format!("{}m", s / 60),
        7200..172_800 => format!("{}h", s / 3600),
        _ => format!("{}d", s / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_and_labels_are_pairs() {
        assert_eq!(parse_env("A=b=c"), Ok(("A".into(), "b=c".into())));
        assert_eq!(parse_env("A="), Ok(("A".into(), String::new())));
        assert!(parse_env("=x").is_err() && parse_env("BLIXARD_THIS_IS_NOT_SET").is_err());
        assert_eq!(parse_label("a=b"), Ok(("a".into(), "b".into())));
        assert!(parse_label("a").is_err() && parse_label("=b").is_err());
    }

    #[test]
    fn sizes_and_ages_are_printed_in_short_form() {
        assert_eq!(show_bytes(1023), "1023 B");
        assert_eq!(show_bytes(1536), "1.5 KiB");
        assert_eq!(show_bytes(5 << 30), "5 GiB");
        assert_eq!(show_bytes(u64::MAX), "15.9 EiB");
        assert_eq!(show_age(119_999), "119s");
        assert_eq!(show_age(3_600_000), "60m");
        assert_eq!(show_age(200_000_000), "2d");
        assert_eq!(show_short(std::time::Duration::from_millis(999)), "999 ms");
    }
}

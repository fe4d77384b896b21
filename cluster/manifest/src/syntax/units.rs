//! Sizes, rates, times and numbers of vCPUs.

use std::time::Duration;

/// Parses a size with a unit. Returns MiB.
pub fn parse_mib(text: &str) -> Result<u64, String> {
    const FORMS: &str =
        "expected a number with a unit, for example 512M or 1G (K, M, G, T are powers of 1024)";
    let digits = text.bytes().take_while(|b| b.is_ascii_digit() || *b == b'.').count();
    let (number, unit) = text.split_at_checked(digits).ok_or(FORMS)?;
    let factor = match unit.to_ascii_lowercase().as_str() {
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        "" if !number.is_empty() => return Err(format!("the unit is missing; try {text}M or {text}G")),
        _ => return Err(FORMS.into()),
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let whole: u128 = whole.parse().map_err(|_| FORMS)?;
    if fraction.is_empty() || fraction.len() > 6 {
        return Err(FORMS.into());
    }
    let fraction_value: u128 = fraction.parse().map_err(|_| FORMS)?;
    let scale = 10u128.pow(u32::try_from(fraction.len()).unwrap_or(0));
    let bytes = whole
        .checked_mul(scale)
        .and_then(|w| w.checked_add(fraction_value))
        .and_then(|n| n.checked_mul(1 << factor))
        .ok_or("the size is too large")?;
    if bytes % (scale << 20) != 0 {
        return Err("the size must be a whole number of MiB".into());
    }
    u64::try_from(bytes / (scale << 20)).map_err(|_| "the size is too large".into())
}

/// The same for sizes that fit 32 bits.
pub fn parse_mib_u32(text: &str) -> Result<u32, String> {
    parse_mib(text)?.try_into().map_err(|_| "the size is too large".into())
}

/// Parses a rate per second in bytes (`50MB`) or in bits (`100Mbit`). Returns bytes.
pub fn parse_rate(text: &str) -> Result<u64, String> {
    const FORMS: &str = "expected a number with a unit, for example 50MB or 100Mbit, or none";
    let digits = text.bytes().take_while(|b| b.is_ascii_digit() || *b == b'.').count();
    let (number, unit) =
        text.split_at_checked(digits).filter(|(number, _)| !number.is_empty()).ok_or(FORMS)?;
    let unit = unit.trim_suffix("/s");
    if unit.is_empty() {
        return Err(format!("the unit is missing; try {number}MB or {number}Mbit"));
    }
    // `Mb` is usual for megabits, and docker reads it as megabytes.
    if matches!(unit, "K" | "M" | "G" | "T" | "k" | "m" | "g" | "t" | "Kb" | "Mb" | "Gb" | "Tb") {
        let prefix = unit.get(..1).unwrap_or_default().to_ascii_uppercase();
        return Err(format!("bytes or bits? try {number}{prefix}B or {number}{prefix}bit"));
    }
    let (base, parts, power) = match unit.to_ascii_lowercase().as_str() {
        "kb" | "kib" => (1024u64, 1, 1),
        "mb" | "mib" => (1024, 1, 2),
        "gb" | "gib" => (1024, 1, 3),
        "tb" | "tib" => (1024, 1, 4),
        "kbit" => (1000, 8, 1),
        "mbit" => (1000, 8, 2),
        "gbit" => (1000, 8, 3),
        "tbit" => (1000, 8, 4),
        _ => return Err(FORMS.into()),
    };
    times(number, base.pow(power)).map(|rate| rate / parts).ok_or_else(|| FORMS.into())
}

/// The duration in milliseconds, as the API expects it.
pub fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Units of time, in milliseconds. `ms` comes before `m`.
const TIMES: [(&str, u64); 6] =
    [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000), ("w", 604_800_000)];

/// Parses a time: `500ms`, `30s`, `1m30s`, `1.5h`, `7d`; a bare number is in seconds.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    const FORMS: &str = "expected a number with a unit, for example 500ms, 30s, 1m30s, 2h or 7d";
    let (mut rest, mut sum) = (text, 0u64);
    loop {
        let digits = rest.bytes().take_while(|b| b.is_ascii_digit() || *b == b'.').count();
        let (number, after) = rest.split_at_checked(digits).ok_or(FORMS)?;
        let (unit, ms) = match TIMES.into_iter().find(|(unit, _)| after.starts_with(unit)) {
            Some(found) => found,
            None if number.len() == text.len() => ("", 1000),
            None => return Err(FORMS.into()),
        };
        sum = times(number, ms).and_then(|part| sum.checked_add(part)).ok_or(FORMS)?;
        rest = after.strip_prefix(unit).unwrap_or_default();
        if rest.is_empty() {
            return Ok(Duration::from_millis(sum));
        }
    }
}

/// Parses the bound of a standby copy into milliseconds: a time, or `off` for 0.
pub fn parse_standby(text: &str) -> Result<u64, String> {
    // YAML readers of other programs turn `off` into false.
    if matches!(text, "off" | "false") {
        return Ok(blixard_api::standby::OFF);
    }
    let bound_ms = milliseconds(parse_duration(text)?);
    // `0s` reads like a promise of no loss, and must not turn the copy off.
    blixard_api::standby::check_bound(bound_ms.max(1)).map(|()| bound_ms)
}

/// Parses a time in whole seconds. Parts of one are rounded up.
pub fn parse_seconds(text: &str) -> Result<u32, String> {
    let seconds = parse_duration(text)?.as_millis().div_ceil(1000);
    u32::try_from(seconds).map_err(|_| "the time is too long".into())
}

/// Parses a number of vCPUs. Parts of one, which containers can have, are rounded up.
pub fn parse_vcpus(text: &str) -> Result<u32, String> {
    let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
    // Docker accepts `--cpus .5`.
    let whole = if text.starts_with('.') { "0" } else { whole };
    match (whole.parse::<u32>(), part.parse::<u64>()) {
        (Ok(whole), Ok(part)) => Ok(whole.saturating_add(u32::from(part > 0))),
        _ => Err("expected a number from 1 to 32".into()),
    }
}

/// A decimal number times `factor`, rounded down. `None` if it is not a number, or too large.
pub(crate) fn times(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let scale = 10u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let (whole, fraction) = (whole.parse::<u64>().ok()?, fraction.parse::<u64>().ok()?);
    let scaled = u128::from(whole).checked_mul(scale)?.checked_add(fraction.into())?;
    u64::try_from(scaled.checked_mul(factor.into())?.checked_div(scale)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_need_a_unit_and_are_whole_mebibytes() {
        for (text, mib) in
            [("512M", 512), ("1G", 1024), ("1GiB", 1024), ("1.5g", 1536), ("2T", 2 << 20), ("2048K", 2)]
        {
            assert_eq!(parse_mib(text), Ok(mib), "{text}");
        }
        for wrong in
            ["", "1", "G", "1X", "-1G", "1.G", "100K", "1.0001M", "99999999999999999999T", "1 G", "ä"]
        {
            assert!(parse_mib(wrong).is_err(), "{wrong}");
        }
        assert!(parse_mib("512").unwrap_err().contains("512M"), "the error suggests a unit");
        assert!(parse_mib_u32("8192T").is_err());
    }

    #[test]
    fn rates_are_in_bytes_or_in_bits_and_say_which() {
        for (text, bytes) in [
            ("50MB", 50 << 20),
            ("1mb", 1 << 20),
            ("1.5GiB", 3 << 29),
            ("100Mbit", 12_500_000),
            ("2.5gbit/s", 312_500_000),
            ("1MB/s", 1 << 20),
        ] {
            assert_eq!(parse_rate(text), Ok(bytes), "{text}");
        }
        for wrong in ["", "MB", "-1MB", "1.MB", "1XB", "1 MB", "99999999999TB", "10Mbps", "ä"] {
            assert!(parse_rate(wrong).unwrap_err().contains("100Mbit"), "{wrong}");
        }
        assert!(parse_rate("100").unwrap_err().contains("try 100MB or 100Mbit"));
        for unclear in ["100M", "100m", "100Mb"] {
            assert!(parse_rate(unclear).unwrap_err().contains("try 100MB or 100Mbit"), "{unclear}");
        }
    }

    #[test]
    fn times_are_seconds_unless_they_say_otherwise() {
        for (text, ms) in [
            ("500ms", 500),
            ("30s", 30_000),
            ("1m30s", 90_000),
            ("1.5h", 5_400_000),
            ("7d", 604_800_000),
            ("7", 7000),
            ("0.25", 250),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for wrong in
            ["", "s", "-1s", "1x", "1m30", "1.s", "1.2.3s", "99999999999999999999h", "9999999999999999999h"]
        {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn parts_of_seconds_and_vcpus_are_rounded_up() {
        for (text, seconds) in [("10", 10), ("10s", 10), ("1m", 60), ("500ms", 1), ("0", 0)] {
            assert_eq!(parse_seconds(text), Ok(seconds), "{text}");
        }
        for (text, vcpus) in [("2", 2), ("0.5", 1), (".5", 1), ("1.50", 2), ("2.0", 2)] {
            assert_eq!(parse_vcpus(text), Ok(vcpus), "{text}");
        }
        assert!(parse_seconds("-1").is_err() && parse_seconds("9999999h").is_err());
        assert!(parse_vcpus("-1").is_err() && parse_vcpus("all").is_err() && parse_vcpus("1.").is_err());
        assert!(parse_vcpus("").is_err() && parse_vcpus(".").is_err());
    }
}

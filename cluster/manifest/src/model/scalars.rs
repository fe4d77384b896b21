//! The text that Docker Compose makes of a YAML number, truth value or date.

use jiff::fmt::strtime;
use jiff::tz::Offset;

/// The forms of a date in YAML, in upper case. Those without an offset are in UTC.
const DATES: [&str; 4] = ["%F", "%F %T%.f", "%FT%T%.fZ", "%FT%T%.f%:z"];

/// The text for a value without quotes. `None`: it is no number, truth value or date.
pub fn canonical(text: &str) -> Option<String> {
    match text {
        "true" | "True" | "TRUE" | "false" | "False" | "FALSE" | "-0" => Some(text.to_ascii_lowercase()),
        _ if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) => None,
        _ => integer(text).map(|number| number.to_string()).or_else(|| float(text)).or_else(|| date(text)),
    }
}

/// A whole number of 64 bits. A leading zero makes it octal.
pub fn integer(text: &str) -> Option<i128> {
    let digits = text.trim_prefix(['+', '-']).replace('_', "").to_ascii_lowercase();
    let (radix, digits) = match digits.split_at_checked(2) {
        Some(("0x", rest)) => (16, rest),
        Some(("0o", rest)) => (8, rest),
        Some(("0b", rest)) => (2, rest),
        _ => (if digits.starts_with('0') { 8 } else { 10 }, digits.as_str()),
    };
    let number = i128::from(u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?);
    Some(if text.starts_with('-') { -number } else { number }).filter(|number| *number >= i64::MIN.into())
}

fn float(text: &str) -> Option<String> {
    let number = text.replace('_', "").parse::<f64>().ok().filter(|number| number.is_finite())?;
    let scientific = format!("{number:e}");
    let (digits, exponent) = scientific.split_once('e')?;
    Some(match exponent.parse::<i32>().ok()? {
        -4..6 => number.to_string(),
        exponent => format!("{digits}e{exponent:+03}"),
    })
}

fn date(text: &str) -> Option<String> {
    if text.find(|c: char| !c.is_ascii_digit()) != Some(4) || text.contains("- ") {
        return None;
    }
    let text = text.to_ascii_uppercase();
    let mut time = DATES.into_iter().find_map(|form| strtime::parse(form, &text).ok())?;
    let offset = time.offset().unwrap_or(Offset::UTC);
    time.set_offset(Some(offset));
    let (clock, zone) = (time.to_datetime().ok()?, time.to_string("%z").ok()?);
    let name = if offset == Offset::UTC { "UTC" } else { &zone };
    Some(format!("{} {zone} {name}", clock.strftime("%F %T%.f")))
}

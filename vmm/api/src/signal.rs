//! Names of signals, as images and users write them.

/// The signal that ends a program that names no other.
pub const SIGTERM: u8 = 15;
/// The signal that no program can handle.
pub const SIGKILL: u8 = 9;
/// Names of the signals from 1 on (signal(7), x86).
const NAMES: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE",
    "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ",
    "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];
/// First real-time signal for programs. The C library uses those from 32 on itself.
const RTMIN: u8 = 34;
/// Last real-time signal.
const RTMAX: u8 = 64;

/// Number of a signal by number or name, with or without `SIG`; `None` if there is no such signal.
pub fn number(text: &str) -> Option<u8> {
    let name = text.trim().to_ascii_uppercase();
    let name = name.trim_prefix("SIG");
    let offset = |rest: &str, sign| match rest.strip_prefix(sign) {
        Some(digits) => digits.parse::<u8>().ok(),
        None => rest.is_empty().then_some(0),
    };
    let found = if let Ok(number) = name.parse() {
        Some(number)
    } else if let Some(rest) = name.strip_prefix("RTMIN") {
        offset(rest, '+').and_then(|n| RTMIN.checked_add(n))
    } else if let Some(rest) = name.strip_prefix("RTMAX") {
        offset(rest, '-').and_then(|n| RTMAX.checked_sub(n)).filter(|number| *number >= RTMIN)
    } else {
        (1..).zip(NAMES).find(|(_, known)| *known == name).map(|(number, _)| number)
    };
    found.filter(|number| (1..=RTMAX).contains(number))
}

/// Like [`number`], with a message for users.
///
/// # Errors
/// There is no such signal.
pub fn parse(text: &str) -> Result<u8, String> {
    number(text)
        .ok_or_else(|| format!("there is no signal {text:?}; use a name such as HUP, or 1 to {RTMAX}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_has_a_name_with_or_without_sig_or_a_number() {
        for (text, expected) in [
            ("SIGQUIT", 3),
            ("quit", 3),
            ("3", 3),
            ("SIGTERM", SIGTERM),
            ("SIGWINCH", 28),
            ("SIGSYS", 31),
            ("SIGRTMIN", 34),
            ("SIGRTMIN+3", 37),
            ("RTMAX-1", 63),
        ] {
            assert_eq!(number(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn unknown_signals_have_no_number() {
        for text in ["", "SIG", "0", "65", "-1", "SIGRTMIN+31", "SIGRTMAX-31", "RTMIN3", "SIGNONSENSE"] {
            assert_eq!(number(text), None, "{text}");
        }
    }
}

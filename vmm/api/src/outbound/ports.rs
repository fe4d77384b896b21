//! The ports of a rule, as users write them: `5432`, `53/udp`, `8000-8100`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Consecutive ports of one protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ports {
    /// They belong to UDP, and not to TCP.
    pub is_udp: bool,
    /// The first one, at least 1.
    pub first: u16,
    /// The last one.
    pub last: u16,
}

impl Ports {
    /// Whether both have a port in common.
    pub fn overlap(self, other: Self) -> bool {
        self.is_udp == other.is_udp && self.first <= other.last && other.first <= self.last
    }
}

impl FromStr for Ports {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let is_udp = protocol.eq_ignore_ascii_case("udp");
        if !is_udp && !protocol.eq_ignore_ascii_case("tcp") {
            return Err("the protocol must be tcp or udp".into());
        }
        let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
        match (first.parse::<u16>(), last.parse::<u16>()) {
            (Ok(first), Ok(last)) if (1..=last).contains(&first) => Ok(Self { is_udp, first, last }),
            _ => Err("ports from 1 to 65535 are needed, such as 5432, 53/udp or 8000-8100".into()),
        }
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first)?;
        if self.last != self.first {
            write!(f, "-{}", self.last)?;
        }
        f.write_str(if self.is_udp { "/udp" } else { "" })
    }
}

impl TryFrom<String> for Ports {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Ports> for String {
    fn from(ports: Ports) -> Self {
        ports.to_string()
    }
}

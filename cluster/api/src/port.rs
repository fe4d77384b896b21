//! The text forms of published ports, as in `docker run -p`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use crate::attachments::{Port, Protocol};

/// A text that names no published port.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{text:?}: {problem}; use a form such as 8080:80, 127.0.0.1:8080:80/udp, 8000-8010:8000-8010, 8000-8010:80 or 80"
)]
pub struct BadPort {
    text: String,
    problem: String,
}

/// A range of ports, for example `80` or `8000-8010`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Range {
    first: u16,
    count: u16,
}

impl Port {
    /// Ports of a VM on the same number of free ports of the host.
    pub fn anywhere(vm: u16, count: u16, protocol: Protocol) -> Self {
        Self { address: None, host: 0, choice: 0, vm, count, protocol, scope: None }
    }

    /// Last port of the host.
    pub fn last_host(&self) -> u16 {
        self.host.saturating_add(self.count.saturating_sub(1))
    }

    /// Last port of the host that the cluster may choose.
    pub fn last_choice(&self) -> u16 {
        self.last_host().max(self.host.saturating_add(self.choice.saturating_sub(1)))
    }

    /// Whether these are the ports that a user asked for with `asked`, apart from what the cluster has
    /// chosen and from the scope.
    pub fn fulfils(&self, asked: &Self) -> bool {
        let is_possible = match (asked.host, asked.choice) {
            (0, _) => true,
            (first, 0) => self.host == first,
            (first, _) => (first..=asked.last_choice()).contains(&self.host),
        };
        is_possible
            && *self == Self { host: self.host, choice: self.choice, scope: self.scope, ..asked.clone() }
    }

    /// Last port of the VM.
    pub fn last_vm(&self) -> u16 {
        self.vm.saturating_add(self.count.saturating_sub(1))
    }

    /// The same ports with one form for each address: an IPv4 address is never written as an IPv6 one.
    #[must_use]
    pub fn normalized(self) -> Self {
        Self { address: self.address.map(|address| address.to_canonical()), ..self }
    }

    /// Whether its address is `::1`. Linux forwards no connections from there to a VM.
    pub fn is_unreachable(&self) -> bool {
        self.address.is_some_and(|address| address.is_ipv6() && address.is_loopback())
    }

    /// Whether one of `all` publishes the same port on an address that clients reach.
    pub fn has_fallback(&self, all: &[Self]) -> bool {
        all.iter().any(|it| {
            !it.is_unreachable() && *it == Self { address: it.address, scope: it.scope, ..self.clone() }
        })
    }

    /// Checks the numbers.
    ///
    /// # Errors
    /// What is wrong.
    pub fn check(&self) -> Result<(), String> {
        let fits = |first: u16| u32::from(first) + u32::from(self.count) <= 1 << 16;
        if self.vm == 0 {
            return Err("the port of the VM must be 1 to 65535".into());
        }
        if self.count == 0 || !fits(self.vm) || !fits(self.host) {
            return Err("the range must have at least one port and end at 65535 or below".into());
        }
        if self.choice > 0 && (self.host == 0 || self.count > 1) {
            return Err("the host's port can be chosen from a range only for a single port of the VM".into());
        }
        if u32::from(self.host) + u32::from(self.choice) > 1 << 16 {
            return Err("the range of the host must end at 65535 or below".into());
        }
        Ok(())
    }
}

impl FromStr for Port {
    type Err = BadPort;

    /// Reads `[[ADDRESS:][HOST]:]VM[/PROTOCOL]`, where `HOST` and `VM` are ports or ranges of them. A range
    /// that leads to a single port stands for any free port of it, as in Docker.
    fn from_str(text: &str) -> Result<Self, BadPort> {
        let bad = |problem: String| BadPort { text: text.to_owned(), problem };
        let (rest, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = protocol.parse().map_err(bad)?;
        let (rest, vm) = rest.rsplit_once(':').map_or((None, rest), |(rest, vm)| (Some(rest), vm));
        let vm: Range = vm.parse().map_err(bad)?;
        let (address, host) = match rest {
            None => (None, ""),
            Some(rest) => rest.rsplit_once(':').map_or((None, rest), |(address, host)| (Some(address), host)),
        };
        let address = address.filter(|text| !text.is_empty()).map(read_address).transpose().map_err(bad)?;
        let host = match host {
            // As in `127.0.0.1::80`: any free port.
            "" | "0" => Range { first: 0, count: vm.count },
            host => host.parse().map_err(bad)?,
        };
        let choice = if vm.count == 1 && host.count > 1 { host.count } else { 0 };
        if host.count != vm.count && choice == 0 {
            let problem = format!(
                "{} ports of the host cannot lead to {} of the VM; give both ranges the same length",
                host.count, vm.count
            );
            return Err(bad(problem));
        }
        let (host, vm, count) = (host.first, vm.first, vm.count);
        let port = Self { address, host, choice, vm, count, protocol, scope: None }.normalized();
        port.check().map_err(bad)?;
        Ok(port)
    }
}

fn read_address(text: &str) -> Result<IpAddr, String> {
    let inner = text.strip_circumfix('[', ']').unwrap_or(text);
    inner.parse().map_err(|_| match text {
        "localhost" => "an address is needed instead of a name, such as 127.0.0.1".to_owned(),
        _ => format!("{text:?} is not an address of the host"),
    })
}

impl FromStr for Range {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| {
            let plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            let number = text.parse::<u16>().ok().filter(|number| plain && *number > 0);
            number.ok_or_else(|| format!("{text:?} is not a port from 1 to 65535"))
        };
        let Some((first, last)) = text.split_once('-') else {
            return Ok(Self { first: number(text)?, count: 1 });
        };
        let (first, last) = (number(first)?, number(last)?);
        match last.checked_sub(first) {
            Some(more) => Ok(Self { first, count: more.saturating_add(1) }),
            None => Err(format!("the range {text} ends before it begins")),
        }
    }
}

impl FromStr for Protocol {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "tcp" => Ok(Self::Tcp),
            "udp" => Ok(Self::Udp),
            _ => Err(format!("the protocol {text:?} cannot be published, only tcp and udp")),
        }
    }
}

/// Writes the shortest form that [`Port::from_str`] reads: `127.0.0.1:8080:80/udp`, without `/tcp`.
impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(IpAddr::V4(address)) => write!(f, "{address}:")?,
            Some(IpAddr::V6(address)) => write!(f, "[{address}]:")?,
            None => {}
        }
        if self.host > 0 {
            write!(f, "{}:", range(self.host, self.last_choice()))?;
        } else if self.address.is_some() {
            f.write_str(":")?;
        }
        f.write_str(&range(self.vm, self.last_vm()))?;
        if self.protocol == Protocol::Tcp { Ok(()) } else { write!(f, "/{}", self.protocol) }
    }
}

/// A range as text: `80` or `8000-8010`.
pub fn range(first: u16, last: u16) -> String {
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_form_that_docker_documents_is_understood() {
        for (text, address, host, vm, count, protocol) in [
            ("80", None, 0, 80, 1, Protocol::Tcp),
            ("8080:80", None, 8080, 80, 1, Protocol::Tcp),
            ("8080:80/tcp", None, 8080, 80, 1, Protocol::Tcp),
            ("8080:80/UDP", None, 8080, 80, 1, Protocol::Udp),
            ("53/udp", None, 0, 53, 1, Protocol::Udp),
            ("0:80", None, 0, 80, 1, Protocol::Tcp),
            (":80", None, 0, 80, 1, Protocol::Tcp),
            ("127.0.0.1:80:8080/tcp", Some("127.0.0.1"), 80, 8080, 1, Protocol::Tcp),
            ("127.0.0.1::80", Some("127.0.0.1"), 0, 80, 1, Protocol::Tcp),
            ("0.0.0.0:8080:80", Some("0.0.0.0"), 8080, 80, 1, Protocol::Tcp),
            ("[::]:8080:80", Some("::"), 8080, 80, 1, Protocol::Tcp),
            ("[::1]:8080:80", Some("::1"), 8080, 80, 1, Protocol::Tcp),
            ("::1:8080:80", Some("::1"), 8080, 80, 1, Protocol::Tcp),
            ("[fd00::5]::53/udp", Some("fd00::5"), 0, 53, 1, Protocol::Udp),
            ("3000-3005", None, 0, 3000, 6, Protocol::Tcp),
            ("9090-9091:8080-8081", None, 9090, 8080, 2, Protocol::Tcp),
            ("127.0.0.1:5000-5010:5000-5010", Some("127.0.0.1"), 5000, 5000, 11, Protocol::Tcp),
            ("1-65535:1-65535/udp", None, 1, 1, 65535, Protocol::Udp),
        ] {
            let address = address.map(|address| address.parse().unwrap());
            assert_eq!(
                text.parse(),
                Ok(Port { address, host, choice: 0, vm, count, protocol, scope: None }),
                "{text}"
            );
        }
    }

    #[test]
    fn a_range_of_host_ports_for_one_guest_port_means_any_of_them() {
        let asked: Port = "8000-8010:80".parse().unwrap();
        assert_eq!((asked.host, asked.choice, asked.vm, asked.count), (8000, 11, 80, 1));
        for (given, right) in [("8000:80", true), ("8010:80", true), ("8011:80", false), ("8005:81", false)] {
            assert_eq!(given.parse::<Port>().unwrap().fulfils(&asked), right, "{given}");
        }
    }

    #[test]
    fn invalid_port_mappings_are_refused_with_the_reason() {
        for (text, reason) in [
            ("", "\"\" is not a port"),
            ("web", "\"web\" is not a port"),
            ("8080:", "\"\" is not a port"),
            ("8080:0", "\"0\" is not a port"),
            ("8080:+80", "\"+80\" is not a port"),
            ("80:65536", "\"65536\" is not a port"),
            ("80:80/sctp", "only tcp and udp"),
            ("80:80/tcp/udp", "only tcp and udp"),
            ("localhost:80:80", "such as 127.0.0.1"),
            ("10.0.0.300:80:80", "not an address of the host"),
            ("8010-8000:80", "ends before it begins"),
            ("8000-8010:80-81", "11 ports of the host cannot lead to 2 of the VM"),
            ("80:8000-8010", "1 ports of the host cannot lead to 11 of the VM"),
        ] {
            let error = text.parse::<Port>().expect_err(text).to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn published_ports_survive_printing_and_parsing(
            address: Option<IpAddr>, host: u16, vm in 1..=u16::MAX, count in 1..=u16::MAX, udp: bool,
            choice: u16,
        ) {
            let protocol = if udp { Protocol::Udp } else { Protocol::Tcp };
            // A choice has several host ports and one guest port.
            let (count, choice) = if choice > 1 && host > 0 { (1, choice) } else { (count, 0) };
            let port = Port { address, host, choice, vm, count, protocol, scope: None }.normalized();
            prop_assume!(port.check().is_ok());
            prop_assert_eq!(port.to_string().parse(), Ok(port));
        }

        #[test]
        fn no_text_causes_a_panic(text in "[0-9a-f:./\\[\\]-]{0,24}") {
            if let Ok(port) = text.parse::<Port>() {
                prop_assert_eq!(port.check(), Ok(()));
            }
        }
    }
}

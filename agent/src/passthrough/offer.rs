//! The setting `devices`: what the operator offers to VMs.

use std::collections::BTreeSet;

use blixard_daemon::Reading;

/// Longest kind in bytes.
const KIND_MAX: usize = 63;

/// One device, which a VM gets whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    /// The name by which users ask for it. Devices of one kind are interchangeable.
    pub kind: String,
    /// The addresses of its functions as sysfs has them. There is at least one.
    pub addresses: Vec<String>,
}

impl Offer {
    /// Reads `KIND=ADDRESS[+ADDRESS]…`. The error is the reason.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let (kind, addresses) = text.split_once('=').ok_or("has no kind")?;
        let is_plain = kind.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_./".contains(&b));
        if !is_plain || !(1..=KIND_MAX).contains(&kind.len()) {
            return Err("needs a kind of 1 to 63 letters, digits and - _ . /");
        }
        let addresses = addresses.split('+').map(address).collect::<Option<_>>();
        Ok(Self { kind: kind.into(), addresses: addresses.ok_or("has something that is no PCI address")? })
    }
}

/// Completes an address. `lspci` leaves out the domain 0.
fn address(text: &str) -> Option<String> {
    let number = |part: &str, most| {
        let is_hex = part.bytes().all(|b| b.is_ascii_hexdigit());
        u32::from_str_radix(part, 16).ok().filter(|number| is_hex && *number <= most)
    };
    let (rest, function) = text.split_once('.')?;
    let (rest, device) = rest.rsplit_once(':')?;
    let (domain, bus) = rest.split_once(':').unwrap_or(("0", rest));
    let (domain, bus) = (number(domain, u32::MAX)?, number(bus, 0xFF)?);
    Some(format!("{domain:04x}:{bus:02x}:{:02x}.{:x}", number(device, 0x1F)?, number(function, 7)?))
}

/// Reads all entries of the setting, and notes those that are wrong.
pub fn read_all(entries: &[String], reading: &mut Reading) -> Vec<Offer> {
    let mut known = BTreeSet::new();
    let mut read = |entry: &String| {
        let offer = Offer::parse(entry)?;
        let is_new = offer.addresses.iter().all(|address| known.insert(address.clone()));
        if is_new { Ok(offer) } else { Err("repeats an address") }
    };
    let allowed = "entries such as gpu=0000:01:00.0 or gpu=0000:01:00.0+0000:01:00.1";
    let checked = |entry| read(entry).map_err(|reason| reading.wrong("devices", entry, reason, allowed)).ok();
    entries.iter().filter_map(checked).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_completed_and_nothing_else_can_become_a_path() {
        let offer = Offer::parse("gpu=0A:00.0+10000:0a:1f.7").unwrap();
        assert_eq!(offer.kind, "gpu");
        assert_eq!(offer.addresses, ["0000:0a:00.0", "10000:0a:1f.7"]);
        for wrong in
            ["01:00.0", "=01:00.0", "a b=01:00.0", "a=", "a=01:00.0+", "a=01:20.0", "a=01:00.8", "a=../x:0.0"]
        {
            assert!(Offer::parse(wrong).is_err(), "{wrong}");
        }
    }
}

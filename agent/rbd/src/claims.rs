//! What the metadata of an image says about its users. Pure.
//!
//! ```text
//! IMAGE/claim/NUMBER            a host has used the image with this claim
//! IMAGE/client/NUMBER/ADDRESS   this kernel client may write to it
//! ```
//!
//! `rbd` cannot compare and set a value, so each fact has a key of its own. A clone inherits the keys of its
//! parent, so each key names its image.

use std::collections::BTreeSet;

/// How the names of all images begin.
const PREFIX: &str = "blixard.";

/// The key that records a claim.
pub fn claim_key(image: &str, claim: u64) -> String {
    format!("{image}/claim/{claim}")
}

/// The key that records a client.
pub fn client_key(image: &str, claim: u64, address: &str) -> String {
    format!("{image}/client/{claim}/{address}")
}

/// Whether this is the address of one client, such as `10.0.0.1:0/1234`. With the nonce 0, Ceph would
/// blocklist all clients of the host.
pub fn is_address(text: &str) -> bool {
    text.split_once('/').is_some_and(|(socket, nonce)| {
        socket.parse::<std::net::SocketAddr>().is_ok() && nonce.parse::<u32>().is_ok_and(|nonce| nonce != 0)
    })
}

/// The keys of one image.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Claims {
    /// Its claims.
    pub numbers: BTreeSet<u64>,
    /// The claim and the address of each client.
    pub clients: Vec<(u64, String)>,
    /// Keys that it has inherited.
    pub inherited: Vec<String>,
}

impl Claims {
    /// Sorts the keys of this image. Those of other programs are ignored.
    pub fn parse(image: &str, keys: impl IntoIterator<Item = String>) -> Self {
        let mut found = Self::default();
        for key in keys {
            match key.splitn(4, '/').collect::<Vec<_>>().as_slice() {
                [of, "claim", number] if *of == image => found.numbers.extend(number.parse::<u64>()),
                [of, "client", number, address] if *of == image => {
                    let number = number.parse().ok().filter(|_| is_address(address));
                    found.clients.extend(number.map(|number| (number, (*address).to_owned())));
                }
                [of, "claim" | "client", ..] if of.starts_with(PREFIX) => found.inherited.push(key),
                _ => {}
            }
        }
        found
    }

    /// Whether a host has a higher claim than this one.
    pub fn has_above(&self, claim: u64) -> bool {
        self.numbers.iter().chain(self.clients.iter().map(|(number, _)| number)).any(|number| *number > claim)
    }

    /// The images below this one. Each has left at least one key.
    pub fn ancestors(&self) -> BTreeSet<&str> {
        self.inherited.iter().filter_map(|key| key.split('/').next()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_has_neither_the_claims_nor_the_clients_of_its_parent() {
        let (parent, clone) = ("blixard.p.1", "blixard.p.2");
        let keys = [
            claim_key(parent, 9),
            client_key(parent, 9, "10.0.0.1:0/7"),
            claim_key(clone, 3),
            client_key(clone, 3, "[fd00::1]:0/8"),
            "conf_rbd_qos_iops_limit".into(),
        ];
        let found = Claims::parse(clone, keys);
        assert_eq!(found.clients, [(3, "[fd00::1]:0/8".to_owned())]);
        assert!(found.has_above(2) && !found.has_above(3));
        assert_eq!((found.ancestors(), found.inherited.len()), ([parent].into(), 2));
    }

    #[test]
    fn an_address_names_one_client_and_is_never_an_option() {
        for wrong in ["10.0.0.1:0/0", "10.0.0.1", "--conf=x/1", "10.0.0.1:0/1 2", ""] {
            assert!(!is_address(wrong), "{wrong}");
        }
    }
}

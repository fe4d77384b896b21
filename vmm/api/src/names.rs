//! How guests resolve names: the content of their `/etc/resolv.conf` (resolv.conf(5)).

use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};

use crate::check::{ConfigError, check};

/// Address of the name server that guests ask, at port 53. It is the same on all hosts, so that it stays
/// right when a VM moves.
pub const NAMES_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 88, 53);
/// Port of the host to which queries to [`NAMES_ADDRESS`] lead. The name server listens there on all
/// addresses, with UDP and TCP. Only guests reach it that way; it must check who asks.
pub const NAMES_PORT: u16 = 18053;
/// Domain of the names of VMs.
pub const NAMES_DOMAIN: &str = "internal";
/// Most name servers (`MAXNS` of glibc).
pub const SERVERS_MAX: usize = 3;
/// Most search domains, and most options.
pub const WORDS_MAX: usize = 32;
/// Longest word: that of a domain (RFC 1035 section 2.3.4).
pub const WORD_BYTES_MAX: usize = 253;

/// What a resolver needs besides its name servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameOptions {
    /// Domains in which short names are searched.
    pub search: Vec<String>,
    /// Options such as `ndots:2`.
    pub options: Vec<String>,
}

impl NameOptions {
    /// Whether there are neither search domains nor options.
    pub fn is_empty(&self) -> bool {
        self.search.is_empty() && self.options.is_empty()
    }

    /// These options of a host, with what a VM has in their place. The search domain `.` stands for none.
    #[must_use]
    pub fn replaced_by(mut self, own: &Self) -> Self {
        if !own.search.is_empty() {
            // The domain of VMs stays first, so that a wildcard in another domain does not hide them.
            self.search.retain(|domain| domain == NAMES_DOMAIN);
            self.search.extend(own.search.iter().filter(|domain| *domain != ".").cloned());
            self.search.truncate(WORDS_MAX);
        }
        if !own.options.is_empty() {
            self.options.clone_from(&own.options);
        }
        self
    }

    /// Returns the text of `/etc/resolv.conf`.
    pub fn resolv_conf(&self, servers: &[IpAddr]) -> String {
        let mut text: String = servers.iter().map(|address| format!("nameserver {address}\n")).collect();
        for (keyword, words) in [("search", &self.search), ("options", &self.options)] {
            if !words.is_empty() {
                text.push_str(&format!("{keyword} {}\n", words.join(" ")));
            }
        }
        text
    }

    /// Whether `word` can be a search domain or an option.
    pub fn is_word(word: &str) -> bool {
        (1..=WORD_BYTES_MAX).contains(&word.len())
            && word.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._:".contains(&b))
    }

    /// Checks number and form of the words.
    ///
    /// # Errors
    /// The first field of `field` (the name of these options in their surroundings) that is wrong.
    pub fn validate(&self, field: &str) -> Result<(), ConfigError> {
        for (name, words) in [("search", &self.search), ("options", &self.options)] {
            let field = format!("{field}.{name}");
            check(words.len() <= WORDS_MAX, &field, || format!("more than {WORDS_MAX}"))?;
            let wrong = words.iter().find(|word| !Self::is_word(word));
            check(wrong.is_none(), &field, || format!("{:?} is not possible", wrong.map_or("", |w| w)))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_that_stay_on_their_line_are_valid() {
        let options =
            |word: &str| NameOptions { search: vec!["corp.example".into()], options: vec![word.into()] };
        let text = options("ndots:2").resolv_conf(&["192.0.2.1".parse().unwrap()]);
        assert_eq!(text, "nameserver 192.0.2.1\nsearch corp.example\noptions ndots:2\n");
        assert_eq!(options("ndots:2").validate("names"), Ok(()));
        for wrong in ["", "a b", "a\nnameserver", "#"] {
            assert_eq!(options(wrong).validate("names").unwrap_err().field, "names.options", "{wrong:?}");
        }
    }
}

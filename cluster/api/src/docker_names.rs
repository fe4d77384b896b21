//! Names as Docker allows and composes them.

use crate::VmId;
use crate::nic::DEFAULT_NETWORK;

/// Longest name: that of a label in a domain name.
const NAME_MAX: usize = 63;

/// Checks the name of a VM or network.
///
/// # Errors
/// What a valid name looks like.
pub fn check(name: &str) -> Result<(), String> {
    // Requests name a VM by its name or its id, and the name wins.
    if crate::check_name(name, false).is_err() && name.parse::<VmId>().is_ok() {
        return Err("must not have the form of an id".into());
    }
    let begins = name.starts_with(|letter: char| letter.is_ascii_alphanumeric());
    let letters = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    if begins && letters && name.len() <= NAME_MAX {
        return Ok(());
    }
    Err(format!(
        "must be 1 to {NAME_MAX} letters, digits, hyphens, dots and underscores, and begin with a letter or digit"
    ))
}

/// A name with only lower-case letters, digits and hyphens. Applications name their parts in this form.
pub fn plain(name: &str) -> String {
    let letter = |c: char| match c.to_ascii_lowercase() {
        c if c.is_ascii_lowercase() || c.is_ascii_digit() => Some(c),
        '-' | '_' | '.' | ' ' => Some('-'),
        _ => None,
    };
    name.chars().filter_map(letter).collect::<String>().trim_matches('-').to_owned()
}

/// The name of the VM for a container that Docker Compose calls `my_shop-web-1`.
pub fn replica(name: &str) -> Option<String> {
    let (_, number) = name.rsplit_once(['-', '_'])?;
    number.parse::<u32>().ok().map(|_| plain(name))
}

/// The name of the network that Docker calls `bridge`, `shop_default` or `shop_back`. It applies only if no
/// network has Docker's name.
pub fn network(name: &str) -> Option<String> {
    if name == "bridge" {
        return Some(DEFAULT_NETWORK.to_owned());
    }
    let is_composed = name.contains('_') && check(name).is_ok();
    is_composed.then(|| plain(name.trim_suffix("_default")))
}

//! Links, further hosts and outbound rules.

use blixard_api::attachments::HostAddress;
use blixard_api::outbound::Rule;

/// The alias and the target of a link `TARGET[:ALIAS]`.
pub fn split_link(text: &str) -> (String, String) {
    let (target, alias) = text.split_once(':').unwrap_or((text, text));
    (alias.to_owned(), target.to_owned())
}

/// Parses `NAME:ADDRESS` or `NAME=ADDRESS`. An IPv6 address may have brackets.
///
/// # Errors
/// It has another form.
pub fn parse_host(text: &str) -> Result<(String, HostAddress), String> {
    let pair = text.split_once('=').or_else(|| text.split_once(':')).filter(|(name, _)| !name.is_empty());
    let (name, address) =
        pair.ok_or("NAME:ADDRESS is needed, for example db:192.0.2.7 or host.docker.internal:host-gateway")?;
    Ok((name.to_owned(), address.parse()?))
}

/// Reads a list of outbound rules. `None`: everything is allowed.
///
/// # Errors
/// Which rule is wrong, and why.
pub fn parse_rules(words: &[String]) -> Result<Option<Vec<Rule>>, String> {
    let rule = |word: &String| match word.as_str() {
        "none" | "all" => Err(format!("`{word}` cannot be combined with other rules")),
        _ => word.parse::<Rule>().map_err(|why| format!("{word:?}: {why}")),
    };
    match words {
        [word] if word == "all" => Ok(None),
        [word] if word == "none" => Ok(Some(Vec::new())),
        _ => words.iter().map(rule).collect::<Result<_, _>>().map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_hosts_are_accepted_in_each_form_of_docker() {
        let address = |text: &str| HostAddress::Address(text.parse().unwrap());
        for (text, name, expected) in [
            ("db:192.0.2.7", "db", address("192.0.2.7")),
            ("db=192.0.2.7", "db", address("192.0.2.7")),
            ("db:2001:db8::1", "db", address("2001:db8::1")),
            ("db=[2001:db8::1]", "db", address("2001:db8::1")),
            ("host.docker.internal:host-gateway", "host.docker.internal", HostAddress::Gateway),
        ] {
            assert_eq!(parse_host(text), Ok((name.to_owned(), expected)), "{text}");
        }
        for wrong in ["db", ":192.0.2.7", "db:", "db:other", "192.0.2.7"] {
            assert!(parse_host(wrong).is_err(), "{wrong}");
        }
    }
}

//! Reads single values of a file in the forms that people write.

use super::tree::{Entry, Node, Problem, Value, problem};
use crate::syntax::units;

/// The entries of a map. Nothing counts as an empty map.
///
/// # Errors
/// It is something else.
pub fn map<'a>(node: &'a Node, what: &str) -> Result<&'a [Entry], Problem> {
    match &node.value {
        Value::Map(entries) => Ok(entries),
        Value::Null => Ok(&[]),
        _ => Err(problem(node.line, format!("{what} must be names with values, such as `name: value`"))),
    }
}

/// A single text, number or truth value.
///
/// # Errors
/// It is something else.
pub fn text<'a>(node: &'a Node, what: &str) -> Result<&'a str, Problem> {
    match &node.value {
        Value::Text(text) => Ok(text),
        Value::Null => Err(problem(node.line, format!("{what} has no value"))),
        _ => Err(problem(node.line, format!("{what} must be a single value"))),
    }
}

/// A single value in the form that `read` knows.
///
/// # Errors
/// It has another form.
pub fn parsed<T, E: std::fmt::Display>(
    node: &Node,
    what: &str,
    read: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, Problem> {
    let text = text(node, what)?;
    read(text).map_err(|why| problem(node.line, format!("{what}: {text:?}: {why}")))
}

/// `true` or `false`.
///
/// # Errors
/// It is something else.
pub fn truth(node: &Node, what: &str) -> Result<bool, Problem> {
    parsed(node, what, |text| match text.to_ascii_lowercase().as_str() {
        "true" | "y" | "yes" | "on" => Ok(true),
        "false" | "n" | "no" | "off" => Ok(false),
        _ => Err("true or false is needed"),
    })
}

/// The parts of a list. A single value counts as a list of one.
pub fn items(node: &Node) -> Vec<&Node> {
    match &node.value {
        Value::List(items) => items.iter().collect(),
        Value::Null => vec![],
        _ => vec![node],
    }
}

/// A list of texts, or a single one.
///
/// # Errors
/// A part is something else.
pub fn texts(node: &Node, what: &str) -> Result<Vec<String>, Problem> {
    items(node).into_iter().map(|item| text(item, what).map(str::to_owned)).collect()
}

/// A program with its arguments: a list, or a line whose words are split as in a shell.
///
/// # Errors
/// A quote has no end.
pub fn command(node: &Node, what: &str) -> Result<Vec<String>, Problem> {
    match &node.value {
        Value::Text(line) => {
            let words = shlex::split(line);
            words.ok_or_else(|| problem(node.line, format!("{what}: a quote has no end: {line}")))
        }
        _ => texts(node, what),
    }
}

/// Names with values: a map, or a list of `NAME=VALUE`. A name may have no value.
///
/// # Errors
/// It is something else.
pub fn pairs(node: &Node, what: &str) -> Result<Vec<(String, Option<String>)>, Problem> {
    if let Value::List(items) = &node.value {
        let pair = |item: &Node| {
            let text = text(item, what)?;
            Ok(match text.split_once('=') {
                Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
                None => (text.to_owned(), None),
            })
        };
        return items.iter().map(pair).collect();
    }
    let pair = |entry: &Entry| {
        let value = match &entry.node.value {
            Value::Null => None,
            _ => Some(text(&entry.node, &entry.key)?.to_owned()),
        };
        Ok((entry.key.clone(), value))
    };
    map(node, what)?.iter().map(pair).collect()
}

/// A time such as `30s`, `1m30s` or `1.5s`, in milliseconds.
///
/// # Errors
/// It has another form.
pub fn milliseconds(node: &Node, what: &str) -> Result<u64, Problem> {
    parsed(node, what, units::parse_duration).map(units::milliseconds)
}

/// A size in MiB. A bare number counts bytes, as in compose files, and is rounded up.
///
/// # Errors
/// It has another form.
pub fn mib(node: &Node, what: &str) -> Result<u64, Problem> {
    parsed(node, what, |text| match text.trim_end_matches(['b', 'B']).parse::<u64>() {
        Ok(bytes) if bytes >= 1 << 20 => Ok(bytes.div_ceil(1 << 20)),
        _ => units::parse_mib(text),
    })
}

/// The name of a storage, or `local`.
///
/// # Errors
/// No storage can have that name.
pub fn storage(node: &Node) -> Result<String, Problem> {
    parsed(node, "storage", |name| blixard_api::check_name(name, false).map(|()| name.to_owned()))
}

/// Number of vCPUs. Parts of one are rounded up.
///
/// # Errors
/// It is not a number from 1 to 32.
pub fn vcpus(node: &Node, what: &str) -> Result<u8, Problem> {
    parsed(node, what, |text| {
        let number = units::parse_vcpus(text).ok().and_then(|number| u8::try_from(number).ok());
        number.filter(|number| (1..=32).contains(number)).ok_or("expected a number from 1 to 32")
    })
}

/// The message for a name that is not possible here, with the most similar one that is.
pub fn unknown(name: &str, place: &str, known: &[&str]) -> String {
    let nearest =
        known.iter().max_by(|a, b| strsim::jaro_winkler(name, a).total_cmp(&strsim::jaro_winkler(name, b)));
    match nearest.filter(|near| strsim::jaro_winkler(name, near) > 0.75) {
        Some(near) => format!("{place} has no field {name:?}; did you mean {near:?}?"),
        None => format!("{place} has no field {name:?}; use one of {}", known.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::yaml;

    fn node(text: &str) -> Node {
        yaml(text).unwrap().remove(0)
    }

    #[test]
    fn times_sizes_and_vcpus_are_accepted_in_all_usual_forms() {
        for (text, ms) in
            [("500ms", 500), ("1m30s", 90_000), ("1.5s", 1500), ("10", 10_000), ("1h5m", 3_900_000)]
        {
            assert_eq!(milliseconds(&node(text), "interval"), Ok(ms), "{text}");
        }
        for (text, size) in
            [("512m", 512), ("1gb", 1024), ("1.5G", 1536), ("536870912", 512), ("536870912b", 512)]
        {
            assert_eq!(mib(&node(text), "memory"), Ok(size), "{text}");
        }
        for (text, count) in [("0.5", 1), ("'.5'", 1), ("2", 2), ("'1.25'", 2), ("32.0", 32)] {
            assert_eq!(vcpus(&node(text), "cpus"), Ok(count), "{text}");
        }
        for wrong in ["soon", "10 days", "-1s"] {
            assert!(milliseconds(&node(wrong), "interval").is_err(), "{wrong}");
        }
        assert!(mib(&node("512"), "memory").unwrap_err().message.contains("512M"));
        assert!(vcpus(&node("0"), "cpus").is_err() && vcpus(&node("33"), "cpus").is_err());
    }

    #[test]
    fn commands_and_variables_have_two_forms_each() {
        let words = ["sh", "-c", "echo 'a b'"].map(str::to_owned).to_vec();
        assert_eq!(command(&node(r#"["sh", "-c", "echo 'a b'"]"#), "command"), Ok(words.clone()));
        assert_eq!(command(&node(r#"sh -c "echo 'a b'""#), "command"), Ok(words));
        let expected = vec![("A".to_owned(), Some("1=2".to_owned())), ("B".to_owned(), None)];
        assert_eq!(pairs(&node("A: 1=2\nB:"), "environment"), Ok(expected.clone()));
        assert_eq!(pairs(&node("- A=1=2\n- B"), "environment"), Ok(expected));
    }

    #[test]
    fn a_misspelled_field_gets_a_suggestion() {
        assert!(unknown("imgae", "vms.web", &["image", "memory"]).contains("did you mean \"image\""));
        assert!(unknown("x", "vms.web", &["image", "memory"]).contains("use one of image, memory"));
    }
}

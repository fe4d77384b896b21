//! Replaces `$NAME` and `${NAME:-default}` in the values of a compose file.

use super::tree::{Node, Problem, Value, problem};

/// Most bytes of a value after replacement.
const BYTES_MAX: usize = 1 << 20;
/// Deepest nesting of defaults.
const DEPTH_MAX: usize = 16;

/// Replaces the variables in all values of a tree. Returns the names that are not set and have no default.
///
/// # Errors
/// A variable has no valid form, or is required and not set.
pub fn replace(
    node: &mut Node,
    look_up: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<(usize, String)>, Problem> {
    let mut missing = vec![];
    replace_in(node, look_up, &mut missing)?;
    Ok(missing)
}

/// A text with the values of its variables. Those that are not set are empty.
///
/// # Errors
/// A variable has no valid form, or is required and not set.
pub fn expanded(text: &str, look_up: &dyn Fn(&str) -> Option<String>) -> Result<String, String> {
    expand(text, look_up, &mut vec![], 0)
}

fn replace_in(
    node: &mut Node,
    look_up: &dyn Fn(&str) -> Option<String>,
    missing: &mut Vec<(usize, String)>,
) -> Result<(), Problem> {
    match &mut node.value {
        Value::Null => Ok(()),
        Value::Text(text) if text.contains('$') => {
            let mut names = vec![];
            let replaced = expand(text, look_up, &mut names, 0).map_err(|why| problem(node.line, why))?;
            missing.extend(names.into_iter().map(|name| (node.line, name)));
            *text = replaced;
            Ok(())
        }
        Value::Text(_) => Ok(()),
        Value::List(items) => items.iter_mut().try_for_each(|item| replace_in(item, look_up, missing)),
        Value::Map(entries) => {
            entries.iter_mut().try_for_each(|entry| replace_in(&mut entry.node, look_up, missing))
        }
    }
}

fn expand(
    text: &str,
    look_up: &dyn Fn(&str) -> Option<String>,
    missing: &mut Vec<String>,
    depth: usize,
) -> Result<String, String> {
    let wrong =
        || format!("{text:?} has no valid variable; ${{NAME}}, ${{NAME:-default}} and $$ are allowed");
    if depth > DEPTH_MAX {
        return Err(wrong());
    }
    let mut result = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        result.push_str(before);
        if let Some(after) = after.strip_prefix('$') {
            result.push('$');
            rest = after;
        } else if let Some(inner) = after.strip_prefix('{') {
            let (inner, after) = split_braces(inner).ok_or_else(wrong)?;
            let (name, how) = split_name(inner);
            if name.is_empty() {
                return Err(wrong());
            }
            result.push_str(&value(name, how, look_up, missing, depth).ok_or_else(wrong)??);
            rest = after;
        } else {
            let (name, after) = split_name(after);
            if name.is_empty() {
                return Err(wrong());
            }
            result.push_str(&value(name, "", look_up, missing, depth).ok_or_else(wrong)??);
            rest = after;
        }
        if result.len() > BYTES_MAX {
            return Err("the value is larger than 1 MiB with its variables".into());
        }
    }
    result.push_str(rest);
    Ok(result)
}

/// The value of a variable, where `how` is what follows its name. `None`: that has no valid form.
fn value(
    name: &str,
    how: &str,
    look_up: &dyn Fn(&str) -> Option<String>,
    missing: &mut Vec<String>,
    depth: usize,
) -> Option<Result<String, String>> {
    let found = look_up(name);
    // With a colon, an empty value counts as none.
    let (found, how) = match how.strip_prefix(':') {
        Some(how) => (found.filter(|value| !value.is_empty()), how),
        None => (found, how),
    };
    let mut chars = how.chars();
    let kind = chars.next();
    let word = chars.as_str();
    Some(match (kind, found) {
        (None, Some(value)) | (Some('-' | '?'), Some(value)) => Ok(value),
        (None, None) => {
            missing.push(name.to_owned());
            Ok(String::new())
        }
        (Some('-'), None) | (Some('+'), Some(_)) => expand(word, look_up, missing, depth + 1),
        (Some('+'), None) => Ok(String::new()),
        (Some('?'), None) if word.is_empty() => Err(format!("the variable {name} has to be set")),
        (Some('?'), None) => Err(format!("the variable {name} has to be set: {word}")),
        _ => return None,
    })
}

/// Splits at the brace that ends this one.
fn split_braces(text: &str) -> Option<(&str, &str)> {
    let mut depth = 0_usize;
    for (at, c) in text.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => return Some((text.get(..at)?, text.get(at + 1..)?)),
            '}' => depth -= 1,
            _ => {}
        }
    }
    None
}

fn split_name(text: &str) -> (&str, &str) {
    let begins = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    text.split_at_checked(if begins { end } else { 0 }).unwrap_or(("", text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_a(text: &str) -> Result<String, String> {
        let look_up = |name: &str| match name {
            "A" => Some("a".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        expanded(text, &look_up)
    }

    #[test]
    fn variables_have_the_forms_of_the_compose_specification() {
        for (text, expected) in [
            ("x$A-${A}!", "xa-a!"),
            ("$$A", "$A"),
            ("[$NO]", "[]"),
            ("${NO:-b}${EMPTY:-c}[${EMPTY-d}]", "bc[]"),
            ("${NO:-${OTHER:-${A}}}", "a"),
            ("${A:+yes}${NO:+no}", "yes"),
            ("postgres://u:${NO-p}@db/x", "postgres://u:p@db/x"),
        ] {
            assert_eq!(with_a(text).as_deref(), Ok(expected), "{text}");
        }
        assert!(with_a("${NO:?set it}").unwrap_err().contains("set it"));
        for wrong in ["${A", "$", "cost: 5$ each", "${}", "${A!}", "$1"] {
            assert!(with_a(wrong).unwrap_err().contains("$$"), "{wrong}");
        }
    }
}

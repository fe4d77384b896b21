//! Replaces `$NAME` and `${NAME:-default}` in a text.

use std::collections::BTreeMap;

/// Most bytes of a value after replacement.
const BYTES_MAX: usize = 1 << 20;
/// Deepest nesting of defaults.
const DEPTH_MAX: usize = 16;

/// Variables by their names.
pub type Variables = BTreeMap<String, String>;

/// Why the variables of a text cannot be replaced. The text may be a password, so no message repeats it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// A `${` has no valid name or no end.
    #[error("`${{` begins no valid variable; write ${{NAME}}, ${{NAME:-default}}, or $$ for a dollar sign")]
    Malformed,
    /// A variable of the form `${NAME:?ADVICE}` is not set.
    #[error("the variable {name} has to be set: {advice}")]
    Required {
        /// Its name.
        name: String,
        /// What the file says about it.
        advice: String,
    },
    /// The result is too large.
    #[error("the value is larger than 1 MiB with its variables")]
    TooLarge,
    /// Defaults are nested too deeply.
    #[error("defaults of variables are nested more than {DEPTH_MAX} deep")]
    TooDeep,
}

/// A text with the values of its variables. Those that are not set are empty, and are added to `missing`.
///
/// # Errors
/// A variable has no valid form, or is required and not set.
pub fn expand<'v>(
    text: &str,
    look_up: &dyn Fn(&str) -> Option<&'v str>,
    missing: &mut Vec<String>,
) -> Result<String, Unusable> {
    let mut expansion = Expansion { look_up, missing, result: String::new() };
    expansion.text(text, 0)?;
    Ok(expansion.result)
}

struct Expansion<'a, 'v> {
    look_up: &'a dyn Fn(&str) -> Option<&'v str>,
    missing: &'a mut Vec<String>,
    result: String,
}

impl Expansion<'_, '_> {
    fn text(&mut self, mut rest: &str, depth: usize) -> Result<(), Unusable> {
        if depth > DEPTH_MAX {
            return Err(Unusable::TooDeep);
        }
        while let Some((before, after)) = rest.split_once('$') {
            self.result.push_str(before);
            let (name, after) = split_name(after);
            rest = if !name.is_empty() {
                self.variable(name, depth)?;
                after
            } else if let Some(inner) = after.strip_prefix('{') {
                let (inner, after) = split_braces(inner).ok_or(Unusable::Malformed)?;
                self.variable(inner, depth)?;
                after
            } else {
                self.result.push('$');
                after.trim_prefix('$')
            };
            if self.result.len() > BYTES_MAX {
                return Err(Unusable::TooLarge);
            }
        }
        self.result.push_str(rest);
        Ok(())
    }

    /// Appends the value of `NAME`, or of `NAME` with an operator and its word.
    fn variable(&mut self, expression: &str, depth: usize) -> Result<(), Unusable> {
        let (name, how) = split_name(expression);
        let found = (self.look_up)(name);
        // With a colon, an empty value counts as none.
        let (found, how) = match how.strip_prefix(':') {
            Some(how) => (found.filter(|value| !value.is_empty()), how),
            None => (found, how),
        };
        let mut chars = how.chars();
        let (operator, word) = (chars.next(), chars.as_str());
        match (operator, found) {
            _ if name.is_empty() => return Err(Unusable::Malformed),
            (None | Some('-' | '?'), Some(value)) => self.result.push_str(value),
            (None, None) => self.missing.push(name.to_owned()),
            (Some('-'), None) | (Some('+'), Some(_)) => self.text(word, depth + 1)?,
            (Some('+'), None) => {}
            (Some('?'), None) => {
                let advice = if word.is_empty() { "export it, or add it to .env" } else { word };
                return Err(Unusable::Required { name: name.to_owned(), advice: advice.to_owned() });
            }
            _ => return Err(Unusable::Malformed),
        }
        Ok(())
    }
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
    // A default may have an opening brace without a closing one.
    text.rsplit_once('}')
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
            "A" => Some("a"),
            "EMPTY" => Some(""),
            _ => None,
        };
        expand(text, &look_up, &mut vec![]).map_err(|error| error.to_string())
    }

    #[test]
    fn variables_have_the_forms_of_the_compose_specification() {
        for (text, expected) in [
            ("x$A-${A}!", "xa-a!"),
            ("^/a$ $(id) $1 $", "^/a$ $(id) $1 $"),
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
        for wrong in ["${A", "${}", "${A!}", "${1}"] {
            assert!(with_a(wrong).unwrap_err().contains("$$"), "{wrong}");
        }
    }
}

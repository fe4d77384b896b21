//! Writes a user's text into a Dockerfile so that it stays one value.

/// The variable that stands for a line break, which no instruction can contain.
pub const NEWLINE: &str = "BLIXARD_NEWLINE";

/// An array for `RUN` or `COPY`. `<` is escaped, because `<<` would begin a here-document.
pub fn array(items: &[&str]) -> String {
    serde_json::to_string(items).unwrap_or_default().replace('<', "\\u003c")
}

/// A word for `ENV`, `WORKDIR` or `COPY`. As at E2B, `$NAME` and `${NAME}` are variables, and `\$` is `$`.
pub fn word(text: &str) -> String {
    let (mut word, mut literal, mut rest) = (String::new(), String::new(), text);
    while let Some(c) = rest.chars().next() {
        let special = match c {
            '\n' => Some((format!("${{{NEWLINE}}}"), 1)),
            '\'' => Some(("'".to_owned(), 1)),
            _ => variable(rest).map(|variable| (variable.to_owned(), variable.len())),
        };
        let length = match special {
            Some((special, length)) => {
                end_literal(&mut word, &mut literal);
                word.extend(["\"", &special, "\""]);
                length
            }
            None if rest.starts_with("\\$") => {
                literal.push('$');
                2
            }
            None => {
                literal.push(c);
                c.len_utf8()
            }
        };
        rest = rest.get(length..).unwrap_or_default();
    }
    end_literal(&mut word, &mut literal);
    if word.is_empty() { "''".into() } else { word }
}

fn end_literal(word: &mut String, literal: &mut String) {
    if !literal.is_empty() {
        word.extend(["'", &std::mem::take(literal), "'"]);
    }
}

/// The reference to a variable with which the text begins. It may have a plain default, as in `${A:-b}`.
fn variable(text: &str) -> Option<&str> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let after = text.strip_prefix('$')?;
    let braced = after.strip_prefix('{');
    let name = braced.unwrap_or(after);
    if !name.starts_with(|c: char| is_name(c) && !c.is_ascii_digit()) {
        return None;
    }
    let mut rest = name.trim_start_matches(is_name);
    if braced.is_some() {
        if let Some(default) = rest.strip_prefix(":-").or_else(|| rest.strip_prefix(":+")) {
            rest = default.trim_start_matches(|c: char| is_name(c) || "/.:,=@+-".contains(c));
        }
        rest = rest.strip_prefix('}')?;
    }
    text.get(..text.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_variables_have_a_meaning_in_a_word() {
        for (text, quoted) in [
            ("", "''"),
            ("a \"b\" \\", r#"'a "b" \'"#),
            ("it's", r#"'it'"'"'s'"#),
            ("/x:$PATH:${A:-/b}c", r#"'/x:'"$PATH"':'"${A:-/b}"'c'"#),
            ("\\$A $1 $(id) ${A\"} $", r#"'$A $1 $(id) ${A"} $'"#),
            ("a\nRUN b", r#"'a'"${BLIXARD_NEWLINE}"'RUN b'"#),
        ] {
            assert_eq!(word(text), quoted, "{text}");
        }
    }

    #[test]
    fn a_command_stays_on_one_line() {
        assert_eq!(array(&["cat <<E\n\"a\" \\\nE"]), r#"["cat \u003c\u003cE\n\"a\" \\\nE"]"#);
    }
}

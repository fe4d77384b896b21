//! Splits the text of `command` or `entrypoint` into words, as Docker Compose does. No shell is involved.

/// The words of a command.
#[derive(Debug, Default)]
pub struct Words {
    pub words: Vec<String>,
    /// The operator of a shell at which the command ends.
    pub operator: Option<char>,
}

/// Splits a command. `None`: a quote has no end, or the text ends with a backslash.
pub fn split(text: &str) -> Option<Words> {
    let mut result = Words::default();
    let mut word: Option<String> = None;
    // The character that ends the present quote or substitution.
    let mut end = None;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (c, end) {
            ('\\', _) if end != Some('\'') => word.get_or_insert_default().push(match chars.next()? {
                'n' => '\n',
                't' => '\t',
                other => other,
            }),
            ('"' | '\'', None) => {
                word.get_or_insert_default();
                end = Some(c);
            }
            ('"' | '\'', _) if end == Some(c) => end = None,
            (' ' | '\t' | '\r' | '\n', None) => result.words.extend(word.take()),
            (';' | '&' | '|' | '<' | '>', None) => {
                // In `2>file`, the number belongs to the operator.
                word.take_if(|word| c == '>' && word.starts_with(|c: char| c.is_ascii_digit()));
                result.operator = Some(c);
                break;
            }
            _ => {
                let word = word.get_or_insert_default();
                // A substitution is not carried out, but it stays one word.
                end = match (c, end) {
                    ('`', None) => Some('`'),
                    ('(', None) if word.ends_with('$') => Some(')'),
                    _ => end.filter(|end| *end != c),
                };
                word.push(c);
            }
        }
    }
    result.words.extend(word);
    end.is_none().then_some(result)
}

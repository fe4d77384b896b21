//! Removes from free text what may be a credential: URLs, tokens, and the values of hidden settings. Pure.

/// Stands for what the report leaves out.
pub const HIDDEN: &str = "<hidden>";
/// A shorter value would also match ordinary words.
const VALUE_MIN: usize = 8;
/// Keys and tokens have at least this many characters. Ids of VMs have fewer.
const TOKEN_MIN: usize = 32;

/// The values that must not appear, the longest one first.
#[derive(Default)]
pub struct Mask(Vec<String>);

impl Mask {
    pub fn add(&mut self, value: &str) {
        if value.len() >= VALUE_MIN {
            self.0.insert(self.0.partition_point(|other| other.len() > value.len()), value.into());
        }
    }

    pub fn apply(&self, text: &str) -> String {
        // A known value may be only the beginning of a URL. With this in its place, the whole word goes.
        let text = self.0.iter().fold(text.to_owned(), |text, value| text.replace(value, "://"));
        let words = text.split(' ').map(|word| if is_suspect(word) { HIDDEN } else { word });
        words.collect::<Vec<_>>().join(" ")
    }
}

fn is_suspect(word: &str) -> bool {
    let has_password = word.rsplit_once('@').is_some_and(|(user, _)| user.contains(':'));
    // Long names have separators, and letters of one case.
    let is_token = |run: &str| {
        let is_mixed = run.contains(char::is_uppercase) && run.contains(char::is_lowercase);
        run.len() >= TOKEN_MIN && (is_mixed || !run.contains(['-', '_']))
    };
    let mut runs = word.split(|c: char| !c.is_ascii_alphanumeric() && !"-_+".contains(c));
    word.trim_start_matches("unix://").contains("://") || has_password || runs.any(is_token)
}

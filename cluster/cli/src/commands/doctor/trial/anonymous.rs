//! Reduces the text of an error to what is known to identify nobody: plain words and numbers. Pure.

const HIDDEN: &str = "<hidden>";
/// Longer words may be ids, keys or tokens.
const WORD_MAX: usize = 20;
/// Longer numbers may be secrets.
const DIGITS_MAX: usize = 9;

/// Hides `names`, all quoted text, and each word with the characters of addresses, paths and most names.
pub fn of(text: &str, names: &[String]) -> String {
    let (mut words, mut is_quoted) = (Vec::new(), false);
    for word in text.split_whitespace() {
        let bare = word.trim_start_matches('(').trim_end_matches([')', ',', ';', ':', '.']);
        let is_name = |part: &str| names.iter().any(|name| name.eq_ignore_ascii_case(part));
        let is_shown = !is_quoted && is_plain(bare) && !bare.split(['\'', '-']).chain([bare]).any(is_name);
        is_quoted ^= word.replace("\\\"", "").matches(['"', '`']).count() % 2 == 1;
        if is_shown || words.last() != Some(&HIDDEN) {
            words.push(if is_shown { word } else { HIDDEN });
        }
    }
    words.join(" ")
}

fn is_plain(word: &str) -> bool {
    let is_word = |word: &str| {
        let limit = if word.bytes().all(|b| b.is_ascii_digit()) { DIGITS_MAX } else { WORD_MAX };
        word.len() <= limit && word.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
    };
    // The place at which a guest's kernel has crashed.
    let place = word.strip_prefix("0010:").and_then(|place| place.split_once("+0x"));
    let is_place =
        place.is_some_and(|(name, _)| name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_'));
    let word = word.strip_suffix("'s").or(word.strip_prefix("blixard-")).unwrap_or(word);
    is_word(word) || is_place || ["-", "|"].contains(&word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_stays_and_what_identifies_goes() {
        let names = ["berlin".to_owned()];
        for (text, expected) in [
            (
                "KVM_SET_MSRS fails on Berlin: refused (os error 22)",
                "KVM_SET_MSRS fails on <hidden> refused (os error 22)",
            ),
            ("berlin's agent lacks avx512f", "<hidden> agent lacks avx512f"),
            (
                r#"VM "a \" shop b" uses 10.0.0.1, fd00::1 02:00:00:00:00:01 too"#,
                "VM <hidden> uses <hidden> too",
            ),
            ("no /home/ann me@example.org db-1 https://x/y in blixard-agent", "no <hidden> in blixard-agent"),
            ("token 01M7Y5CP56JGNXXXXXXXXXXXXX 123456789012", "token <hidden>"),
            (
                "RIP: 0010:fpu__init_cpu_xstate+0x4/0x90 | panic",
                "RIP: 0010:fpu__init_cpu_xstate+0x4/0x90 | panic",
            ),
        ] {
            assert_eq!(of(text, &names), expected);
        }
    }
}

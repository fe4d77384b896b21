//! The rules of `.dockerignore`, which leave files out of a build context.

use std::path::Path;

/// One part of a pattern.
#[derive(Debug, PartialEq, Eq)]
enum Token {
    Literal(char),
    /// `?`
    One,
    /// `[a-z]` or `[^a-z]`
    Class {
        is_negated: bool,
        ranges: Vec<(char, char)>,
    },
    /// `*`: any text within a name.
    Name,
    /// `**/`: any number of folders.
    Folders,
    /// `**` at the end: any text.
    Any,
}

#[derive(Debug)]
struct Rule {
    /// It begins with `!`.
    is_exception: bool,
    tokens: Vec<Token>,
}

/// The patterns of one file. The last one that matches a path, or a folder above it, decides.
#[derive(Debug, Default)]
pub struct Rules(Vec<Rule>);

impl Rules {
    /// Reads the text of a `.dockerignore`.
    ///
    /// # Errors
    /// The line that is not a pattern, and why.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut rules = vec![];
        for (line, number) in text.lines().zip(1_usize..) {
            if line.starts_with('#') || line.trim().is_empty() {
                continue;
            }
            let exception = line.trim().strip_prefix('!');
            let tokens = match exception.unwrap_or(line).trim() {
                "" => Err("a pattern must follow `!`"),
                pattern => tokens(&clean(pattern)),
            };
            let tokens = tokens.map_err(|why| format!("line {number}: {why}"))?;
            rules.push(Rule { is_exception: exception.is_some(), tokens });
        }
        Ok(Self(rules))
    }

    /// Whether the context has this path, which starts from `root`. It has an ignored folder only if an
    /// exception names something in it.
    pub fn selects(&self, root: &Path, path: &Path) -> bool {
        let text = path.to_string_lossy();
        if !self.ignores(&text) {
            return true;
        }
        let (below, full) = (format!("{text}/"), root.join(path));
        self.0.iter().any(|rule| rule.is_exception && rule.may_match_below(&below))
            && full.symlink_metadata().is_ok_and(|found| found.is_dir())
            && full.read_dir().is_ok_and(|files| {
                files.flatten().any(|file| self.selects(root, &path.join(file.file_name())))
            })
    }

    /// Whether the rules leave out this file.
    pub fn ignores(&self, path: &str) -> bool {
        let path: Vec<char> = path.chars().collect();
        self.0.iter().rev().find(|rule| rule.matches(&path)).is_some_and(|rule| !rule.is_exception)
    }
}

impl Rule {
    /// Whether it matches the path or a folder above it. The time is proportional to both lengths.
    fn matches(&self, path: &[char]) -> bool {
        let is_end = |(at, reached): (usize, bool)| reached && path.get(at).is_none_or(|next| *next == '/');
        let mut reached = vec![false; path.len() + 1];
        reached.iter_mut().take(1).for_each(|start| *start = true);
        for token in &self.tokens {
            if !token.advance(&mut reached, path) {
                return false;
            }
        }
        reached.into_iter().enumerate().skip(1).any(is_end)
    }

    /// Compares only the text before the first wildcard, so it may be true without a match.
    fn may_match_below(&self, folder: &str) -> bool {
        let literal = |token: &Token| if let Token::Literal(c) = token { Some(*c) } else { None };
        self.tokens.iter().map_while(literal).zip(folder.chars()).all(|(wanted, found)| wanted == found)
    }
}

impl Token {
    /// Changes the positions at which the earlier tokens can end to those at which this one can. Returns
    /// whether there is any.
    fn advance(&self, reached: &mut [bool], path: &[char]) -> bool {
        let (mut before, mut any_before, mut last) = (false, false, false);
        let passed = std::iter::once(None).chain(path.iter().copied().map(Some));
        for (here, passed) in reached.iter_mut().zip(passed) {
            let in_name = passed.is_some_and(|c| c != '/');
            last = match self {
                Self::Literal(c) => before && passed == Some(*c),
                Self::One => before && in_name,
                Self::Class { is_negated, ranges } => {
                    let has = |c| ranges.iter().any(|(low, high)| (*low..=*high).contains(&c));
                    before && in_name && passed.is_some_and(has) != *is_negated
                }
                Self::Name => *here || (last && in_name),
                Self::Folders => *here || (any_before && !in_name),
                Self::Any => *here || any_before,
            };
            (before, any_before) = (*here, any_before || *here);
            *here = last;
        }
        reached.contains(&true)
    }
}

/// Removes `.`, `..` and the slashes at both ends.
fn clean(pattern: &str) -> String {
    let mut names = vec![];
    for name in pattern.split('/').filter(|name| !["", "."].contains(name)) {
        match names.last() {
            Some(last) if name == ".." && *last != ".." => drop(names.pop()),
            None if name == ".." && pattern.starts_with('/') => {}
            _ => names.push(name),
        }
    }
    names.join("/")
}

fn tokens(pattern: &str) -> Result<Vec<Token>, &'static str> {
    let (mut rest, mut tokens) = (pattern.chars().peekable(), vec![]);
    // Docker takes `**.log` as a suffix, but `**.l?g` as `**/.l?g`.
    let is_suffix = pattern.strip_prefix("**").is_some_and(|end| !end.contains(['*', '?', '[', '\\']));
    while let Some(c) = rest.next() {
        tokens.push(match c {
            '*' if rest.next_if_eq(&'*').is_some() => {
                let has_slash = rest.next_if_eq(&'/').is_some();
                if rest.peek().is_none() || (is_suffix && !has_slash) { Token::Any } else { Token::Folders }
            }
            '*' => Token::Name,
            '?' => Token::One,
            '\\' => Token::Literal(rest.next().ok_or("a character must follow `\\`")?),
            '[' => class(&mut rest).ok_or("`[` needs characters and a `]`")?,
            other => Token::Literal(other),
        });
    }
    Ok(tokens)
}

fn class(rest: &mut std::iter::Peekable<std::str::Chars<'_>>) -> Option<Token> {
    let (is_negated, mut ranges) = (rest.next_if_eq(&'^').is_some(), vec![]);
    let one = |rest: &mut dyn Iterator<Item = char>| match rest.next()? {
        '\\' => rest.next(),
        ']' => None,
        other => Some(other),
    };
    while ranges.is_empty() || rest.next_if_eq(&']').is_none() {
        let low = one(rest)?;
        ranges.push((low, if rest.next_if_eq(&'-').is_some() { one(rest)? } else { low }));
    }
    Some(Token::Class { is_negated, ranges })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_mean_what_they_mean_to_docker() {
        for (text, ignored, kept) in [
            ("*.md", "a.md a.md/b .md", "notes/a.md a.mdx"),
            ("/build/", "build build/a", "src/build builder"),
            ("./a/../b", "b", "a"),
            ("*/temp*", "a/temp a/temporary/b", "temp a/b/temp"),
            ("temp?", "tempa", "temp tempab temp/a"),
            ("**/*.go", "a.go a/b/c.go", "a.gox"),
            ("**/foo", "foo a/foo a/foo/b", "afoo a/afoo"),
            ("**.log", "a.log a/b.log", "log"),
            ("a/**/b", "a/b a/x/y/b", "a/xb"),
            ("a/**", "a/b a/b/c", "a"),
            ("[a-c][^0-9]", "ax c-", "a1 dx a/b"),
            ("\\*\n\\#a\n #b", "* #a #b", "a"),
            ("#a\r\n\r\n  b  \r\n", "b", "#a"),
            (".", "", "a .a"),
            ("*.md\n!README*.md\nREADME-secret.md", "a.md README-secret.md", "README.md"),
            ("*\n! src\nsrc/*.o", "a src/a.o", "src src/a.c"),
        ] {
            let rules = Rules::parse(text).unwrap();
            ignored.split_whitespace().for_each(|path| assert!(rules.ignores(path), "{text}: {path}"));
            kept.split_whitespace().for_each(|path| assert!(!rules.ignores(path), "{text}: {path}"));
        }
    }

    #[test]
    fn a_wrong_pattern_is_refused_with_its_line() {
        for wrong in ["[a", "[]", "[a-]", "a\\", "!"] {
            assert!(Rules::parse(&format!("a\n{wrong}")).unwrap_err().starts_with("line 2: "), "{wrong}");
        }
    }

    #[test]
    fn an_ignored_folder_is_sent_only_for_an_exception_in_it() {
        let root = tempfile::tempdir().unwrap();
        for file in ["a/b/keep", "a/b/other", "a/c/other"] {
            std::fs::create_dir_all(root.path().join(file).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(file), "").unwrap();
        }
        let rules = Rules::parse("a\n!**/keep").unwrap();
        let all = ["a", "a/b", "a/b/keep", "a/b/other", "a/c"];
        let selected = all.map(|path| rules.selects(root.path(), Path::new(path)));
        assert_eq!(selected, [true, true, true, false, false]);
    }

    #[test]
    fn many_wildcards_take_no_exponential_time() {
        assert!(!Rules::parse(&("*a".repeat(100) + "b")).unwrap().ignores(&"a".repeat(250)));
    }
}

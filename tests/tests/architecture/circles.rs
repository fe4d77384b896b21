//! Checks that no files of a crate import each other in a circle, also across folders.
//!
//! A file depends on the file that defines a name which it uses outside of tests. So `mod` and `pub use` are
//! no dependencies. Neither is the use of what a module around the file defines or re-exports: that is the
//! vocabulary of a folder, such as the type to which its files add methods.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

use super::{Uses, in_circles, metadata, root};

/// The segments of a path in Rust.
type Names = Vec<String>;

enum Token {
    /// An identifier, a literal, `::`, or another mark.
    Text(String),
    Group(Delimiter, Vec<Token>),
}

impl Token {
    fn text(&self) -> &str {
        if let Self::Text(text) = self { text } else { "" }
    }

    fn is_name(&self) -> bool {
        self.text().starts_with(|first: char| first.is_alphabetic() || first == '_')
    }

    fn within(&self, wanted: Delimiter) -> Option<&[Self]> {
        match self {
            Self::Group(delimiter, tokens) if *delimiter == wanted => Some(tokens),
            _ => None,
        }
    }

    fn has(&self, word: &str) -> bool {
        match self {
            Self::Text(text) => text == word,
            Self::Group(_, tokens) => tokens.iter().any(|token| token.has(word)),
        }
    }
}

fn tokens(stream: TokenStream) -> Vec<Token> {
    let (mut trees, mut all) = (stream.into_iter().peekable(), Vec::new());
    let is_colon = |tree: &TokenTree| matches!(tree, TokenTree::Punct(mark) if mark.as_char() == ':');
    while let Some(tree) = trees.next() {
        let is_joint = matches!(&tree, TokenTree::Punct(mark) if mark.spacing() == Spacing::Joint);
        let is_double = is_joint && is_colon(&tree) && trees.next_if(is_colon).is_some();
        all.push(match tree {
            TokenTree::Group(group) => Token::Group(group.delimiter(), tokens(group.stream())),
            other => Token::Text(if is_double { "::".into() } else { other.to_string() }),
        });
    }
    all
}

/// The names that a `use` declares, with their paths.
fn imported(tree: &[Token], prefix: &[String], found: &mut Vec<(String, Names)>) {
    for branch in tree.split(|token| token.text() == ",").filter(|branch| !branch.is_empty()) {
        let segments = branch.iter().map(Token::text).take_while(|text| *text != "as");
        let mut path = prefix.to_vec();
        path.extend(segments.filter(|text| !["::", "self", ""].contains(text)).map(str::to_owned));
        match branch {
            [.., Token::Group(_, inner)] => imported(inner, &path, found),
            [.., word, alias] if word.text() == "as" => found.push((alias.text().to_owned(), path)),
            _ => found.push((path.last().unwrap().clone(), path)),
        }
    }
}

#[derive(Default)]
struct Module {
    file: PathBuf,
    defined: BTreeSet<String>,
    imports: BTreeMap<String, Names>,
    exported: BTreeSet<String>,
    globs: Vec<Names>,
    used: BTreeSet<Names>,
}

/// The modules of a crate by their paths, without those for tests.
#[derive(Default)]
struct Crate(BTreeMap<Names, Module>);

impl Crate {
    /// `folder` has the files of the module's children.
    fn read(&mut self, at: &[String], file: &Path, folder: &Path) {
        let code = tokens(std::fs::read_to_string(file).unwrap().parse().unwrap());
        self.add(at, file, folder, &code);
    }

    fn add(&mut self, at: &[String], file: &Path, folder: &Path, code: &[Token]) {
        let mut module = Module { file: file.to_owned(), ..Module::default() };
        for pair in code.windows(2) {
            if ["struct", "enum", "fn", "trait", "type", "const", "static"].contains(&pair[0].text()) {
                module.defined.insert(pair[1].text().to_owned());
            }
        }
        self.scan(&mut module, at, folder, code);
        self.0.insert(at.to_vec(), module);
    }

    fn scan(&mut self, module: &mut Module, at: &[String], folder: &Path, code: &[Token]) {
        let text = |index: usize| code.get(index).map_or("", Token::text);
        let within = |index: usize, delimiter| code.get(index).and_then(|token| token.within(delimiter));
        let (mut index, mut own_path) = (0, None);
        while let Some(token) = code.get(index) {
            let before = |distance: usize| index.checked_sub(distance).map_or("", text);
            let rest = &code[index..];
            let mut length = 1;
            match (token.text(), within(index + 1, Delimiter::Bracket)) {
                ("#", Some([name, condition])) if name.text() == "cfg" => {
                    let ends = |it: &Token| it.text() == ";" || it.within(Delimiter::Brace).is_some();
                    if condition.has("test") && !condition.has("not") {
                        length = rest.iter().position(ends).unwrap_or(rest.len()) + 1;
                    }
                }
                ("#", Some([name, _, path])) if name.text() == "path" => {
                    own_path = Some(module.file.with_file_name(path.text().trim_matches('"')));
                }
                ("use", _) if text(index + 1) != "<" => {
                    length = rest.iter().position(|it| it.text() == ";").unwrap_or(rest.len());
                    let is_exported = before(1) == "pub" || (before(1).is_empty() && before(2) == "pub");
                    module.import(&rest[1..length], is_exported);
                }
                ("mod", _) if rest.len() > 2 && rest[1].is_name() => {
                    let child = [at, &[text(index + 1).to_owned()]].concat();
                    let below = folder.join(text(index + 1));
                    let files =
                        [own_path.take(), Some(below.with_extension("rs")), Some(below.join("mod.rs"))];
                    if let Some(inner) = within(index + 2, Delimiter::Brace) {
                        self.add(&child, &module.file, &below, inner);
                    } else {
                        self.read(
                            &child,
                            &files.into_iter().flatten().find(|it| it.exists()).unwrap(),
                            &below,
                        );
                    }
                    length = 3;
                }
                _ if token.is_name() => {
                    while text(index + length) == "::" && rest.get(length + 1).is_some_and(Token::is_name) {
                        length += 2;
                    }
                    // A single word in lower case is a variable or a field, unless it is called.
                    let is_item = length > 1
                        || token.text().starts_with(char::is_uppercase)
                        || within(index + 1, Delimiter::Parenthesis).is_some();
                    if is_item && ![".", "::", "fn"].contains(&before(1)) {
                        module
                            .used
                            .insert(rest[..length].iter().step_by(2).map(|it| it.text().into()).collect());
                    }
                }
                _ => {
                    if let Token::Group(_, inner) = token {
                        self.scan(module, at, folder, inner);
                    }
                }
            }
            index += length;
        }
    }

    /// The module that defines the item with this path in the module `at`. The search ends at a module around
    /// `user` that re-exports it. `depth` ends it in a circle of globs.
    fn owner(&self, user: &[String], at: &[String], path: &[String], depth: usize) -> Option<Names> {
        let mut at = at.to_vec();
        for (index, name) in path.iter().enumerate().filter(|_| depth < 8) {
            let (module, rest) = (self.0.get(&at)?, &path[index + 1..]);
            let child = [&at[..], std::slice::from_ref(name)].concat();
            let is_item = module.defined.contains(name) || module.imports.contains_key(name);
            let is_around = at.len() < user.len() && user.starts_with(&at);
            let is_vocabulary = is_around
                && module.exported.contains(name)
                && (rest.is_empty() || name.starts_with(char::is_uppercase));
            match name.as_str() {
                "crate" => at.clear(),
                "super" => _ = at.pop(),
                "self" => {}
                _ if self.0.contains_key(&child) && !(rest.is_empty() && is_item) => at = child,
                _ if module.defined.contains(name) || is_vocabulary => return Some(at),
                _ if is_item => {
                    return self.owner(user, &at, &[&module.imports[name][..], rest].concat(), depth + 1);
                }
                _ => {
                    let in_glob = |glob: &Names| {
                        let found =
                            self.owner(user, &at, &[&glob[..], &path[index..]].concat(), depth + 4)?;
                        self.0[&found].defined.contains(name).then_some(found)
                    };
                    // A macro has defined a name that no module has.
                    return module.globs.iter().find_map(in_glob).or_else(|| (index > 0).then(|| at.clone()));
                }
            }
        }
        None
    }
}

impl Module {
    fn import(&mut self, tree: &[Token], is_exported: bool) {
        let mut found = Vec::new();
        imported(tree, &[], &mut found);
        for (name, mut path) in found {
            if name == "*" {
                path.pop();
                self.globs.push(path);
                continue;
            }
            if is_exported {
                self.exported.insert(name.clone());
            } else {
                self.used.insert(path.clone());
            }
            self.imports.insert(name, path);
        }
    }
}

/// The files on which each file of a crate depends, below the folder of its root.
fn dependencies(crate_root: &Path) -> Uses {
    let (mut modules, folder) = (Crate::default(), crate_root.parent().unwrap());
    modules.read(&[], crate_root, folder);
    // A file with modules of its own inside counts as the outermost one.
    let mut homes = BTreeMap::new();
    for (at, module) in &modules.0 {
        homes.entry(&module.file).or_insert(at);
    }
    let shown = |file: &Path| file.strip_prefix(folder).unwrap_or(file).display().to_string();
    let mut uses = Uses::new();
    for (at, module) in &modules.0 {
        let user = homes[&module.file];
        let owners = module.used.iter().filter_map(|path| modules.owner(user, at, path, 0));
        let files = owners.map(|owner| &modules.0[&owner].file).filter(|file| !user.starts_with(homes[file]));
        uses.entry(shown(&module.file)).or_default().extend(files.map(|file| shown(file)));
    }
    uses
}

#[test]
fn no_files_of_a_crate_import_each_other_in_a_circle() {
    let metadata = metadata();
    let targets =
        metadata["packages"].as_array().unwrap().iter().flat_map(|it| it["targets"].as_array().unwrap());
    let (mut circles, mut count) = (BTreeMap::new(), 0);
    for target in targets.filter(|target| target["kind"][0] == "lib" || target["kind"][0] == "bin") {
        let crate_root = Path::new(target["src_path"].as_str().unwrap());
        let uses = dependencies(crate_root);
        count += uses.values().flatten().count();
        circles.insert(crate_root.strip_prefix(root()).unwrap(), in_circles(uses));
    }
    assert!(count > 2000, "only {count} dependencies were found");
    circles.retain(|_, files| !files.is_empty());
    assert!(circles.is_empty(), "move what these files share into one below them: {circles:#?}");
}

/// The files in circles, in a crate with the modules `a`, `b` and `b::inner`.
fn circle_of(a: &str, b: &str, inner: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("b")).unwrap();
    for (file, text) in [
        ("lib.rs", "mod a; mod b; pub struct Shared(a::A, b::B);".to_owned()),
        ("a.rs", format!("pub struct A; pub fn call() {{}} {a}")),
        ("b/mod.rs", format!("pub mod inner; pub use inner::Inner; pub struct B; {b}")),
        ("b/inner.rs", format!("pub struct Inner; {inner}")),
    ] {
        std::fs::write(folder.path().join(file), text).unwrap();
    }
    in_circles(dependencies(&folder.path().join("lib.rs"))).into_keys().collect::<Vec<_>>().join(" ")
}

#[test]
fn a_circle_is_found_across_folders_however_it_is_written() {
    for inner in [
        "use crate::{a::{self, A as Other}, Shared};",
        "fn f() { super::super::a::call() }",
        "use crate::a; fn f() { assert!(a::call()) }",
        "use crate::a::*; fn f(_: A) {}",
    ] {
        for a in ["use crate::b::inner::Inner;", "use crate::b::Inner;"] {
            assert_eq!(circle_of(a, "", inner), "a.rs b/inner.rs", "{a} {inner}");
        }
    }
    assert_eq!(
        circle_of("use crate::b::B;", "fn f(_: Inner) {}", "use crate::a::A;"),
        "a.rs b/inner.rs b/mod.rs"
    );
}

#[test]
fn tests_comments_exports_and_the_vocabulary_of_a_folder_make_no_circle() {
    for inner in ["#[cfg(test)] mod tests { use crate::a::A; }", "/// [`crate::a::A`]\nfn f() {}"] {
        assert_eq!(circle_of("use crate::b::Inner;", "", inner), "", "{inner}");
    }
    assert_eq!(circle_of("use crate::b::B;", "", "use crate::a::A;"), "");
    assert_eq!(circle_of("use crate::Shared;", "fn f(_: Inner) {}", "use super::B;"), "");
}

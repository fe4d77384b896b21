//! Generates the reference of a program's settings, `docs/settings.md`. Only tests use this.

use std::io;
use std::path::Path;

use clap::Command;
use serde::de::DeserializeOwned;

use crate::Program;
use crate::shape::{self, Kind};

/// With this variable, [`compare`] writes the page.
const WRITE: &str = "BLIXARD_WRITE_DOCS";

/// The row of a setting that has no option and is in no [`table!`](crate::table!).
#[derive(Debug)]
pub struct Described {
    /// Its key, such as `traces.sample-ratio`.
    pub key: &'static str,
    /// Which values are allowed.
    pub allowed: String,
    /// Its default.
    pub default: String,
    /// Its meaning.
    pub about: &'static str,
}

/// Compares the program's section of `docs/settings.md` with its settings `T` and its options. Returns what
/// to do if they differ.
///
/// # Errors
/// The page cannot be read or written, or no page describes one of the settings.
pub fn compare<T: DeserializeOwned>(program: &Program, options: &Command) -> io::Result<Option<String>> {
    compare_with::<T>(program, options, &[])
}

/// Like [`compare`], with rows for further settings.
///
/// # Errors
/// See [`compare`].
pub fn compare_with<T: DeserializeOwned>(
    program: &Program,
    options: &Command,
    described: &[Described],
) -> io::Result<Option<String>> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let path = docs.join("settings.md");
    let (page, heading) = (std::fs::read_to_string(&path)?, format!("\n## {}\n", program.name));
    let (before, rest) =
        page.split_once(&heading).ok_or_else(|| io::Error::other(format!("the page lacks {heading}")))?;
    let after = rest.find("\n## ").and_then(|at| rest.get(at..)).unwrap_or_default();
    let mut new =
        format!("{before}{heading}\n| setting | variable, option | allowed | default | reload | meaning |\n");
    new += "|---|---|---|---|---|---|\n";
    for (key, kind) in shape::settings::<T>() {
        new += &row(program, options, described, &key, kind, &docs)?;
    }
    new += after;
    if new != page && std::env::var_os(WRITE).is_none() {
        return Ok(Some(format!("docs/settings.md is outdated: run this test with {WRITE}=1")));
    }
    if new != page {
        std::fs::write(&path, new)?;
    }
    Ok(None)
}

fn row(
    program: &Program,
    options: &Command,
    described: &[Described],
    key: &str,
    kind: Kind,
    docs: &Path,
) -> io::Result<String> {
    let mut names = format!("`{}`", program.variable(key));
    let option = options.get_arguments().find(|option| option.get_id().as_str() == key.replace('-', "_"));
    let (allowed, default, about) = if let Some(option) = option {
        names += &format!(" `--{}`", option.get_long().unwrap_or(key));
        let help = option.get_help().map(ToString::to_string).unwrap_or_default();
        let (about, default) = help.split_once(" [default: ").unwrap_or((&help, ""));
        let form = option.get_value_names().and_then(|names| names.first());
        let allowed = match (kind, form) {
            (Kind::Text | Kind::Number, Some(form)) => format!("`{form}`"),
            (Kind::List, Some(form)) => format!("a list of `{form}`"),
            _ => kind.allowed(),
        };
        (allowed, default.trim_end_matches(']').to_owned(), about.to_owned())
    } else if let Some((_, number)) = program.numbers().find(|(known, _)| known == key) {
        (number.allowed(), number.default.to_string(), number.about.trim().trim_end_matches('.').to_owned())
    } else if let Some(setting) = described.iter().find(|setting| setting.key == key) {
        (setting.allowed.clone(), setting.default.clone(), setting.about.to_owned())
    } else {
        let page = page_about(key, docs)?;
        (kind.allowed(), String::new(), format!("See [{page}]({page})"))
    };
    let reload = if program.is_live(key) { "yes" } else { "" };
    Ok(format!("| `{key}` | {names} | {allowed} | {default} | {reload} | {about} |\n"))
}

/// The page that shows the table of this setting most often.
fn page_about(key: &str, docs: &Path) -> io::Result<String> {
    let table = key.split('.').next().unwrap_or(key);
    let forms =
        [format!("\n[{table}"), format!("\n[[{table}"), format!("\n{table} = "), format!("`[{table}]`")];
    let mut pages = Vec::new();
    for folder in ["how-to", "reference"] {
        for entry in std::fs::read_dir(docs.join(folder))? {
            let entry = entry?;
            if !entry.file_type()?.is_file() {
                continue;
            }
            let name = format!("{folder}/{}", entry.file_name().to_string_lossy());
            let text = std::fs::read_to_string(entry.path())?;
            pages.push((forms.iter().map(|form| text.matches(form).count()).sum::<usize>(), name));
        }
    }
    let best = pages.into_iter().max().filter(|(count, _)| *count > 0);
    best.map(|(_, name)| name).ok_or_else(|| io::Error::other(format!("no page in docs/ shows {key}")))
}

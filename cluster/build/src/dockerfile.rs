//! Finds the images that a Dockerfile takes from outside, and gives them other names.
//!
//! Buildah's option `--build-context` could rename them too. But it would also replace a stage with the name
//! of its image, as in `FROM node AS node`.

use std::collections::BTreeMap;
use std::ops::Range;

use blixard_api::reference::Reference;
use parse_dockerfile::{Flag, Instruction};

use crate::Recipe;

/// Largest Dockerfile in bytes.
pub const BYTES_MAX: usize = 4 << 20;
/// Longest value of a variable that can be a part of an image's name.
const VALUE_MAX: usize = 1024;
/// Deepest nesting of `${A:-${B}}`.
const DEPTH_MAX: usize = 16;

type Variables = BTreeMap<String, String>;

/// A Dockerfile whose syntax is valid.
#[derive(Debug, Clone)]
pub struct Dockerfile {
    text: String,
    /// Where it names images, in the order of the text.
    uses: Vec<(Range<usize>, Reference)>,
    /// Instructions to add, with their positions.
    cache_keys: Vec<(usize, String)>,
    /// The name of each stage, and where it begins.
    stages: Vec<(Option<String>, usize)>,
}

impl Dockerfile {
    /// Reads a Dockerfile. `args` are the values of `--build-arg`.
    ///
    /// # Errors
    /// What is wrong, and where.
    pub fn parse(text: &str, args: &Variables) -> Result<Self, String> {
        let parsed = parse_dockerfile::parse(text).map_err(|error| error.to_string())?;
        let mut variables = automatic();
        variables.iter_mut().for_each(|(name, value)| *value = args.get(name).unwrap_or(value).clone());
        for word in parsed.global_args().filter_map(|arg| shlex::split(&arg.arguments.value)).flatten() {
            let (name, default) = word.split_once('=').map_or((word.as_str(), None), |it| (it.0, Some(it.1)));
            let value = args.get(name).cloned().or_else(|| expand(default?, &variables, 0));
            variables.extend(value.map(|value| (name.to_owned(), value)));
        }
        let stage_name = |from: &parse_dockerfile::FromInstruction<'_>| {
            from.as_.as_ref().map(|(_, name)| name.value.to_lowercase())
        };
        let stages: Vec<_> = parsed.stages().map(|stage| stage_name(stage.from)).collect();
        let mut uses = vec![];
        // Buildah gets any other text as it is, and explains what is wrong with it.
        let mut add = |span: Range<usize>, name: &str, stages: &[Option<String>]| {
            let is_stage = stages.contains(&Some(name.to_lowercase())) || name.parse::<usize>().is_ok();
            if !is_stage && name != "scratch" {
                uses.extend(name.parse().ok().map(|image| (span, image)));
            }
        };
        for (number, stage) in parsed.stages().enumerate() {
            if let Some(name) = expand(&stage.from.image.value, &variables, 0) {
                add(stage.from.image.span.clone(), &name, stages.get(..number).unwrap_or_default());
            }
            for instruction in stage.instructions {
                let flags: &[Flag<'_>] = match instruction {
                    Instruction::Copy(copy) => &copy.options,
                    Instruction::Run(run) => &run.options,
                    _ => &[],
                };
                for (span, name) in flags.iter().filter_map(|flag| source(text, flag)) {
                    add(span, name, &stages);
                }
            }
        }
        let starts = parsed.stages().map(|stage| stage.from.from.span.start);
        let stages = stages.into_iter().zip(starts).collect();
        Ok(Self {
            stages,
            text: text.to_owned(),
            uses,
            cache_keys: crate::cache_keys::needed(text, &parsed, args),
        })
    }

    /// The images of `FROM`, `COPY --from` and `RUN --mount`, each once.
    pub fn images(&self) -> Vec<&Reference> {
        let all: std::collections::BTreeSet<_> = self.uses.iter().map(|(_, image)| image).collect();
        all.into_iter().collect()
    }

    /// The text for Buildah, with other names for these images, and with the labels of the recipe.
    pub(crate) fn with_names(&self, names: &BTreeMap<&Reference, String>, recipe: &Recipe) -> String {
        let target = recipe.target.as_ref().map(|name| name.to_lowercase());
        let mut from_target = self.stages.iter().skip_while(|stage| target.is_none() || stage.0 != target);
        let end = from_target.nth(1).map_or(self.text.len(), |next| next.1);
        let labels = recipe.label_instruction();
        let renamed = self.uses.iter().filter_map(|(span, image)| Some((span.clone(), names.get(image)?)));
        let mut edits: Vec<_> =
            self.cache_keys.iter().map(|(at, key)| (*at..*at, key)).chain(renamed).collect();
        edits.push((end..end, &labels));
        edits.sort_by_key(|(span, _)| span.start);
        let (mut text, mut at) = (String::new(), 0);
        for (span, new) in edits {
            text.extend([self.text.get(at..span.start).unwrap_or_default(), new]);
            at = span.end;
        }
        text + self.text.get(at..).unwrap_or_default()
    }
}

/// The stage or image that an option names, with its place in the text.
fn source<'a>(text: &'a str, flag: &'a Flag<'_>) -> Option<(Range<usize>, &'a str)> {
    let value = flag.value.as_ref()?;
    match flag.name.value.as_ref() {
        "from" => Some((value.span.clone(), &value.value)),
        "mount" => {
            let mut at = value.span.start;
            text.get(value.span.clone())?.split(',').find_map(|field| {
                let end = at + field.len();
                at = end + 1;
                field.strip_prefix("from=").map(|name| (end - name.len()..end, name))
            })
        }
        _ => None,
    }
}

/// The variables that `FROM` has without an `ARG`.
fn automatic() -> Variables {
    let values = [("PLATFORM", "linux/amd64"), ("OS", "linux"), ("ARCH", "amd64")];
    let of = |side| values.map(|(name, value)| (format!("{side}{name}"), value.to_owned()));
    ["BUILD", "TARGET"].into_iter().flat_map(of).collect()
}

/// Replaces `$A`, `${A}`, `${A:-B}` and `${A:+B}`, and removes double quotes. `None` for any other form.
fn expand(text: &str, variables: &Variables, depth: usize) -> Option<String> {
    let (mut done, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('$') {
        let (inner, after) = match after.strip_prefix('{') {
            Some(braced) => until_brace(braced)?,
            None => split_name(after)?,
        };
        let (name, modifier) = split_name(inner)?;
        let (value, colon) = (variables.get(name), modifier.strip_prefix(':'));
        let value = value.filter(|value| colon.is_none() || !value.is_empty());
        let replaced = match (colon.unwrap_or(modifier).split_at_checked(1), value) {
            (None | Some(("-", _)), Some(value)) => value.clone(),
            (None | Some(("+", _)), None) => String::new(),
            (Some(("-" | "+", word)), _) if depth < DEPTH_MAX => expand(word, variables, depth + 1)?,
            _ => return None,
        };
        done.extend([before, &replaced]);
        rest = after;
        if done.len() > VALUE_MAX {
            return None;
        }
    }
    Some((done + rest).replace('"', ""))
}

fn split_name(text: &str) -> Option<(&str, &str)> {
    text.split_at_checked(text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len()))
}

/// The text before and after the brace that closes an open one.
fn until_brace(text: &str) -> Option<(&str, &str)> {
    let mut open = 1_usize;
    text.split_once(|c| {
        open = open + usize::from(c == '{') - usize::from(c == '}');
        open == 0
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn renamed(text: &str, args: &[(&str, &str)]) -> String {
        let args = args.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let file = Dockerfile::parse(text, &args).unwrap();
        file.with_names(
            &file.images().into_iter().map(|it| (it, format!("<{}>", it.name()))).collect(),
            &Recipe::default(),
        )
    }

    #[test]
    fn images_get_other_names_and_stages_keep_theirs() {
        let text = "from --platform=$BUILDPLATFORM <node> AS node\n\
            FROM node AS Second\n\
            RUN <<END\nFROM text\nEND\n\
            FROM scratch\n\
            COPY --from=second /a /a\nCOPY --from=0 /a /a\nCOPY --chown=1 --from=<ghcr.io/a/b:1> /a /a\n\
            RUN --mount=type=bind,from=<tools>,target=/t --mount=from=node,target=/n true\n";
        assert_eq!(renamed(&text.replace(['<', '>'], "").replace("RUN END", "RUN <<END"), &[]), text);
    }

    #[test]
    fn the_name_of_a_base_image_can_have_variables() {
        for (from, args, image) in [
            ("$BASE", [].as_slice(), "<a:1>"),
            ("${BASE}", &[("TAG", "2")], "<a:2>"),
            ("\"${BASE}\"", &[("BASE", "b")], "<b>"),
            ("${EMPTY:-c${TAG:+d}}-$TARGETARCH", &[], "<cd-amd64>"),
            ("e$UNDECLARED", &[("UNDECLARED", "x")], "<e>"),
            ("${BASE%1}", &[], "${BASE%1}"),
        ] {
            let text = renamed(&format!("ARG TAG=1 EMPTY\nARG BASE=\"a:${{TAG}}\"\nFROM {from}"), args);
            assert_eq!(text.rsplit_once("FROM ").unwrap().1, image, "{from}");
        }
    }

    #[test]
    fn labels_go_to_the_end_of_the_target_as_plain_text() {
        let file = Dockerfile::parse("FROM a AS one\nFROM b", &Variables::new()).unwrap();
        let text = |target: Option<&str>| {
            let (labels, target) = ([("k".into(), "$v's".into())].into(), target.map(str::to_owned));
            file.with_names(&BTreeMap::new(), &Recipe { labels, target, ..Recipe::default() })
        };
        let label = "\nLABEL 'k'='$v'\"'\"'s'\n";
        assert_eq!(text(None), format!("FROM a AS one\nFROM b{label}"));
        assert_eq!(text(Some("one")), format!("FROM a AS one\n{label}FROM b"));
    }

    #[test]
    fn wrong_syntax_is_refused_with_its_line() {
        let error = Dockerfile::parse("FROM a\nRUM true\n", &Variables::new()).unwrap_err();
        assert!(error.contains("RUM") && error.contains("line 2"), "{error}");
    }
}

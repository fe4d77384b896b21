//! Parses and validates the text of policies, within limits.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use blixard_api::policy::{STATEMENTS_MAX, TEXT_BYTES_MAX};
use cedar_policy::{Policy, PolicyId, PolicySet, Schema, ValidationMode, Validator};
use miette::Diagnostic;

use crate::schema::schema;

/// The built-in roles.
pub const ROLES: &str = include_str!("roles.cedar");
/// Name of the policy that has them.
pub const ROLES_NAME: &str = "roles";

/// Deepest expression. Evaluation is recursive and runs on the small stacks of the node's threads.
const DEPTH_MAX: usize = 32;
/// Longest pattern of `like` in characters. A match takes time for each pair of characters of text and
/// pattern.
const PATTERN_CHARS_MAX: usize = 64;
/// Stack of the thread that parses. Cedar measures the depth after it has built a tree, and dropping that
/// tree is recursive. The size of the text bounds it. Only pages that are used take memory.
const STACK_BYTES: usize = 64 << 20;
/// Most problems that are reported.
const PROBLEMS_MAX: usize = 10;
/// Longest description of a problem in characters.
const PROBLEM_CHARS_MAX: usize = 400;

/// What is wrong with a text: one description for each problem.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct TextError(pub Vec<String>);

impl TextError {
    pub(crate) fn one(problem: impl Into<String>) -> Self {
        Self(vec![problem.into()])
    }

    fn of<'a, D: Diagnostic + 'a>(text: &str, problems: impl Iterator<Item = &'a D>) -> Self {
        // The validator reports a problem again for each action that a statement applies to.
        let problems: BTreeSet<_> = problems.map(|problem| describe(text, problem)).collect();
        Self(problems.into_iter().take(PROBLEMS_MAX).map(|(_, problem)| problem).collect())
    }
}

/// The line of a problem, and its description.
fn describe(text: &str, problem: &impl Diagnostic) -> (usize, String) {
    let label = problem.labels().and_then(|mut labels| labels.next());
    let line = label.as_ref().map(|at| text.bytes().take(at.offset()).filter(|b| *b == b'\n').count() + 1);
    let place = line.map(|line| format!("line {line}: ")).unwrap_or_default();
    let help = problem.help().map(|help| help.to_string());
    let help = help.or_else(|| Some(label?.label()?.to_owned()));
    let help = help.map(|help| format!(" ({help})")).unwrap_or_default();
    (line.unwrap_or(0), format!("{place}{problem}{help}").chars().take(PROBLEM_CHARS_MAX).collect())
}

pub(crate) fn on_large_stack<T: Send>(
    work: impl FnOnce() -> Result<T, TextError> + Send,
) -> Result<T, TextError> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work);
        let thread = thread.map_err(|error| TextError::one(format!("cannot start a thread: {error}")))?;
        thread.join().map_err(|_| TextError::one("cannot parse the policy"))?
    })
}

fn statements(name: &str, text: &str) -> Result<PolicySet, TextError> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(TextError::one(format!(
            "has {} bytes, at most {TEXT_BYTES_MAX} are allowed",
            text.len()
        )));
    }
    let parsed = PolicySet::from_str_with_depth_limit(text, DEPTH_MAX);
    let parsed = parsed.map_err(|errors| TextError::of(text, errors.iter()))?;
    if parsed.templates().next().is_some() {
        return Err(TextError::one("templates are not supported: name the principal and the resource"));
    }
    let count = parsed.policies().count();
    if !(1..=STATEMENTS_MAX).contains(&count) {
        return Err(TextError::one(format!("has {count} statements, 1 to {STATEMENTS_MAX} are allowed")));
    }
    let mut named = PolicySet::new();
    for statement in parsed.policies() {
        // Cedar calls them policy0, policy1, and so on.
        let number = statement.id().to_string().trim_start_matches("policy").parse::<usize>().unwrap_or(0);
        let id = match statement.annotation("id") {
            Some(id) => {
                blixard_api::check_name(id, false).map_err(|form| TextError::one(format!("@id: {form}")))?;
                format!("{name}#{id}")
            }
            None if count == 1 => name.to_owned(),
            None => format!("{name}#{}", number + 1),
        };
        let added = named.add(statement.new_id(PolicyId::new(&id)));
        added.map_err(|_| TextError::one(format!("two statements are called {id}")))?;
    }
    Ok(named)
}

/// Refuses expressions whose evaluation time grows faster than their size.
fn check_cost(statement: &Policy) -> Result<(), TextError> {
    let json = statement.to_json().map_err(|error| TextError::one(format!("cannot be examined: {error}")))?;
    let mut open = vec![(&json, false)];
    while let Some((value, is_inside)) = open.pop() {
        // Cedar evaluates the left side of `is … in` twice, so each level doubles the time of validation and
        // of each decision.
        if let Some(left) = value.pointer("/is/left") {
            if is_inside {
                return Err(TextError::one(
                    "the left side of `is` contains another `is`: combine them with &&",
                ));
            }
            open.push((left, true));
        }
        // The list has one item for each character.
        let pattern = value.pointer("/like/pattern").and_then(|pattern| pattern.as_array());
        if pattern.is_some_and(|pattern| pattern.len() > PATTERN_CHARS_MAX) {
            let problem = format!("a pattern of `like` has more than {PATTERN_CHARS_MAX} characters");
            return Err(TextError::one(problem));
        }
        if let Some(items) = value.as_array() {
            open.extend(items.iter().map(|item| (item, is_inside)));
        } else if let Some(fields) = value.as_object() {
            open.extend(fields.values().map(|field| (field, is_inside)));
        }
    }
    Ok(())
}

/// The statements of a stored policy. It is not validated again, because a later schema may differ.
pub(crate) fn parse(name: &str, text: &str) -> Result<Vec<Policy>, TextError> {
    on_large_stack(|| Ok(statements(name, text)?.policies().cloned().collect()))
}

/// Checks the syntax of a policy, its size, and that it fits the schema. This blocks for a moment.
///
/// # Errors
/// The problems with their lines.
pub fn check(name: &str, text: &str) -> Result<(), TextError> {
    static VALIDATOR: LazyLock<Result<Validator, TextError>> = LazyLock::new(|| {
        let schema = schema().parse::<Schema>();
        schema.map(Validator::new).map_err(|error| TextError::one(format!("cannot read the schema: {error}")))
    });
    on_large_stack(|| {
        let validator = VALIDATOR.as_ref().map_err(Clone::clone)?;
        let set = statements(name, text)?;
        set.policies().try_for_each(check_cost)?;
        let result = validator.validate(&set, ValidationMode::Strict);
        if !result.validation_passed() {
            return Err(TextError::of(text, result.validation_errors()));
        }
        // A `forbid` that can never apply would protect nothing, although its author relies on it.
        let warnings = TextError::of(text, result.validation_warnings());
        if warnings.0.is_empty() { Ok(()) } else { Err(warnings) }
    })
}

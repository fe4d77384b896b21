//! Decides for all objects with some labels at once.
//!
//! Cedar needs the whole resource. So each test that depends on its name or on a further label is replaced by
//! the result that is worse for the caller. This refuses too much if two such tests exclude each other.

use cedar_policy::{Effect, Policy, PolicySet};
use serde_json::{Value, json};

use crate::text::{ROLES_NAME, TextError, on_large_stack};
use crate::{Decision, Resource};

/// Statements that permit an action on `any` only if `set` permits it on each object that `any` stands for.
pub(crate) fn of(set: &PolicySet, any: &Resource) -> Result<PolicySet, Decision> {
    let all = on_large_stack(|| {
        let mut worst = PolicySet::new();
        for known in set.policies() {
            let failed = |reason| TextError::one(format!("{}: {reason}", known.id()));
            if let Some(statement) = statement(known, any).map_err(failed)? {
                worst.add(statement).map_err(|error| failed(error.to_string()))?;
            }
        }
        Ok(worst)
    });
    all.map_err(|error| Decision::Failed { policy: ROLES_NAME.into(), reason: error.to_string() })
}

/// A `forbid` that applies if it may apply to one of the objects, or a `permit` that applies to all of them.
fn statement(known: &Policy, any: &Resource) -> Result<Option<Policy>, String> {
    let forbids = known.effect() == Effect::Forbid;
    let before = known.to_json().map_err(|error| error.to_string())?;
    let mut json = before.clone();
    if let Some(scope) = json.get_mut("resource").filter(|scope| varies(scope, any)) {
        if !forbids {
            return Ok(None);
        }
        *scope = json!({"op": "All"});
    }
    for condition in json.get_mut("conditions").and_then(Value::as_array_mut).into_iter().flatten() {
        let is_when = condition.get("kind").is_some_and(|kind| kind == "when");
        if let Some(body) = condition.get_mut("body") {
            assume(body, forbids == is_when, any);
        }
    }
    if json == before {
        return Ok(Some(known.clone()));
    }
    Policy::from_json(Some(known.id().clone()), json).map(Some).map_err(|error| error.to_string())
}

/// Makes a Boolean expression the same for all objects. It has the value `worst` if it may have that for one.
fn assume(expression: &mut Value, worst: bool, any: &Resource) {
    let has_fixed_branch = expression.pointer("/if-then-else/if").is_some_and(|test| !varies(test, any));
    let parts: &[(&str, bool)] = match expression.as_object().and_then(|it| it.keys().next()) {
        Some(operator) if operator == "&&" => &[("/&&/left", true), ("/&&/right", true)],
        Some(operator) if operator == "||" => &[("/||/left", true), ("/||/right", true)],
        Some(operator) if operator == "!" => &[("/!/arg", false)],
        _ if has_fixed_branch => &[("/if-then-else/then", true), ("/if-then-else/else", true)],
        _ => &[],
    };
    for (pointer, keeps_value) in parts {
        if let Some(part) = expression.pointer_mut(pointer) {
            assume(part, worst == *keeps_value, any);
        }
    }
    if parts.is_empty() && varies(expression, any) {
        *expression = json!({ "Value": worst });
    }
}

/// Whether a part of a statement may differ between the objects.
fn varies(part: &Value, any: &Resource) -> bool {
    let is_resource = |part: &Value| part.get("Var").is_some_and(|name| name == "resource");
    let text = |pointer| part.pointer(pointer).and_then(Value::as_str);
    if is_resource(part) || text("/type").zip(text("/id")).is_some_and(|(kind, id)| any.is_like(kind, id)) {
        return true;
    }
    let of_operator = |(operator, operands): (&String, &Value)| {
        if !operands.get("left").is_some_and(is_resource) {
            return varies(operands, any);
        }
        let text = |pointer| operands.pointer(pointer).and_then(Value::as_str);
        match operator.as_str() {
            "." => text("/attr") != Some("project"),
            "hasTag" | "getTag" => text("/right/Value").is_none_or(|label| !any.labels.contains_key(label)),
            "==" | "!=" | "in" | "is" => {
                ["right", "in"].into_iter().filter_map(|name| operands.get(name)).any(|it| varies(it, any))
            }
            _ => true,
        }
    };
    match part {
        Value::Array(items) => items.iter().any(|item| varies(item, any)),
        Value::Object(fields) => fields.iter().any(of_operator),
        _ => false,
    }
}

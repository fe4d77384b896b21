//! Constraints, taints, tolerations and anti-affinity groups, and their text forms.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::tolerant::{UnknownName, open_enum};

/// A condition on one label of a node. As text: `zone=a`, `zone!=a`, `zone in (a,b)`, `ssd`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Constraint {
    /// Key of the label. `node` is the name of the node.
    pub key: String,
    /// The condition.
    #[serde(flatten)]
    pub is: Condition,
}

/// Condition on a label.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case", tag = "op", content = "value")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Condition {
    /// The label exists with this value.
    Equal(String),
    /// The label is missing or has another value.
    NotEqual(String),
    /// The label exists with one of these values.
    In(Vec<String>),
    /// The label exists.
    Exists,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(serde_json::Value),
}
open_enum!(Condition);

impl Constraint {
    /// The labels that it names. They have the limits of labels.
    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        let values = match &self.is {
            Condition::Equal(value) | Condition::NotEqual(value) => vec![value.as_str()],
            Condition::In(values) if !values.is_empty() => values.iter().map(String::as_str).collect(),
            _ => vec![""],
        };
        values.into_iter().map(move |value| (self.key.as_str(), value))
    }

    /// Returns true if the constraint holds for a node whose label has this value, or which has
    /// no such label.
    pub fn holds(&self, value: Option<&str>) -> bool {
        match &self.is {
            Condition::Equal(wanted) => value == Some(wanted),
            Condition::NotEqual(unwanted) => value != Some(unwanted),
            Condition::In(wanted) => value.is_some_and(|value| wanted.iter().any(|w| w == value)),
            Condition::Exists => value.is_some(),
            Condition::Unknown(_) => false,
        }
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.is {
            Condition::Equal(value) => write!(f, "{}={value}", self.key),
            Condition::NotEqual(value) => write!(f, "{}!={value}", self.key),
            Condition::In(values) => write!(f, "{} in ({})", self.key, values.join(",")),
            Condition::Exists => f.write_str(&self.key),
            Condition::Unknown(condition) => write!(f, "{} {condition}", self.key),
        }
    }
}

/// The text is not a valid constraint, toleration, taint or group.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected {form}")]
pub struct PlacementFormError {
    form: &'static str,
}

/// The node checks the length, and its refusal names the limit.
fn word(text: &str, form: &'static str) -> Result<String, PlacementFormError> {
    let good = !text.is_empty()
        && !text.contains(|c: char| c.is_control() || c.is_whitespace() || "=!(),:".contains(c));
    if good { Ok(text.to_owned()) } else { Err(PlacementFormError { form }) }
}

impl FromStr for Constraint {
    type Err = PlacementFormError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let form = "key=value, key!=value, key in (a,b) or key";
        let text = text.trim();
        let made = |key: &str, is| Ok(Self { key: word(key.trim(), form)?, is });
        if let Some((key, value)) = text.split_once("!=") {
            return made(key, Condition::NotEqual(word(value.trim(), form)?));
        }
        if let Some((key, value)) = text.split_once('=') {
            return made(key, Condition::Equal(word(value.trim(), form)?));
        }
        if let Some((key, rest)) = text.split_once(" in ") {
            let inner = rest.trim().strip_circumfix('(', ')');
            let values = inner.ok_or(PlacementFormError { form })?.split(',');
            let values: Result<Vec<String>, _> = values.map(|value| word(value.trim(), form)).collect();
            return made(key, Condition::In(values?));
        }
        made(text, Condition::Exists)
    }
}

/// A mark that keeps VMs away from a node. As text: `key=value:no-schedule`, `key:prefer-no-schedule`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Taint {
    /// Key.
    pub key: String,
    /// Value; may be empty.
    #[serde(default)]
    pub value: String,
    /// How strictly it keeps VMs away.
    pub effect: TaintEffect,
}

/// How strictly a taint keeps VMs away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum TaintEffect {
    /// No VM without a toleration is placed there. VMs that are already there stay.
    NoSchedule,
    /// Other nodes are preferred.
    PreferNoSchedule,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(TaintEffect);

impl fmt::Display for Taint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.key)?;
        if !self.value.is_empty() {
            write!(f, "={}", self.value)?;
        }
        f.write_str(match self.effect {
            TaintEffect::NoSchedule => ":no-schedule",
            TaintEffect::PreferNoSchedule => ":prefer-no-schedule",
            TaintEffect::Unknown(name) => return write!(f, ":{}", name.as_str()),
        })
    }
}

impl FromStr for Taint {
    type Err = PlacementFormError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let form = "key[=value]:no-schedule or key[=value]:prefer-no-schedule";
        let (mark, effect) = text.trim().rsplit_once(':').ok_or(PlacementFormError { form })?;
        let effect = match effect {
            "no-schedule" => TaintEffect::NoSchedule,
            "prefer-no-schedule" => TaintEffect::PreferNoSchedule,
            _ => return Err(PlacementFormError { form }),
        };
        let (key, value) = match mark.split_once('=') {
            Some((key, value)) => (word(key, form)?, word(value, form)?),
            None => (word(mark, form)?, String::new()),
        };
        Ok(Self { key, value, effect })
    }
}

/// A taint that a VM tolerates. As text: `key` (any value) or `key=value`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Toleration {
    /// Key of the taint.
    pub key: String,
    /// Value of the taint. Absent: any value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

impl Toleration {
    /// Returns true if the VM tolerates this taint.
    pub fn covers(&self, taint: &Taint) -> bool {
        self.key == taint.key && self.value.as_ref().is_none_or(|value| *value == taint.value)
    }
}

impl FromStr for Toleration {
    type Err = PlacementFormError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let form = "key or key=value";
        match text.trim().split_once('=') {
            Some((key, value)) => Ok(Self { key: word(key, form)?, value: Some(word(value, form)?) }),
            None => Ok(Self { key: word(text.trim(), form)?, value: None }),
        }
    }
}

/// Membership in a group of the project, whose members are placed apart. As text: `group[:scope][:soft]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AntiAffinity {
    /// Name of the group.
    pub group: String,
    /// The kind of failure domain that members do not share.
    #[serde(default)]
    pub scope: Scope,
    /// This is only a preference. Otherwise no other member may be in the same domain, whichever
    /// was placed first.
    #[serde(default)]
    pub soft: bool,
}

impl FromStr for AntiAffinity {
    type Err = PlacementFormError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let form = "group, group:scope or group:scope:soft with node, rack, zone or datacenter as scope";
        let mut parts = text.trim().split(':');
        let group = word(parts.next().unwrap_or_default(), form)?;
        let mut parsed = Self { group, scope: Scope::Node, soft: false };
        for (at, part) in parts.enumerate() {
            match (at, part) {
                (0, "node") => parsed.scope = Scope::Node,
                (0, "rack") => parsed.scope = Scope::Rack,
                (0, "zone") => parsed.scope = Scope::Zone,
                (0, "datacenter") => parsed.scope = Scope::Datacenter,
                (0 | 1, "soft") if !parsed.soft => parsed.soft = true,
                _ => return Err(PlacementFormError { form }),
            }
        }
        Ok(parsed)
    }
}

/// A kind of failure domain. Racks, zones and datacenters are labels of nodes with these keys. Nodes without
/// such a label share one domain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Scope {
    /// One node.
    #[default]
    Node,
    /// Label `rack`.
    Rack,
    /// Label `zone`.
    Zone,
    /// Label `datacenter`.
    Datacenter,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Scope);

impl Scope {
    /// All scopes from small to large.
    pub const ALL: [Self; 4] = [Self::Node, Self::Rack, Self::Zone, Self::Datacenter];

    /// Name of the scope, which is also the key of its label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Rack => "rack",
            Self::Zone => "zone",
            Self::Datacenter => "datacenter",
            Self::Unknown(name) => name.as_str(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_are_read_as_they_are_written() {
        for text in ["zone=a", "zone!=a", "zone in (a,b)", "ssd"] {
            assert_eq!(text.parse::<Constraint>().unwrap().to_string(), text);
        }
        assert_eq!(" zone  in  (a , b) ".parse::<Constraint>().unwrap().to_string(), "zone in (a,b)");
        for text in ["", "=a", "a=", "a=b=c", "a in b", "a in ()", "a b"] {
            assert!(text.parse::<Constraint>().is_err(), "{text}");
        }
        let json = serde_json::to_string(&"zone in (a,b)".parse::<Constraint>().unwrap()).unwrap();
        assert_eq!(json, r#"{"key":"zone","op":"in","value":["a","b"]}"#);
        assert_eq!(serde_json::from_str::<Constraint>(&json).unwrap().to_string(), "zone in (a,b)");
        assert!(serde_json::from_str::<Constraint>(r#"{"key":"ssd","op":"exists"}"#).is_ok());
    }

    #[test]
    fn a_missing_label_satisfies_only_inequality() {
        let holds = |text: &str, value| text.parse::<Constraint>().unwrap().holds(value);
        assert!(holds("zone!=a", None) && !holds("zone=a", None));
        assert!(!holds("zone", None) && !holds("zone in (a)", None));
        assert!(holds("zone in (a,b)", Some("b")) && !holds("zone!=a", Some("a")));
    }

    #[test]
    fn taints_and_groups_are_parsed_and_printed() {
        for text in ["gpu=a100:no-schedule", "old:prefer-no-schedule"] {
            assert_eq!(text.parse::<Taint>().unwrap().to_string(), text);
        }
        assert!("gpu".parse::<Taint>().is_err() && "gpu:never".parse::<Taint>().is_err());
        let taint: Taint = "gpu=a100:no-schedule".parse().unwrap();
        assert!("gpu".parse::<Toleration>().unwrap().covers(&taint));
        assert!(!"gpu=h100".parse::<Toleration>().unwrap().covers(&taint));
        let group: AntiAffinity = "web:zone:soft".parse().unwrap();
        assert_eq!((group.scope, group.soft), (Scope::Zone, true));
        assert!("web:soft".parse::<AntiAffinity>().unwrap().soft);
        assert!(
            "web:moon".parse::<AntiAffinity>().is_err() && "web:soft:soft".parse::<AntiAffinity>().is_err()
        );
    }
}

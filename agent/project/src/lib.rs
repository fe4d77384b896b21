//! The name of a project, as a type that no other name can be mistaken for.
//!
//! [`ProjectName`] and [`ProjectStr`] relate like `String` and `str`. They are stored, shown, ordered and
//! hashed like their text. Both can be read as `str`, but a text becomes a project only by a conversion.
//! That checks nothing: stored data has all sorts of names, and the empty one stands for no project.
//!
//! ```
//! # use blixard_project::{ProjectName, ProjectStr};
//! fn find(project: &ProjectStr, name: &str) {}
//! let (project, name) = (ProjectName::from("shop"), String::from("web"));
//! find(&project, &name);
//! ```
//!
//! ```compile_fail,E0308
//! # use blixard_project::{ProjectName, ProjectStr};
//! fn find(project: &ProjectStr, name: &str) {}
//! let (project, name) = (ProjectName::from("shop"), String::from("web"));
//! find(&name, &project);
//! ```
//!
//! This is a crate of its own because [`ProjectStr::new`] needs `unsafe`, which the crates of types forbid.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;

use serde::{Deserialize, Serialize};

/// The name of a project.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProjectName(String);

/// The borrowed form of [`ProjectName`]. It can also be a part of a longer text, such as a network's name.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
#[repr(transparent)]
pub struct ProjectStr(str);

impl ProjectStr {
    /// The empty name, for what belongs to the whole cluster or to an unknown project.
    pub const NONE: &Self = Self::new("");

    /// Takes a text as the name of a project.
    pub const fn new(text: &str) -> &Self {
        // SAFETY: `Self` is a transparent wrapper of `str`, and the result has the lifetime of `text`.
        unsafe { &*(std::ptr::from_ref(text) as *const Self) }
    }

    /// Its text.
    pub const fn as_str(&self) -> &str {
        &self.0
    }
}

impl ProjectName {
    /// Its borrowed form, for places where a reference is not coerced.
    pub fn borrowed(&self) -> &ProjectStr {
        ProjectStr::new(&self.0)
    }

    /// Its text. This is no `From`, so that `into()` cannot make another name of a project.
    pub fn into_string(self) -> String {
        self.0
    }
}

impl Deref for ProjectName {
    type Target = ProjectStr;

    fn deref(&self) -> &ProjectStr {
        self.borrowed()
    }
}

impl Deref for ProjectStr {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<ProjectStr> for ProjectName {
    fn borrow(&self) -> &ProjectStr {
        self
    }
}

impl Borrow<str> for ProjectName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl ToOwned for ProjectStr {
    type Owned = ProjectName;

    fn to_owned(&self) -> ProjectName {
        ProjectName(self.0.to_owned())
    }
}

impl Default for &ProjectStr {
    fn default() -> Self {
        ProjectStr::NONE
    }
}

impl From<String> for ProjectName {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl From<&str> for ProjectName {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl From<&ProjectStr> for ProjectName {
    fn from(project: &ProjectStr) -> Self {
        project.to_owned()
    }
}

impl<'a> From<&'a str> for &'a ProjectStr {
    fn from(text: &'a str) -> Self {
        ProjectStr::new(text)
    }
}

macro_rules! like_text {
    ($($name:ty),*) => {$(
        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }
    )*};
}

like_text!(ProjectName, ProjectStr);

macro_rules! comparable {
    ($($one:ty, $other:ty;)*) => {$(
        impl PartialEq<$other> for $one {
            fn eq(&self, other: &$other) -> bool {
                <str as PartialEq>::eq(self, other)
            }
        }

        impl PartialEq<$one> for $other {
            fn eq(&self, other: &$one) -> bool {
                <str as PartialEq>::eq(self, other)
            }
        }
    )*};
}

comparable! {
    ProjectName, ProjectStr;
    ProjectName, &ProjectStr;
    ProjectName, str;
    ProjectName, &str;
    ProjectStr, str;
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashSet};

    use super::{ProjectName, ProjectStr};

    const TEXTS: [&str; 4] = ["", "shop", "shop-2", "Not \"valid\"/ä"];

    #[test]
    fn a_project_is_stored_and_shown_like_its_text() {
        for text in TEXTS {
            let (owned, borrowed) = (ProjectName::from(text), ProjectStr::new(text));
            let json = serde_json::to_string(&BTreeMap::from([(text, text)])).unwrap();
            assert_eq!(serde_json::to_string(&BTreeMap::from([(&owned, borrowed)])).unwrap(), json);
            let read: BTreeMap<ProjectName, ProjectName> = serde_json::from_str(&json).unwrap();
            assert_eq!(read.get(borrowed), Some(&owned));
            let shown = format!("{text:8}|{text:?}");
            assert_eq!(format!("{owned:8}|{owned:?}"), shown);
            assert_eq!(format!("{borrowed:8}|{borrowed:?}"), shown);
        }
    }

    #[test]
    fn both_forms_are_ordered_and_hashed_like_the_text() {
        let all = HashSet::from(TEXTS.map(ProjectName::from));
        for one in TEXTS {
            assert!(all.contains(one) && all.contains(ProjectStr::new(one)), "{one}");
            for other in TEXTS {
                assert_eq!(ProjectName::from(one).cmp(&other.into()), one.cmp(other));
                assert_eq!(ProjectStr::new(one).cmp(ProjectStr::new(other)), one.cmp(other));
            }
        }
    }
}

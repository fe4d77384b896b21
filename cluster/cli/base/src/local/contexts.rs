//! The user's file of contexts: names for clusters, each with an address, a token and a project.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use blixard_api::ProjectName;
use blixard_text::Text;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::error::{CliError, code};

/// The context that always exists. It stands for the node of this host.
pub const DEFAULT: &str = "default";
/// Largest file in MiB.
const FILE_MIB_MAX: u64 = 16;

/// How to reach one cluster.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    /// Address of a node.
    pub host: String,
    /// API token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The project of commands that name none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectName>,
    /// Fields of later versions, which a change must keep.
    #[serde(flatten)]
    pub others: Map<String, Value>,
}

/// The content of the file.
#[derive(Default, Serialize, Deserialize)]
pub struct Contexts {
    /// The one that `context use` has chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    /// All except [`DEFAULT`], by name.
    #[serde(default, rename = "contexts")]
    pub added: BTreeMap<String, Saved>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

impl Contexts {
    /// Reads the user's file. Without one there are no contexts.
    pub fn read() -> Result<Self, CliError> {
        file().map_or_else(|| Ok(Self::default()), |path| Self::read_from(&path))
    }

    fn read_from(path: &Path) -> Result<Self, CliError> {
        // A service often has the HOME of another user, into which it may not look.
        if fs::symlink_metadata(path).is_err() {
            return Ok(Self::default());
        }
        let what = || format!("cannot read the contexts in {}", path.display());
        let text = blixard_text::read_file(path, FILE_MIB_MAX).and_then(Text::intact);
        let text = text.map_err(|error| CliError::local(what(), error))?;
        serde_json::from_str(&text).map_err(|error| CliError::Local {
            what: what(),
            // The text of the error could quote a token.
            source: io::Error::other(format!(
                "it is wrong at line {}, column {}",
                error.line(),
                error.column()
            )),
            suggestion: Some("correct or remove the file; --host and BLIXARD_HOST work without it".into()),
        })
    }

    /// Changes the user's file. Commands that run at the same time take turns.
    pub fn change<T>(change: impl FnOnce(&mut Self) -> Result<T, CliError>) -> Result<T, CliError> {
        let path = file().ok_or_else(|| CliError::Usage {
            message: "there is no folder for the file of contexts".into(),
            suggestion: "set HOME or XDG_CONFIG_HOME to an absolute path".into(),
        })?;
        // A link stays, and the file that it points to is replaced.
        let path = fs::canonicalize(&path).unwrap_or(path);
        let cannot = |error| CliError::local(format!("cannot write {}", path.display()), error);
        let parent = path.parent().unwrap_or(Path::new("/"));
        DirBuilder::new().recursive(true).mode(0o700).create(parent).map_err(cannot)?;
        let folder = File::open(parent).map_err(cannot)?;
        folder.lock().map_err(cannot)?;
        let mut contexts = Self::read_from(&path)?;
        let result = change(&mut contexts)?;
        let write = || {
            // A temporary file has the mode 0600 from its beginning.
            let mut new = tempfile::NamedTempFile::new_in(parent)?;
            serde_json::to_writer_pretty(&mut new, &contexts)?;
            new.write_all(b"\n")?;
            new.as_file().sync_all()?;
            new.persist(&path)?;
            folder.sync_all()
        };
        write().map_err(cannot)?;
        Ok(result)
    }

    /// The names of all contexts, beginning with [`DEFAULT`].
    pub fn names(&self) -> impl Iterator<Item = &str> {
        std::iter::once(DEFAULT).chain(self.added.keys().map(String::as_str))
    }

    /// The context with this name.
    pub fn get(&self, name: &str) -> Result<Saved, CliError> {
        if name == DEFAULT {
            return Ok(Saved { host: blixard_api::client::DEFAULT_HOST.into(), ..Saved::default() });
        }
        self.added.get(name).cloned().ok_or_else(|| CliError::Vm {
            message: format!(
                "there is no context {name:?}; the known ones are: {}",
                self.names().collect::<Vec<_>>().join(", ")
            ),
            suggestion: "blixard context ls; blixard context add NAME --host URL".into(),
            code: code::NOT_FOUND,
        })
    }
}

/// The path of the file, as the XDG Base Directory Specification defines it.
fn file() -> Option<PathBuf> {
    let folder = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let settings = folder("XDG_CONFIG_HOME").or_else(|| Some(folder("HOME")?.join(".config")))?;
    Some(settings.join("blixard/contexts.json"))
}

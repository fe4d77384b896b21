//! Builds the state of a chosen time from a series.

use std::fs::File;
use std::io;
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use openraft::EntryPayload;

use super::frames::Frames;
use super::moment;
use super::series::{self, BASE, Head, LOG, Series};
use crate::auth::secret_keys::{self, SecretKey};
use crate::codec::Reader;
use crate::snapshot_data::each_record;
use crate::state::State;
use crate::types::{Entry, LogId};
use crate::upgrade::levels;
use crate::vault::{Vault, VaultError};

const NEWER: &str = "a newer version has written it; install that version";

/// The files of a series, and the keys of their values.
pub struct Source {
    /// What messages call it.
    pub name: String,
    /// What the files contain.
    pub head: Head,
    /// The records with which the series begins.
    pub base: File,
    /// It may have more bytes than the head counts.
    pub log: File,
    /// They decrypt the values in both files.
    pub data_keys: Vec<SecretKey>,
}

/// Where a replay ends.
#[derive(Debug, Clone, Copy)]
pub enum Until {
    /// After the last entry that is not later than this time, or at the end.
    Time(Option<u64>),
    /// After the entry with this index.
    Revision(u64),
}

/// The state of a chosen time.
pub struct Replayed {
    /// The state.
    pub state: State,
    /// The time of its newest change, or of its base.
    pub at_ms: u64,
    pub(crate) last: LogId,
}

impl Series {
    /// Opens its files, with the keys in a node's folder.
    pub fn open(&self, state: &Path) -> anyhow::Result<Source> {
        let head = self.head.clone().map_err(|problem| anyhow!(problem))?;
        let data_keys = Vault::copied_keys(&self.path, state).map_err(|error| match error {
            VaultError::Locked(names) => anyhow!(
                "the backup {} needs the key {}; put it back into the folder {}",
                self.path.display(),
                names.join(" or "),
                secret_keys::FOLDER
            ),
            _ => anyhow!("{}: cannot read its keys", series::damaged(&self.path)),
        })?;
        let open = |name| {
            let opened = File::open(self.path.join(name));
            opened.with_context(|| format!("{}: cannot open its file {name:?}", series::damaged(&self.path)))
        };
        let name = self.path.display().to_string();
        Ok(Source { name, head, base: open(BASE)?, log: open(LOG)?, data_keys })
    }
}

impl Source {
    /// Checks all checksums. This blocks.
    pub fn verify(&self) -> anyhow::Result<()> {
        let Head { base_bytes, log_bytes, .. } = self.head;
        for mut frames in [Frames::new(&self.base, BASE, base_bytes), Frames::new(&self.log, LOG, log_bytes)]
        {
            while frames.read().with_context(|| format!("the backup {} is damaged", self.name))?.is_some() {}
        }
        Ok(())
    }

    /// Builds the state. This blocks.
    pub fn replay(&self, until: Until) -> anyhow::Result<Replayed> {
        let vault = Vault::for_reading(&self.data_keys);
        let refused = || format!("cannot restore the backup {}", self.name);
        let state = self.load_base(&vault).with_context(refused)?;
        let mut replayed = Replayed { state, at_ms: self.head.period.from_ms, last: self.head.base };
        if let Err(error) = self.apply_log(&vault, until, &mut replayed) {
            // Further entries may have the same time.
            let intact = replayed.at_ms.saturating_sub(1).max(self.head.period.from_ms);
            return Err(anyhow!("{error:#}; try --at {}", moment(intact)).context(refused()));
        }
        ensure!(levels::check(&replayed.state).is_ok(), "{}: {NEWER}", refused());
        Ok(replayed)
    }

    /// Builds the newest state that the intact part of the files gives. Returns whether that is all of it.
    pub fn replay_intact(&self) -> Option<(State, bool)> {
        let vault = Vault::for_reading(&self.data_keys);
        let state = self.load_base(&vault).ok()?;
        let mut replayed = Replayed { state, at_ms: self.head.period.from_ms, last: self.head.base };
        let is_whole = self.apply_log(&vault, Until::Time(None), &mut replayed).is_ok();
        Some((replayed.state, is_whole))
    }

    fn load_base(&self, vault: &Vault) -> anyhow::Result<State> {
        let mut state = State::begin(self.head.base.index);
        let mut frames = Frames::new(&self.base, BASE, self.head.base_bytes);
        while let Some(frame) = frames.read()? {
            each_record(&frame, |key, value| {
                let loaded = state.load(key, &vault.unseal(value)?);
                loaded.map_err(|error| io::Error::other(format!("{error}: {NEWER}")))
            })?;
        }
        state.loaded();
        ensure!(levels::check(&state).is_ok(), NEWER);
        Ok(state)
    }

    fn apply_log(&self, vault: &Vault, until: Until, replayed: &mut Replayed) -> anyhow::Result<()> {
        let (last_ms, revision) = match until {
            Until::Time(at_ms) => (at_ms.unwrap_or(u64::MAX), self.head.last.index),
            Until::Revision(revision) => (u64::MAX, revision),
        };
        let mut frames = Frames::new(&self.log, LOG, self.head.log_bytes);
        while replayed.last.index < revision {
            let frame = frames.read()?.with_context(|| format!("it lacks the entry {revision}"))?;
            let mut reader = Reader(&frame);
            while !reader.0.is_empty() && replayed.last.index < revision {
                let (at_ms, entry) = (reader.u64()?, reader.entry()?);
                if at_ms > last_ms {
                    return Ok(());
                }
                replayed.apply(vault, &entry)?;
                replayed.at_ms = at_ms;
            }
        }
        Ok(())
    }
}

impl Replayed {
    fn apply(&mut self, vault: &Vault, entry: &Entry) -> anyhow::Result<()> {
        let index = entry.log_id.index;
        ensure!(index == self.last.index + 1, "it lacks the entry after {}", self.last.index);
        if let EntryPayload::Normal(command) = &entry.payload {
            // The error of the parser could quote a value.
            let proposal = serde_json::from_slice(&vault.unseal(command.bytes())?).ok().context(NEWER)?;
            // The cluster has refused the same commands.
            self.state.apply(index, &proposal).ok();
            drop((self.state.take_changed(), self.state.take_removed(), self.state.take_audit_lines()));
        }
        self.state.advance(index);
        self.last = entry.log_id;
        Ok(())
    }
}

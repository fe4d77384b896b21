//! Reads and changes the kernel's packet filter with nft. Each call is one transaction.
//!
//! What was written last is remembered together with the kernel's generation number. While that number stays
//! the same, no other program has changed the filter. Then only the difference is written, so the cost of a
//! change does not grow with the number of nics. If the number has changed, the whole filter is written
//! again, which undoes changes by other programs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use blixard_netd_api::{NicId, Obstacle, Subnet};
use serde_json::Value;

pub use self::error::NftError;
use crate::arp;
use crate::example::example;
use crate::firewall::{Firewall, TABLE};
use crate::generation::{self, Generations};
use crate::others::{self, Chain, Opening};

mod error;
mod history;
mod tables;

/// Where distributions put nft, after the folders of `PATH`.
const FOLDERS: &str = "/usr/sbin:/sbin:/usr/bin:/usr/local/sbin:/run/current-system/sw/bin";
/// Longest part of an error text of nft that is passed on, in characters.
const ERROR_TEXT_MAX: usize = 400;
/// Parts of the messages of glibc and musl for temporary faults.
const TEMPORARY: [&str; 8] = [
    "Cannot allocate memory",
    "Out of memory",
    "No buffer space available",
    " busy",
    "temporarily unavailable",
    "Interrupted system call",
    "Too many open files",
    "No file descriptors available",
];

/// The packet filter of the kernel.
#[derive(Debug)]
pub struct Filter {
    generations: Generations,
    arp: arp::Entries,
    /// Ranges that no guest may reach.
    pub forbidden: Vec<Subnet>,
    /// The further tables, by name.
    tables: RefCell<BTreeMap<&'static str, tables::Written>>,
    history: RefCell<history::History>,
    /// What was written last.
    written: RefCell<Option<Firewall>>,
    /// The generation at which the kernel had that.
    written_at: Cell<Option<u32>>,
    /// Whether [`Self::apply`] has undone changes by other programs since the last [`Self::take_restored`].
    restored: Cell<bool>,
    /// The generation at which the filters of others let guests pass.
    admitted_at: Cell<Option<u32>>,
    /// The ports that the filters of others must admit for the mesh. `None` until netd has the routing.
    openings: RefCell<Option<Vec<Opening>>>,
}

impl Filter {
    /// Connects, in the network namespace of the calling thread. Later calls must come from threads in the
    /// same namespace.
    ///
    /// # Errors
    /// [`NftError::Connect`].
    pub fn connect() -> Result<Self, NftError> {
        let generations = Generations::connect().map_err(NftError::Connect)?;
        Ok(Self {
            generations,
            arp: arp::Entries::connect().map_err(NftError::Connect)?,
            forbidden: Vec::new(),
            tables: RefCell::default(),
            history: RefCell::new(history::History::open().map_err(NftError::Connect)?),
            written: RefCell::default(),
            written_at: Cell::default(),
            restored: Cell::default(),
            admitted_at: Cell::default(),
            openings: RefCell::default(),
        })
    }

    /// Our tables, if nothing has changed the filter since [`Self::apply`].
    pub fn known(&self) -> Option<Firewall> {
        let generation = self.generations.now()?;
        if self.written_at.get() == Some(generation) { self.written() } else { None }
    }

    /// Looks at what [`Self::apply`] wrote last. `None` if nothing was written yet.
    pub fn look<T>(&self, at: impl FnOnce(&Firewall) -> T) -> Option<T> {
        self.written.borrow().as_ref().map(at)
    }

    /// What [`Self::apply`] wrote last, even if something has changed it since.
    pub fn written(&self) -> Option<Firewall> {
        self.written.borrow().clone()
    }

    /// Reads our tables from the kernel.
    ///
    /// # Errors
    /// See [`NftError`].
    pub fn read(&self) -> Result<Firewall, NftError> {
        let bridge = list(&["table", "bridge", TABLE])?;
        let inet = list(&["table", "inet", TABLE])?;
        Ok(Firewall::read(bridge.as_ref(), inet.as_ref()))
    }

    /// Makes our tables equal to `wanted`, in one transaction.
    ///
    /// # Errors
    /// See [`NftError`].
    pub fn apply(&self, wanted: &Firewall) -> Result<(), NftError> {
        // NAT must not return before the outbound rules do.
        self.restore_tables()?;
        let now = self.generations.now();
        let unchanged = now.is_some() && self.written_at.get() == now;
        let text = match &*self.written.borrow() {
            Some(written) if unchanged && written == wanted => return Ok(()),
            Some(written) if unchanged => wanted.ruleset_after(written, &self.forbidden),
            _ => wanted.ruleset(&self.forbidden),
        };
        // After a failure the next call writes the whole filter.
        let at = self.change(&text).map_err(|mut error| {
            self.written_at.set(None);
            // An incremental update also fails if another program has just removed the tables.
            if let NftError::Refused { is_permanent, .. } = &mut error {
                *is_permanent &= !unchanged;
            }
            error
        })?;
        self.restored.set(self.restored.get() || (!unchanged && self.written.borrow().is_some()));
        *self.written.borrow_mut() = Some(wanted.clone());
        self.written_at.set(at);
        Ok(())
    }

    /// Whether [`Self::apply`] has written the whole filter again since the last call, because another
    /// program may have removed it.
    pub fn take_restored(&self) -> bool {
        self.restored.take()
    }

    /// Has the filters of other programs accept what guests send to the outside, see `others`; with `admit`
    /// false removes the rules for that.
    ///
    /// # Errors
    /// See [`NftError`]. The other filters were changed nevertheless.
    pub fn admit_guests(&self, admit: bool) -> Result<(), NftError> {
        // A host without networks forwards connections to the VMs of others.
        let admit = admit || self.has_openings();
        let now = self.generations.now();
        if admit && now.is_some() && self.admitted_at.get() == now {
            return Ok(());
        }
        // Also after a failure: only another change of the filter can help then.
        self.admitted_at.set(now.filter(|_| admit));
        let mut result = Ok(());
        for (chain, listing) in other_chains()? {
            let text = chain.commands(&listing, admit, self.openings.borrow().as_deref());
            if !text.is_empty() {
                result = result.and(self.change(&text).map(drop));
            }
        }
        result
    }

    /// Sets the ports that the next [`Self::admit_guests`] opens.
    pub(crate) fn set_openings(&self, openings: Vec<Opening>) {
        self.openings.replace(Some(openings));
        self.admitted_at.set(None);
    }

    pub(crate) fn has_openings(&self) -> bool {
        self.openings.borrow().as_ref().is_some_and(|openings| !openings.is_empty())
    }

    /// Deletes the entries that limit the ARP messages of a nic. A failure is only logged, because they also
    /// expire.
    pub(crate) fn forget_arp(&self, nic: &NicId) {
        let before = self.generations.now();
        match self.arp.delete(nic) {
            Ok(true) => {
                self.note_own_change(before);
            }
            Ok(false) => {}
            Err(error) => tracing::warn!(%nic, %error, "cannot delete the entries of a nic in the table arp"),
        }
    }

    /// Runs commands in one transaction. Returns the generation after it, if no other program has changed the
    /// filter meanwhile.
    fn change(&self, commands: &str) -> Result<Option<u32>, NftError> {
        let before = self.generations.now();
        let output = run(&["-f", "-"], commands.as_bytes())?;
        if !output.status.success() {
            return Err(refused("change the packet filter", &output));
        }
        Ok(self.note_own_change(before))
    }

    /// Notes a transaction that began at the generation `before`. Returns the same as [`Self::change`].
    fn note_own_change(&self, before: Option<u32>) -> Option<u32> {
        // Our change adds one to the generation, which skips zero. If it has grown by more, another program
        // has changed the filter too, and its content is unknown.
        let ours = before.map(generation::next);
        let after = self.generations.now().filter(|after| Some(*after) == ours);
        let tables = self.tables.borrow();
        for known_at in tables.values().map(|(_, at)| at).chain([&self.written_at, &self.admitted_at]) {
            if known_at.get() == before {
                known_at.set(after);
            }
        }
        self.catch_up();
        after
    }
}

/// Has the kernel load the modules that the packet filter needs, so that the first network does not wait for
/// them. Changes nothing else: nft only checks an example.
///
/// # Errors
/// See [`NftError`].
pub fn load_modules() -> Result<(), NftError> {
    let output = run(&["--check", "-f", "-"], example().ruleset(&[]).as_bytes())?;
    if output.status.success() { Ok(()) } else { Err(refused("check the packet filter", &output)) }
}

/// Lists the chains of other programs that drop what guests send to the outside, and that
/// [`Filter::admit_guests`] cannot or must not change.
///
/// # Errors
/// See [`NftError`].
pub fn obstacles() -> Result<Vec<Obstacle>, NftError> {
    let mut found = Vec::new();
    for (chain, listing) in other_chains()? {
        let blocks = if chain.is_of_firewalld() {
            let table = list(&["table", &chain.family, &chain.table])?;
            chain.drops(&listing) && !table.is_some_and(|table| others::has_zone(&table))
        } else {
            let text = chain.commands(&listing, true, None);
            !text.is_empty() && !run(&["--check", "-f", "-"], text.as_bytes())?.status.success()
        };
        if blocks {
            found.push(Obstacle { family: chain.family, table: chain.table, chain: chain.name });
        }
    }
    Ok(found)
}

/// The chains of other programs that decide about forwarded packets, with their listings.
fn other_chains() -> Result<Vec<(Chain, Value)>, NftError> {
    let chains = Chain::find(&list(&["chains"])?.unwrap_or_default());
    let mut found = Vec::with_capacity(chains.len());
    for mut chain in chains {
        // It may be gone by now.
        if let Some(listing) = list(&["chain", &chain.family, &chain.table, &chain.name])? {
            if let Some(name) = chain.last_jump(&listing)
                && let Some(last) = list(&["chain", &chain.family, &chain.table, &name])?
            {
                chain.ends_with(name, &last);
            }
            found.push((chain, listing));
        }
    }
    Ok(found)
}

/// Runs `nft -j list` with these arguments. `None` if there is no such thing.
pub(crate) fn list(what: &[&str]) -> Result<Option<Value>, NftError> {
    let output = run(&[&["-j", "list"], what].concat(), &[])?;
    if output.status.success() {
        return serde_json::from_slice(&output.stdout).map(Some).map_err(NftError::Listing);
    }
    let absent = String::from_utf8_lossy(&output.stderr).contains("No such file or directory");
    if absent { Ok(None) } else { Err(refused("list the packet filter", &output)) }
}

fn refused(operation: &'static str, output: &Output) -> NftError {
    let text = String::from_utf8_lossy(&output.stderr);
    // Other failures include a signal, and libraries that do not fit while the package is being upgraded.
    let is_rejection = output.status.code() == Some(1) && text.contains("Error:");
    let is_permanent = is_rejection && !TEMPORARY.iter().any(|fault| text.contains(fault));
    // nft underlines the wrong words in a line of its own.
    let has_words = |line: &&str| line.contains(char::is_alphanumeric);
    let lines: Vec<&str> = text.lines().map(str::trim).filter(has_words).collect();
    let text = if lines.is_empty() { output.status.to_string() } else { lines.join(" | ") };
    NftError::Refused { operation, text: text.chars().take(ERROR_TEXT_MAX).collect(), is_permanent }
}

fn run(arguments: &[&str], input: &[u8]) -> Result<Output, NftError> {
    let program = find().ok_or(NftError::Missing)?;
    let wrong = |source| NftError::Run { program: program.clone(), source };
    let mut child = Command::new(&program)
        .args(arguments)
        .env_clear()
        .env("LC_ALL", "C")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(wrong)?;
    let stdin = child.stdin.take();
    std::thread::scope(|scope| {
        // Written by another thread than the one that reads, so that a full pipe on one side does not block
        // the other.
        scope.spawn(move || stdin.map(|mut stdin| stdin.write_all(input)));
        child.wait_with_output()
    })
    .map_err(wrong)
}

fn find() -> Option<PathBuf> {
    let folders = [std::env::var_os("PATH").unwrap_or_default(), FOLDERS.into()].join(OsStr::new(":"));
    which::which_in_global("nft", Some(folders)).ok()?.find(|program| program.is_absolute())
}

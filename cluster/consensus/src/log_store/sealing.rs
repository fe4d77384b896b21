//! Passes the entries of the log through the vault.

use std::borrow::Cow;
use std::io;

use openraft::EntryPayload;

use crate::codec::{self, Reader};
use crate::types::{Command, Entry};
use crate::vault::Vault;

/// Turns an encoded entry into its stored form.
pub(super) fn seal(vault: &Vault, entry: &mut Vec<u8>) -> io::Result<()> {
    let Some(json) = codec::command_of(entry) else { return Ok(()) };
    vault.note_command(json);
    let Cow::Owned(sealed) = vault.seal(json)? else { return Ok(()) };
    codec::replace_command(entry, &sealed)
}

/// Reads a stored entry.
pub(super) fn decode(vault: &Vault, stored: &[u8]) -> io::Result<Entry> {
    let mut entry = Reader(stored).entry()?;
    if let Some(Cow::Owned(json)) = codec::command_of(stored).map(|it| vault.unseal(it)).transpose()? {
        entry.payload = EntryPayload::Normal(Command::from_bytes(&json));
    }
    Ok(entry)
}

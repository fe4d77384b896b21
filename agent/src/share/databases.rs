//! Recognizes the files of databases that rely on file locks. Pure.

/// How much of a file [`has_header`] needs.
pub const HEADER_BYTES: usize = 28;
/// Offset and bytes of the signatures of SQLite, DuckDB, bbolt, LMDB 0.9 and LMDB 1.0.
const SIGNATURES: [(usize, &[u8]); 5] = [
    (0, b"SQLite format 3\0"),
    (8, b"DUCK"),
    (16, b"\xED\xDA\x0C\xED"),
    (16, b"\xDE\xC0\xEF\xBE"),
    (24, b"\xDE\xC0\xEF\xBE"),
];
/// A new or encrypted database has no signature. SQLite writes to the last two even if it only reads.
const ENDINGS: [&str; 8] = [".db", ".db3", ".sqlite", ".sqlite3", ".duckdb", ".mdb", "-wal", "-shm"];
/// The files with which LevelDB, RocksDB, MySQL, MariaDB and MongoDB lock their folders.
const NAMES: [&str; 4] = ["LOCK", "ibdata1", "aria_log_control", "WiredTiger.lock"];

pub fn locks_folder(name: &str) -> bool {
    NAMES.contains(&name)
}

pub fn has_name(name: &str) -> bool {
    locks_folder(name) || ENDINGS.iter().any(|ending| name.ends_with(ending))
}

pub fn has_header(header: &[u8]) -> bool {
    SIGNATURES.iter().any(|(offset, bytes)| header.get(*offset..).is_some_and(|rest| rest.starts_with(bytes)))
}

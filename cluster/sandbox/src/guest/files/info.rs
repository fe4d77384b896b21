//! The SDKs' view of files.

use std::collections::BTreeMap;

use axum::BoxError;
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use blixard_api::moment;
use blixard_files::{Entry, Kind, List};
use serde::Serialize;

/// The metadata of a file is in the extended attributes with this prefix, as in E2B.
pub const METADATA_PREFIX: &str = "user.e2b.";
/// The first time that a Protobuf timestamp can have, in milliseconds: the year 1.
const EARLIEST_MS: i64 = -62_135_596_800_000;
/// The length in bytes from which a part of a list is sent.
const PIECE_BYTES: usize = 32 << 10;

/// The path that the guest gets. An empty one is the default folder.
pub fn guest_path(path: &str) -> &str {
    if path.is_empty() { "." } else { path }
}

/// `filesystem.EntryInfo`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Info {
    name: String,
    r#type: &'static str,
    path: String,
    size: u64,
    mode: u32,
    permissions: String,
    owner: String,
    group: String,
    modified_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    symlink_target: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_symlink: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
}

impl From<Entry> for Info {
    fn from(entry: Entry) -> Self {
        Self {
            name: entry.name().into(),
            r#type: match entry.final_kind() {
                Kind::File => "FILE_TYPE_FILE",
                Kind::Folder => "FILE_TYPE_DIRECTORY",
                Kind::Link => "FILE_TYPE_SYMLINK",
                Kind::Other => "FILE_TYPE_UNSPECIFIED",
            },
            permissions: entry.permissions(),
            metadata: metadata(&entry),
            size: entry.bytes,
            mode: entry.mode & 0o777,
            modified_time: format!("{:.3}Z", moment::utc(entry.modified_ms.max(EARLIEST_MS))),
            is_symlink: entry.kind == Kind::Link,
            symlink_target: entry.link.map(|link| link.target),
            path: entry.path,
            owner: entry.user,
            group: entry.group,
        }
    }
}

/// A message whose only field is a list. It streams, so that long lists do not add up in the gateway's
/// memory.
pub fn list_response<T, M>(field: &str, list: List<T>, message: fn(T) -> M) -> Response
where
    T: Send + 'static,
    M: Serialize + 'static,
{
    let start = Some((list, format!("{{\"{field}\":[").into_bytes(), ""));
    let pieces = futures::stream::try_unfold(start, move |state| async move {
        let Some((mut list, mut piece, mut comma)) = state else { return Ok::<_, BoxError>(None) };
        while let Some(item) = list.next().await? {
            piece.extend(std::mem::replace(&mut comma, ",").bytes());
            serde_json::to_writer(&mut piece, &message(item))?;
            if piece.len() >= PIECE_BYTES {
                return Ok(Some((piece, Some((list, vec![], comma)))));
            }
        }
        piece.extend(b"]}");
        Ok(Some((piece, None)))
    });
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(pieces)).into_response()
}

/// The metadata of a file.
pub fn metadata(entry: &Entry) -> BTreeMap<String, String> {
    let all = entry.attributes.iter();
    all.filter_map(|(name, value)| Some((name.strip_prefix(METADATA_PREFIX)?.into(), value.clone())))
        .collect()
}

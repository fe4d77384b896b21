//! The built files of the web console, and the responses that serve them. Node and command line use this
//! crate, so both send the same files under the same policy.

#![forbid(unsafe_code)]

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::sync::OnceLock;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Method, Response, StatusCode};

/// The path of the first page. All other paths of the console begin with it.
pub const ROOT: &str = "/ui/";

/// Scripts come only from the console's own files, and Trusted Types forbid each DOM call that parses markup.
/// The terminal needs inline styles. They cannot send data away, because nothing loads from other origins.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

const HEADERS: [(&str, &str); 7] = [
    ("content-security-policy", POLICY),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    // The names of the files stay the same in an upgrade.
    ("cache-control", "no-cache"),
    ("vary", "accept-encoding"),
];

struct File {
    name: &'static str,
    media: &'static str,
    content: &'static [u8],
    /// Its `ETag` and its compressed content, from the first request on.
    prepared: OnceLock<(String, Option<Bytes>)>,
}

macro_rules! file {
    ($name:literal, $media:literal) => {
        File {
            name: $name,
            media: $media,
            content: include_bytes!(concat!("../dist/", $name)),
            prepared: OnceLock::new(),
        }
    };
}

static PAGE: File = file!("index.html", "text/html; charset=utf-8");
static ASSETS: [File; 4] = [
    file!("app.js", "text/javascript; charset=utf-8"),
    file!("app.css", "text/css; charset=utf-8"),
    file!("icon.svg", "image/svg+xml"),
    file!("licences.txt", "text/plain; charset=utf-8"),
];

/// The response to a request, if it is one for the console. It needs no rights, because the files are the
/// same for all clusters.
pub fn respond(method: &Method, path: &str, headers: &HeaderMap) -> Option<Response<Bytes>> {
    if ![Method::GET, Method::HEAD].contains(method) {
        return None;
    }
    if path == "/ui" || (path == "/" && lists(headers, header::ACCEPT, "text/html")) {
        let redirect = Response::builder().status(StatusCode::FOUND).header(header::LOCATION, ROOT);
        return redirect.body(Bytes::new()).ok();
    }
    let name = path.strip_prefix(ROOT)?;
    // Each view has a path, and the script finds the view.
    let file = ASSETS.iter().find(|file| file.name == name).unwrap_or(&PAGE);
    let (tag, compressed) = file.prepared.get_or_init(|| prepare(file.content));
    let mut response = Response::builder().header(header::ETAG, tag).header(header::CONTENT_TYPE, file.media);
    for (name, value) in HEADERS {
        response = response.header(name, HeaderValue::from_static(value));
    }
    let response = match compressed.clone().filter(|_| lists(headers, header::ACCEPT_ENCODING, "gzip")) {
        _ if lists(headers, header::IF_NONE_MATCH, tag) => {
            response.status(StatusCode::NOT_MODIFIED).body(Bytes::new())
        }
        Some(compressed) => response.header(header::CONTENT_ENCODING, "gzip").body(compressed),
        None => response.body(Bytes::from_static(file.content)),
    };
    response.ok()
}

/// Whether a header has this item without parameters.
fn lists(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|list| list.split(',')).any(|item| item.trim() == wanted)
}

fn prepare(content: &[u8]) -> (String, Option<Bytes>) {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    let compressed = encoder.write_all(content).and_then(|()| encoder.finish());
    // The tag is weak, because it stands for both encodings.
    (format!("W/\"{:x}\"", hasher.finish()), compressed.ok().map(Bytes::from))
}

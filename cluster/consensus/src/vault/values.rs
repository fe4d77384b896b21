//! Finds the values that must be encrypted in the JSON of an entry, a record or a list of changes.
//!
//! They are found by the names of their fields, so a new record that contains a `VmSpec` needs no code here.
//! The JSON is that of `serde_json`, without white space.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::LazyLock;

use blixard_api::annotations::SANDBOX;
use memchr::memmem::{self, Finder};

/// JSON without any of these has no such value. That is true for most entries.
static SIGNS: LazyLock<[Finder<'static>; 5]> = LazyLock::new(|| {
    [r#""env":{""#, r#""cloud_init":{""#, r#""content":""#, r#""body":""#, QUOTED_ENV].map(Finder::new)
});
/// The variables in JSON that is itself a text.
const QUOTED_ENV: &str = r#"\"env\":{"#;

/// The places of the values, in order and without their quotes.
pub(super) fn find(json: &[u8]) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    if !SIGNS.iter().any(|sign| sign.find(json).is_some()) {
        return found;
    }
    let (mut path, mut variables, mut at) = (Vec::<&[u8]>::with_capacity(16), Variables::default(), 0);
    while let Some(byte) = json.get(at) {
        at += 1;
        match byte {
            b'{' => {
                variables.has_spec |= matches!(path.as_slice(), [.., b"spec", b"env"]);
                path.push(b"");
            }
            b'}' => drop(path.pop()),
            b'"' => {
                let place = at..end_of_string(json, at);
                let Some(text) = json.get(place.clone()) else { break };
                at = place.end + 1;
                if let (Some(b':'), Some(name)) = (json.get(at), path.last_mut()) {
                    *name = text;
                } else if variables.is_confidential(&path, text) {
                    found.push(place);
                }
            }
            _ => {}
        }
    }
    found
}

fn end_of_string(json: &[u8], mut at: usize) -> usize {
    loop {
        match json.get(at) {
            None | Some(b'"') => return at,
            Some(b'\\') => at += 2,
            Some(_) => at += 1,
        }
    }
}

/// The variables that users have set in the part that was read.
#[derive(Default)]
struct Variables<'a> {
    has_spec: bool,
    names: BTreeSet<&'a [u8]>,
}

impl<'a> Variables<'a> {
    /// `path` has the names of the fields that lead to the text.
    fn is_confidential(&mut self, path: &[&'a [u8]], text: &[u8]) -> bool {
        match path {
            // The variables of an image are as readable as its files. `inactive` has services by name.
            [.., b"config" | b"inactive", b"env", _] => false,
            // Workloads and health checks follow their spec, and also have the variables of the image.
            [.., b"workload" | b"command", b"env", name] => !self.has_spec || self.names.contains(name),
            [.., b"env", name] => {
                self.names.insert(*name);
                true
            }
            [.., b"spec", b"cloud_init", _] => true,
            // A sandbox that continues from a snapshot has variables that its guest was not started with.
            [.., b"annotations", key] if *key == SANDBOX.as_bytes() => {
                memmem::find(text, QUOTED_ENV.as_bytes()).is_some()
            }
            // A revision of an application is a text of the client.
            [.., b"applied" | b"revision" | b"target" | b"keep", b"content"] => true,
            [.., b"keep_response" | b"response", b"body"] => memmem::find(text, br#"\"spec\":"#).is_some(),
            _ => false,
        }
    }
}

//! Pulls from a real registry, and from small servers with faults that a real one does not show.

mod cache;
mod documents;
mod faults;
mod login;
mod network;
mod proxy;
mod real;
mod server;

use std::path::Path;
use std::sync::Mutex;

use hyper::body::Bytes;
use serde_json::json;

use crate::file::digest_of;
use crate::{Progress, Registries, RegistryError, Settings, Wanted};

/// An image for one platform, with layers that are only bytes: the client does not read them.
struct Image {
    config: Bytes,
    layers: Vec<Bytes>,
    manifest: Bytes,
}

impl Image {
    fn new(architecture: &str, layers: &[usize]) -> Self {
        let config = Bytes::from(json!({ "os": "linux", "architecture": architecture }).to_string());
        let layers: Vec<Bytes> = layers
            .iter()
            .map(|size| (0..*size).map(|i| u8::try_from(i * (size + i / 251) % 256).unwrap()).collect())
            .collect();
        let blob = |kind: &str, bytes: &Bytes| json!({ "mediaType": kind, "digest": digest_of(bytes), "size": bytes.len() });
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.docker.distribution.manifest.v2+json",
            "config": blob("application/vnd.docker.container.image.v1+json", &config),
            "layers": layers
                .iter()
                .map(|layer| blob("application/vnd.docker.image.rootfs.diff.tar.gzip", layer))
                .collect::<Vec<_>>(),
        });
        Self { config, layers, manifest: manifest.to_string().into() }
    }

    fn blobs(&self) -> impl Iterator<Item = &Bytes> {
        self.layers.iter().chain([&self.config])
    }

    fn bytes(&self) -> u64 {
        self.layers.iter().map(|layer| layer.len() as u64).sum()
    }

    /// Checks that `folder` is an OCI layout with exactly this image.
    fn assert_in(&self, folder: &Path) {
        let blob = |digest: &str| {
            std::fs::read(folder.join("blobs/sha256").join(digest.strip_prefix("sha256:").unwrap())).unwrap()
        };
        let index: serde_json::Value =
            serde_json::from_slice(&std::fs::read(folder.join("index.json")).unwrap()).unwrap();
        assert_eq!(index["manifests"].as_array().unwrap().len(), 1);
        assert_eq!(blob(index["manifests"][0]["digest"].as_str().unwrap()), self.manifest);
        for bytes in self.blobs() {
            assert!(blob(&digest_of(bytes)) == *bytes, "a blob differs");
        }
        let files = std::fs::read_dir(folder.join("blobs/sha256")).unwrap().count();
        assert_eq!(files, self.layers.len() + 2);
        assert!(folder.join("oci-layout").is_file());
    }
}

fn registries(settings: &Settings) -> Registries {
    Registries::new(settings).unwrap()
}

fn wanted(name: &str) -> Wanted {
    Wanted {
        reference: name.parse().unwrap(),
        platform: None,
        credentials: None,
        local: true,
        confined: false,
        free_bytes: 0,
    }
}

/// Resolves and downloads. Returns the last progress.
async fn pull(
    registries: &Registries,
    wanted: &Wanted,
    folder: &Path,
) -> Result<Option<Progress>, RegistryError> {
    let last = Mutex::new(None);
    let image = registries.resolve(wanted).await?;
    registries.download(wanted, &image, folder, &|progress| *last.lock().unwrap() = Some(progress)).await?;
    Ok(last.into_inner().unwrap())
}

/// Whether this user may mount in a user namespace. Ubuntu's AppArmor rules allow that only to root.
fn has_namespaces() -> bool {
    let tried = std::process::Command::new("unshare").args(["--map-root-user", "--mount", "true"]).output();
    tried.unwrap().status.success()
}

/// Runs the calling test again in a process of its own, behind the command `wrapper`. Returns true in that
/// process, and false in the first one after the test has passed.
fn is_wrapped(wrapper: &[&str]) -> bool {
    const MARK: &str = "BLIXARD_TEST_WRAPPED";
    if std::env::var_os(MARK).is_some() {
        return true;
    }
    let mut command = std::process::Command::new(wrapper[0]);
    command.args(&wrapper[1..]).arg(std::env::current_exe().unwrap()).env(MARK, "1");
    let output = command.args(["--exact", std::thread::current().name().unwrap()]).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success() && text.contains(" 1 passed"), "{text}");
    false
}

//! Debian's `docker-registry` with TLS and a password.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use blixard_api::image::Credentials;
use blixard_http_client::{Reach, Url};
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION};
use hyper::{Method, Response};
use serde_json::json;
use tempfile::{TempDir, tempdir};

use super::{Image, is_wrapped, pull, registries, wanted};
use crate::client::Call;
use crate::file::digest_of;
use crate::{Cache, Kind, Progress, Registries, Settings};

/// `ann` with the password `secret`.
const HTPASSWD: &str = "ann:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\n";
const BASIC: &str = "Basic YW5uOnNlY3JldA==";

struct Registry {
    process: Child,
    name: String,
    folder: TempDir,
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Registry {
    /// `None` if the program is not installed.
    fn start() -> Option<Self> {
        Self::start_with(|folder| {
            let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
            std::fs::write(folder.join("cert.pem"), identity.cert.pem()).unwrap();
            std::fs::write(folder.join("key.pem"), identity.signing_key.serialize_pem()).unwrap();
        })
    }

    /// `certify` writes `cert.pem` and `key.pem` into a folder.
    fn start_with(certify: impl FnOnce(&Path)) -> Option<Self> {
        let Some(program) = ["/usr/bin", "/usr/local/bin"]
            .map(|folder| Path::new(folder).join("docker-registry"))
            .into_iter()
            .find(|path| path.exists())
        else {
            blixard_needs::missing("the program docker-registry");
            return None;
        };
        let folder = tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        certify(folder.path());
        std::fs::write(path("htpasswd"), HTPASSWD).unwrap();
        // The port is free again once the listener is gone.
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        // JSON is YAML.
        let config = json!({
            "version": 0.1,
            "log": { "level": "error", "accesslog": { "disabled": true } },
            "storage": { "filesystem": { "rootdirectory": path("data") } },
            "auth": { "htpasswd": { "realm": "test", "path": path("htpasswd") } },
            "http": {
                "addr": address.to_string(),
                "tls": { "certificate": path("cert.pem"), "key": path("key.pem") },
            },
        });
        std::fs::write(path("config.yml"), config.to_string()).unwrap();
        let mut process = Command::new(program)
            .arg("serve")
            .arg(path("config.yml"))
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(path("log")).unwrap())
            .spawn()
            .unwrap();
        let started = Instant::now();
        while std::net::TcpStream::connect(address).is_err() {
            let is_alive =
                process.try_wait().unwrap().is_none() && started.elapsed() < Duration::from_secs(20);
            assert!(is_alive, "{}", std::fs::read_to_string(path("log")).unwrap());
            std::thread::sleep(Duration::from_millis(10));
        }
        Some(Self { process, name: format!("localhost:{}", address.port()), folder })
    }

    fn authority(&self) -> PathBuf {
        self.folder.path().join("cert.pem")
    }

    /// Sends an upload with this crate's own client.
    async fn send(
        &self,
        registries: &Registries,
        method: Method,
        url: &str,
        kind: &str,
        body: Bytes,
    ) -> Response<()> {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, kind.parse().unwrap());
        let url = Url::parse(&format!("https://{}/", self.name)).unwrap().follow(url).unwrap();
        let authorization = Some(HeaderValue::from_static(BASIC));
        let call = Call {
            url: url.clone(),
            method,
            headers,
            authorization,
            body,
            patience: Duration::from_secs(30),
        };
        let reach = Reach { local: true, private: true, plain: false };
        let (head, body) = registries.client.send(call, reach, &[]).await.unwrap().response.into_parts();
        let body = registries.client.read(&url, body, 1 << 20).await.unwrap();
        assert!(head.status.is_success(), "{url:?} {head:?} {body:?}");
        Response::from_parts(head, ())
    }

    async fn push(&self, registries: &Registries, image: &Image, tag: &str) {
        for blob in image.blobs() {
            let octets = "application/octet-stream";
            let start =
                self.send(registries, Method::POST, "/v2/team/app/blobs/uploads/", octets, Bytes::new());
            let location = start.await.headers()[LOCATION].to_str().unwrap().to_owned();
            let url = format!("{location}&digest={}", digest_of(blob));
            self.send(registries, Method::PUT, &url, octets, blob.clone()).await;
        }
        let kind = "application/vnd.docker.distribution.manifest.v2+json";
        let url = format!("/v2/team/app/manifests/{tag}");
        self.send(registries, Method::PUT, &url, kind, image.manifest.clone()).await;
    }
}

#[tokio::test]
async fn an_image_for_this_platform_is_pulled_from_a_registry_with_tls_and_a_password() {
    let Some(registry) = Registry::start() else { return };
    let trusting = registries(&Settings { ca_files: vec![registry.authority()], ..Settings::default() });
    let images = [Image::new("arm64", &[20]), Image::new("amd64", &[3_000_000, 70_000, 0, 5, 6, 7])];
    let mut entries = Vec::new();
    for (image, architecture) in images.iter().zip(["arm64", "amd64"]) {
        registry.push(&trusting, image, architecture).await;
        entries.push(json!({
            "mediaType": "application/vnd.docker.distribution.manifest.v2+json",
            "digest": digest_of(&image.manifest),
            "size": image.manifest.len(),
            "platform": { "os": "linux", "architecture": architecture },
        }));
    }
    let kind = "application/vnd.docker.distribution.manifest.list.v2+json";
    let list = json!({ "schemaVersion": 2, "mediaType": kind, "manifests": entries }).to_string();
    registry.send(&trusting, Method::PUT, "/v2/team/app/manifests/1.0", kind, list.into()).await;

    let name = format!("{}/team/app:1.0", registry.name);
    let mut ann = wanted(&name);
    let password =
        |password: &str| Some(Credentials::Password { username: "ann".into(), password: password.into() });
    ann.credentials = password("secret");
    let (folder, image) = (tempdir().unwrap(), &images[1]);
    let last = pull(&trusting, &ann, folder.path()).await.unwrap();
    image.assert_in(folder.path());
    assert_eq!(last, Some(Progress { received_bytes: image.bytes(), total_bytes: image.bytes() }));

    // A second call continues what the first one left.
    let layer =
        folder.path().join("blobs/sha256").join(digest_of(&image.layers[0]).trim_start_matches("sha256:"));
    std::fs::File::options().write(true).open(layer).unwrap().set_len(1_000_000).unwrap();
    pull(&trusting, &ann, folder.path()).await.unwrap();
    image.assert_in(folder.path());

    // The refusals below also apply to an image that is in the cache.
    let cache = tempdir().unwrap();
    let trusting = trusting.with_cache(Cache::open(cache.path()).ok());
    pull(&trusting, &ann, tempdir().unwrap().path()).await.unwrap();
    // After this, only the cache has the right bytes of the layer.
    let hex = digest_of(&image.layers[0]).replace("sha256:", "");
    let stored = format!("data/docker/registry/v2/blobs/sha256/{hex:.2}/{hex}/data");
    std::fs::write(registry.folder.path().join(stored), vec![0; image.layers[0].len()]).unwrap();
    let folder = tempdir().unwrap();
    pull(&trusting, &ann, folder.path()).await.unwrap();
    image.assert_in(folder.path());

    let mut wrong_password = ann.clone();
    wrong_password.credentials = password("wrong");
    let mut unknown_tag = ann.clone();
    unknown_tag.reference.tag = Some("2.0".into());
    let mut from_elsewhere = ann.clone();
    from_elsewhere.local = false;
    for (case, kind) in [
        (wrong_password, Kind::Denied),
        (wanted(&name), Kind::NotFound),
        (unknown_tag, Kind::NotFound),
        (from_elsewhere, Kind::NotAllowed),
    ] {
        let error = trusting.resolve(&case).await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
        assert!(error.suggestion().is_some(), "{error}");
    }
    let error = registries(&Settings::default()).resolve(&ann).await.unwrap_err();
    assert!(error.to_string().contains("certificate is not trusted"), "{error}");
}

/// Creates a certificate with a key on this curve.
fn openssl(folder: &Path, curve: &str, options: &str) {
    let all = format!("req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:{curve} {options}");
    let output = Command::new("openssl").args(all.split(' ')).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

const SERVER: &str = "-keyout key.pem -out cert.pem -subj /CN=localhost -addext subjectAltName=DNS:localhost";

/// A registry whose authority, `ca.pem`, has a key on this curve and signs with this hash.
fn with_authority(curve: &str, hash: &str) -> Option<Registry> {
    Registry::start_with(|folder| {
        openssl(folder, curve, "-keyout ca.key -out ca.pem -subj /CN=authority");
        let signed = "-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE";
        openssl(folder, "P-256", &format!("{SERVER} {signed} -{hash}"));
    })
}

#[tokio::test]
async fn authorities_and_self_signed_certificates_are_trusted_once_they_are_in_the_store_of_the_host() {
    if !blixard_needs::program("docker-registry") || !blixard_needs::program("openssl") {
        return;
    }
    let store = tempfile::NamedTempFile::new().unwrap();
    if !is_wrapped(&["env", "-u", "SSL_CERT_DIR", &format!("SSL_CERT_FILE={}", store.path().display())]) {
        return;
    }
    let registries = registries(&Settings::default());
    let self_signed = Registry::start_with(|folder| openssl(folder, "P-256", SERVER));
    for (registry, file) in [(with_authority("P-384", "sha384"), "ca.pem"), (self_signed, "cert.pem")] {
        let Some(registry) = registry else { return };
        let wanted = wanted(&format!("{}/app", registry.name));
        let error = registries.resolve(&wanted).await.unwrap_err();
        assert!(error.to_string().contains("certificate is not trusted"), "{error}");
        std::fs::copy(registry.folder.path().join(file), std::env::var("SSL_CERT_FILE").unwrap()).unwrap();
        let error = registries.resolve(&wanted).await.unwrap_err();
        assert!(error.to_string().contains("only users who log in"), "{error}");
    }
}

#[tokio::test]
async fn an_unsupported_key_type_is_named_with_those_that_work() {
    if !blixard_needs::program("docker-registry") || !blixard_needs::program("openssl") {
        return;
    }
    for (registry, file, cause) in [
        (with_authority("P-521", "sha256"), "ca.pem", "P-521"),
        (with_authority("P-521", "sha512"), "ca.pem", "P-521"),
        (Registry::start_with(|folder| openssl(folder, "P-521", SERVER)), "cert.pem", "HandshakeFailure"),
    ] {
        let Some(registry) = registry else { return };
        let settings = Settings { ca_files: vec![registry.folder.path().join(file)], ..Settings::default() };
        let error =
            registries(&settings).resolve(&wanted(&format!("{}/app", registry.name))).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
        assert!(error.suggestion().unwrap().contains("P-384"), "{error:?}");
    }
}

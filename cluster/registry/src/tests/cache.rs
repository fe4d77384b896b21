//! What later pulls reuse, and who may reuse it.

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use hyper::body::Bytes;
use serde_json::json;
use tempfile::{TempDir, tempdir};

use super::faults::redirect;
use super::server::{Reply, Seen, Server, closed, part_of, reply, slowly};
use super::{Image, is_wrapped, pull, registries, wanted};
use crate::file::digest_of;
use crate::{Cache, Kind, Registries, RegistryError, Settings};

const BASE: usize = 300_000;
/// All layers of these tests.
static BLOBS: LazyLock<Image> = LazyLock::new(|| Image::new("amd64", &[10, 20, BASE, BASE + 1, BASE + 2]));

/// A client with a cache.
struct Puller {
    registries: Registries,
    cache: Cache,
    folder: TempDir,
}

impl Puller {
    fn new() -> Self {
        let folder = tempdir().unwrap();
        let cache = Cache::open(folder.path()).unwrap();
        Self { registries: registries(&Settings::default()).with_cache(Some(cache.clone())), cache, folder }
    }

    /// Pulls the image with layers of these sizes from [`serve`], and checks it.
    async fn pull(&self, server: &Server, repository: &str, layers: &[usize]) -> Result<(), RegistryError> {
        let tag = layers.iter().map(usize::to_string).collect::<Vec<_>>().join("-");
        let (wanted, folder) = (wanted(&format!("{}/{repository}:{tag}", server.name)), tempdir().unwrap());
        pull(&self.registries, &wanted, folder.path()).await?;
        Image::new("amd64", layers).assert_in(folder.path());
        Ok(())
    }

    fn files(&self) -> Vec<PathBuf> {
        fs::read_dir(&self.folder).unwrap().map(|file| file.unwrap().path()).collect()
    }

    /// The sizes of the large files in the cache.
    fn layers(&self) -> Vec<usize> {
        let sizes = self.files().into_iter().map(|file| fs::read(file).unwrap().len());
        let mut sizes: Vec<_> = sizes.filter(|size| *size > 10_000).collect();
        sizes.sort_unstable();
        sizes
    }

    async fn until_a_layer_has_begun(&self) {
        while self.layers().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

fn document(bytes: Bytes) -> Reply {
    reply(200, &[("docker-content-digest", &digest_of(&bytes))], bytes)
}

/// A registry whose tags list the sizes of the layers.
fn serve(seen: &Seen) -> Reply {
    let Some((_, tag)) = seen.path.split_once("/manifests/") else {
        return BLOBS.reply(seen);
    };
    let layers: Vec<usize> = tag.split('-').map(|size| size.parse().unwrap()).collect();
    document(Image::new("amd64", &layers).manifest)
}

fn layer(size: usize) -> Bytes {
    BLOBS.layers.iter().find(|layer| layer.len() == size).unwrap().clone()
}

fn is_layer(seen: &Seen, size: usize) -> bool {
    seen.path.ends_with(&digest_of(&layer(size)))
}

/// How often a layer was downloaded from its first byte.
fn downloads(server: &Server, size: usize) -> usize {
    server.seen(&digest_of(&layer(size))).iter().filter(|seen| !seen.is_head && seen.range.is_none()).count()
}

#[tokio::test]
async fn a_tag_is_checked_with_head_and_its_documents_are_downloaded_only_when_it_has_moved() {
    let manifests = [10, 20].map(|size| Image::new("amd64", &[size]).manifest);
    let [old, new] = manifests.each_ref().map(|manifest| digest_of(manifest));
    let server = Server::start(move |seen, number| {
        let by_digest = manifests.iter().find(|manifest| seen.path.ends_with(&digest_of(manifest)));
        let platform = json!({"os": "linux", "architecture": "amd64"});
        let entry = json!({"digest": digest_of(&manifests[usize::from(number > 2)]), "platform": platform});
        document(by_digest.cloned().unwrap_or_else(|| json!({"manifests": [entry]}).to_string().into()))
    })
    .await;
    let (puller, wanted) = (Puller::new(), wanted(&format!("{}/app", server.name)));
    for (digest, gets) in [(&old, 2), (&old, 2), (&new, 4), (&new, 4)] {
        assert_eq!(puller.registries.resolve(&wanted).await.unwrap().digest, *digest);
        assert_eq!(server.seen("").iter().filter(|seen| !seen.is_head).count(), gets);
    }
}

#[tokio::test]
async fn tags_and_repositories_share_a_layer_also_at_registries_without_a_usable_head() {
    let heads: [fn(&Seen) -> Reply; 5] =
        [serve, |_| reply(405, &[], ""), |_| reply(404, &[], ""), |_| reply(200, &[], ""), |_| closed()];
    for head in heads {
        let server = Server::start(move |seen, _| if seen.is_head { head(seen) } else { serve(seen) }).await;
        let puller = Puller::new();
        for (repository, top) in [("app", 10), ("app", 20), ("app", 10), ("other", 20)] {
            puller.pull(&server, repository, &[BASE, top]).await.unwrap();
        }
        assert_eq!([BASE, 10, 20].map(|size| downloads(&server, size)), [1, 1, 1]);
    }
}

#[tokio::test]
async fn concurrent_pulls_download_a_layer_once_and_outlast_an_eviction() {
    let server = Server::start(|seen, _| match is_layer(seen, BASE) && !seen.is_head {
        true => slowly(&layer(BASE), 1 << 16, Duration::from_millis(200)),
        false => serve(seen),
    })
    .await;
    let puller = Puller::new();
    let evict = async {
        puller.until_a_layer_has_begun().await;
        puller.cache.clear();
        Ok(())
    };
    let (one, two) = (puller.pull(&server, "app", &[BASE, 10]), puller.pull(&server, "app", &[BASE, 20]));
    tokio::try_join!(one, two, evict).unwrap();
    assert_eq!(downloads(&server, BASE), 1);
}

#[tokio::test]
async fn a_cancelled_pull_is_continued() {
    let server = Server::start(|seen, number| match is_layer(seen, BASE) && number == 1 {
        true => part_of(&layer(BASE), 200_000, false),
        false => serve(seen),
    })
    .await;
    let puller = Puller::new();
    tokio::select! {
        ended = puller.pull(&server, "app", &[BASE]) => panic!("{ended:?}"),
        () = puller.until_a_layer_has_begun() => {}
    }
    puller.pull(&server, "app", &[BASE]).await.unwrap();
    assert_eq!(downloads(&server, BASE), 1);
}

#[tokio::test]
async fn finished_layers_stay_when_the_last_one_fails() {
    let puller = Arc::new(Puller::new());
    let watched = Arc::clone(&puller);
    let server = Server::start(move |seen, _| match is_layer(seen, 10) && seen.path.contains("/broken/") {
        true if watched.layers() == [BASE] => reply(404, &[], ""),
        true => reply(503, &[], ""),
        false => serve(seen),
    })
    .await;
    puller.pull(&server, "broken", &[BASE, 10]).await.unwrap_err();
    puller.pull(&server, "app", &[BASE, 10]).await.unwrap();
    assert_eq!(downloads(&server, BASE), 1);
}

#[tokio::test]
async fn a_damaged_or_deleted_cache_is_filled_again() {
    let (server, puller) = (Server::start(|seen, _| serve(seen)).await, Puller::new());
    puller.pull(&server, "app", &[BASE]).await.unwrap();
    for file in puller.files() {
        fs::write(&file, vec![7; fs::read(&file).unwrap().len()]).unwrap();
    }
    puller.pull(&server, "app", &[BASE]).await.unwrap();
    fs::remove_dir_all(&puller.folder).unwrap();
    puller.pull(&server, "app", &[BASE]).await.unwrap();
    assert_eq!(downloads(&server, BASE), 3);
}

#[tokio::test]
async fn a_manifest_that_only_names_a_cached_layer_does_not_get_it() {
    // It claims to have the layer, but does not know its bytes.
    let other = Server::start(|seen, _| match is_layer(seen, BASE) {
        true => reply(200, &[], vec![0; BASE]),
        false => serve(seen),
    })
    .await;
    let host = other.name.clone();
    let server = Server::start(move |seen, _| match seen.path.split('/').nth(2).unwrap().parse() {
        Ok(status) if is_layer(seen, BASE) => reply(status, &[], "please log in"),
        _ if seen.path.contains("/moved/") => redirect(&host, &seen.path),
        _ => serve(seen),
    })
    .await;
    let puller = Puller::new();
    puller.pull(&server, "private", &[BASE]).await.unwrap();
    for (server, repository, kind) in [
        (&other, "private", Kind::Damaged),
        (&server, "moved", Kind::Damaged),
        (&server, "401", Kind::NotFound),
        (&server, "403", Kind::NotFound),
        (&server, "404", Kind::NotFound),
        (&server, "200", Kind::Damaged),
    ] {
        assert_eq!(puller.layers(), [BASE]);
        assert_eq!(puller.pull(server, repository, &[BASE]).await.unwrap_err().kind(), kind, "{repository}");
    }
}

#[tokio::test]
async fn the_least_recently_used_layers_and_old_ones_are_evicted() {
    let (server, puller) = (Server::start(|seen, _| serve(seen)).await, Puller::new());
    for size in [BASE, BASE + 1, BASE + 2, BASE] {
        puller.pull(&server, "app", &[size]).await.unwrap();
    }
    puller.cache.trim(700_000, 0);
    assert_eq!(puller.layers(), [BASE, BASE + 2]);
    for file in puller.files() {
        File::open(file).unwrap().set_modified(SystemTime::now() - Duration::from_secs(31 * 86_400)).unwrap();
    }
    puller.cache.trim(700_000, 0);
    assert_eq!(puller.files().len(), 0);
}

#[tokio::test]
async fn the_cache_gives_way_on_a_small_disk() {
    if !super::has_namespaces() {
        return blixard_needs::missing("user namespaces");
    }
    let disk = tempdir().unwrap();
    let script = r#"mount -t tmpfs -o size=800k tmpfs "$0" && TMPDIR=$0 exec "$@""#;
    if !is_wrapped(&[
        "unshare",
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        script,
        disk.path().to_str().unwrap(),
    ]) {
        return;
    }
    let (server, puller) = (Server::start(|seen, _| serve(seen)).await, Puller::new());
    for layers in [&[BASE][..], &[BASE + 1], &[BASE, BASE + 2]] {
        puller.pull(&server, "app", layers).await.unwrap();
    }
    assert_eq!((puller.layers(), downloads(&server, BASE)), (vec![BASE, BASE + 2], 1));
    puller.cache.trim(u64::MAX, 0);
    assert_eq!(puller.layers().len(), 1, "it takes at most half of the space");
}

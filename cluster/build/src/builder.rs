//! The VM in which Buildah runs.
//!
//! Its workload ends with a stream of the client, so the VM goes away at once if the client is killed. Its
//! time to live covers a client that disappears before that stream, or without closing it.

use std::time::Duration;

use blixard_api::attachments::{Attachments, Mount};
use blixard_api::client::{now_ms, random};
use blixard_api::expiry::{Expiry, ExpiryAction, RenewVm};
use blixard_api::removal::AutoRemove;
use blixard_api::vm::{CreateVm, Stdio, VmSpec, VmView};
use blixard_api::{Client, ProjectName, ProjectStr, VmId, endpoint};
use blixard_workflow::error::{Error, unless};
use blixard_workflow::wait::{DONE_TIME, Observer, VmRef};

use crate::program::Input;
use crate::steps::AUTH_FILE;
use crate::{cache, failed};

/// Buildah's own image.
pub const DEFAULT_IMAGE: &str = "quay.io/buildah/stable";
/// The label of builders.
pub const LABEL: &str = blixard_api::labels::BUILDER_LABEL;
/// The folder of the cache in the builder.
pub const CACHE: &str = "/cache";

/// The cluster removes a builder this long after the last sign of its client.
pub const TTL_MS: u64 = 60_000;
const RENEWAL_PAUSE: Duration = Duration::from_secs(15);
/// Longest time to write the cache to its disk.
const SAVE_TIME: Duration = Duration::from_secs(120);

/// The storage settings of Buildah's image are for a container without privileges, and would be slow here. An
/// interrupted build leaves containers in the cache. Buildah does not flush its layers, so after a power
/// failure it would use incomplete ones.
const WORKLOAD: &str = r#"
if [ -e /cache/in-use ]; then rm -rf /cache/storage /cache/tmp /cache/uploads; fi
: >/cache/in-use
sync
mkdir -p /cache/tmp /work/context
for file in /cache/tmp/*; do
    case $file in */buildah-cache*) ;; *) rm -rf "$file" ;; esac
done
printf '%s\n' '[storage]' 'driver = "overlay"' 'graphroot = "/cache/storage"' 'runroot = "/work/run"' \
    >/work/storage.conf
mkfifo /work/log
cat /work/log
buildah rm --all >/dev/null 2>&1 || :
sync
rm /cache/in-use
sync
"#;
const AWAIT: &str = r#"
for program in buildah tar; do
    command -v $program >/dev/null || { echo "its image has no $program" >&2; exit 1; }
done
until [ -p /work/log ]; do sleep 0.1; done
"#;

/// Image and size of builders.
#[derive(Debug, Clone)]
pub struct Settings {
    /// An image of the cluster with Buildah, an OCI runtime, `sh`, `tar` and the usual tools.
    pub image: String,
    /// Number of vCPUs.
    pub vcpus: u8,
    /// Memory in MiB.
    pub memory_mib: u32,
}

impl Settings {
    /// The configuration of a builder. A caller may add labels and annotations, and change the removal.
    pub fn spec(&self) -> VmSpec {
        let env = [
            ("CONTAINERS_STORAGE_CONF", "/work/storage.conf"),
            ("REGISTRY_AUTH_FILE", AUTH_FILE),
            // Buildah keeps the folders of `RUN --mount=type=cache` there.
            ("TMPDIR", "/cache/tmp"),
        ];
        let mut spec = VmSpec {
            vcpus: self.vcpus,
            memory_mib: self.memory_mib,
            entrypoint: Some(vec!["sh".into(), "-euc".into()]),
            command: Some(vec![WORKLOAD.into()]),
            env: env.into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
            user: Some("0".into()),
            stdio: Stdio::Recorded,
            labels: [(LABEL.into(), "true".into())].into(),
            auto_remove: Some(AutoRemove::default()),
            expiry: Some(Expiry { ttl_ms: TTL_MS, action: ExpiryAction::Remove }),
            ..VmSpec::of_image(&self.image)
        };
        // Such a disk grows.
        spec.unstated.disk = true;
        spec
    }
}

/// A builder that exists. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Builder {
    client: Client,
    project: ProjectName,
    id: String,
    has_cache: bool,
}

impl Builder {
    /// Creates a builder with the first cache that is free, or else without one. Returns before it runs.
    /// If it is `isolated`, the steps of its builds cannot connect to other VMs, hosts or the LAN.
    ///
    /// # Errors
    /// The node refuses the VM.
    pub async fn create(
        client: &Client,
        project: &ProjectStr,
        spec: &VmSpec,
        isolated: bool,
    ) -> Result<(Self, VmView), Error> {
        let made = |view: VmView| Ok((Self::of(client, &view), view));
        for number in 1..=cache::COUNT {
            let Some(volume) = cache::provide(client, project, number).await? else { continue };
            // Names are unique, so the name locks the cache.
            let name = format!("blixard-builder-{number}");
            match client.create_vm(project, &request(spec, isolated, Some((name, volume)))?).await {
                Ok(view) if view.node.is_some() => return made(view),
                // The node of this cache is away or full.
                Ok(view) => {
                    Self::of(client, &view).remove().await?;
                    break;
                }
                Err(error) if error.status() == Some(507) => break,
                Err(error) if error.status() == Some(409) => {}
                Err(error) => return Err(error.into()),
            }
        }
        made(client.create_vm(project, &request(spec, isolated, None)?).await?)
    }

    /// The builder that this VM is.
    pub fn of(client: &Client, view: &VmView) -> Self {
        let has_cache = !view.attachments.mounts.is_empty();
        Self { client: client.clone(), project: view.project.clone(), id: view.id.to_string(), has_cache }
    }

    /// Its VM.
    pub fn vm(&self) -> VmRef<'_> {
        VmRef { client: &self.client, project: &self.project, name: &self.id }
    }

    /// Whether later builds can use its layers.
    pub fn has_cache(&self) -> bool {
        self.has_cache
    }

    /// Waits until it can build.
    ///
    /// # Errors
    /// It does not start, or its image lacks a program.
    pub async fn ready(&self, progress: &dyn Observer) -> Result<(), Error> {
        let view = self.vm().wait_ready(None, progress).await?;
        let awaited = self.script("start the builder", AWAIT, &[], None, 0).await;
        let message = match awaited {
            Ok(_) => return Ok(()),
            Err(Error::State { message, .. }) => message,
            Err(Error::Client(error)) if !matches!(error.status(), Some(404 | 409)) => {
                return Err(error.into());
            }
            Err(_) => "cannot start the builder: it has ended at once".into(),
        };
        let image = view.spec.image;
        Err(failed(message, format!("check that the image {image} has Buildah and a shell, or use another")))
    }

    /// Renews the time to live until `work` is done.
    pub async fn kept_alive<T>(&self, work: impl Future<Output = T>) -> T {
        let renewals = async {
            loop {
                tokio::time::sleep(RENEWAL_PAUSE).await;
                // The work itself reports a lost node or VM.
                self.client
                    .call(endpoint::RenewVm.at((&self.project, &self.id)).json(&RenewVm::default()))
                    .await
                    .ok();
            }
        };
        tokio::select! {
            done = work => done,
            never = renewals => never,
        }
    }

    /// Makes a stream the output of the VM, which `blixard logs` shows. At the end of the stream, the builder
    /// writes its cache to the disk and stops. Returns after that, or if the connection breaks.
    pub async fn run_until_end(&self, stream: Input<'_>) {
        if self.script("record the log", "exec cat >/work/log", &[], Some(stream), 0).await.is_ok() {
            self.vm().wait(&["stopped", "failed"], Some(SAVE_TIME)).await.ok();
        }
    }

    /// Removes the VM. Returns when the next build can have its cache.
    ///
    /// # Errors
    /// The node refuses it. The VM then expires.
    pub async fn remove(&self) -> Result<(), Error> {
        unless(
            404,
            self.client.call(endpoint::DeleteVm.at((&self.project, &self.id)).flag("force", true)).await,
        )?;
        self.vm().wait_gone(DONE_TIME).await
    }
}

/// `cached` has the name of the VM and that of its cache.
fn request(spec: &VmSpec, isolated: bool, cached: Option<(String, String)>) -> Result<CreateVm, Error> {
    let random = random()?;
    // Buildah's overlays cannot lie on the overlay of the VM's root.
    let mut attachments = Attachments { anonymous: vec!["/work".into()], isolated, ..Attachments::default() };
    let name = match cached {
        Some((name, volume)) => {
            attachments.mounts.push(Mount { volume, path: CACHE.into(), ..Mount::default() });
            name
        }
        None => {
            attachments.anonymous.push(CACHE.into());
            format!("blixard-builder-{:08x}", random >> 96)
        }
    };
    let id = VmId::from_parts(now_ms(), random);
    Ok(CreateVm { id, name: Some(name), spec: spec.clone(), attachments, chose_node_loss: false })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::WORKLOAD;

    #[test]
    fn only_a_builder_that_has_ended_in_order_leaves_its_layers() {
        let top = tempfile::tempdir().unwrap();
        let script = WORKLOAD.replace(" /cache", " cache").replace(">/", ">").replace(" /work", " work");
        let script = script.replace(">dev/", ">/dev/");
        // `cat` runs for as long as the build. The other two would act on the whole machine.
        let build = |work: &str| {
            let script =
                format!("rm -rf work; cat() {{ {work}; }}; sync() {{ :; }}; buildah() {{ :; }}\n{script}");
            Command::new("sh").args(["-euc", &script]).current_dir(top.path()).status().unwrap().success()
        };
        fs::create_dir(top.path().join("cache")).unwrap();
        assert!(build("mkdir cache/storage") && build("test -d cache/storage"));
        assert!(!build("kill -KILL $$"));
        assert!(build("test ! -e cache/storage"));
    }
}

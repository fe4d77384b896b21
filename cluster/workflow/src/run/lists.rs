//! What several steps ask the cluster. Each list is read once, when the first of them needs it.

use blixard_api::client::ClientError;
use blixard_api::cluster::NodeView;
use blixard_api::endpoint;
use blixard_api::vm::VmView;
use blixard_api::volume::{NamedVolume, VolumeView};
use tokio::sync::OnceCell;

use super::Runner;
use crate::error::unless;
use crate::plan::present::Images;
use crate::survey;

/// Lists for steps that do not depend on each other's changes.
pub(super) struct Lists<'a> {
    runner: Runner<'a>,
    vms: OnceCell<Vec<VmView>>,
    volumes: OnceCell<Vec<NamedVolume>>,
    kept_disks: OnceCell<Vec<VolumeView>>,
    nodes: OnceCell<Vec<NodeView>>,
    images: OnceCell<Images>,
    spreads: OnceCell<bool>,
    default_storage: OnceCell<Option<String>>,
}

impl<'a> Lists<'a> {
    pub fn new(runner: &Runner<'a>) -> Self {
        Self {
            runner: *runner,
            vms: OnceCell::new(),
            volumes: OnceCell::new(),
            kept_disks: OnceCell::new(),
            nodes: OnceCell::new(),
            images: OnceCell::new(),
            spreads: OnceCell::new(),
            default_storage: OnceCell::new(),
        }
    }

    /// The VMs of the application.
    pub async fn vms(&self) -> Result<&[VmView], ClientError> {
        let Runner { client, project, order } = self.runner;
        Ok(self.vms.get_or_try_init(|| survey::vms(client, project, &order.application.name)).await?)
    }

    pub async fn volumes(&self) -> Result<&[NamedVolume], ClientError> {
        Ok(self.volumes.get_or_try_init(|| survey::volumes(self.runner.client, self.runner.project)).await?)
    }

    /// Empty if they cannot be read.
    pub async fn kept_disks(&self) -> &[VolumeView] {
        let Runner { client, project, .. } = self.runner;
        let read = async { client.list_volumes(project, None).await.unwrap_or_default().items };
        self.kept_disks.get_or_init(|| read).await
    }

    /// Empty if the caller may not see them.
    pub async fn nodes(&self) -> Result<&[NodeView], ClientError> {
        let read = async {
            let page = unless(403, self.runner.client.call(endpoint::ListNodes.at([])).await)?;
            Ok::<_, ClientError>(page.map(|page| page.items).unwrap_or_default())
        };
        Ok(self.nodes.get_or_try_init(|| read).await?)
    }

    pub async fn images(&self) -> Result<&Images, ClientError> {
        self.images.get_or_try_init(|| survey::images(self.runner.client, self.runner.project)).await
    }

    /// See [`blixard_api::application::Application::spreads`].
    pub async fn spreads(&self) -> Result<bool, ClientError> {
        let Runner { client, project, order } = self.runner;
        let read = async {
            let known = survey::application(client, project, &order.application.name).await?;
            Ok(known.is_some_and(|it| it.spreads))
        };
        self.spreads.get_or_try_init(|| read).await.copied()
    }

    pub async fn default_storage(&self) -> Result<Option<&str>, ClientError> {
        let read = async {
            let defaults = unless(403, self.runner.client.default_storage(Some(self.runner.project)).await)?;
            Ok::<_, ClientError>(defaults.and_then(|it| it.effective))
        };
        Ok(self.default_storage.get_or_try_init(|| read).await?.as_deref())
    }
}

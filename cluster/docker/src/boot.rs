//! Lets a guest run while its files are used. A stopped VM boots without its workload, and stays up for a
//! moment, because clients copy with several requests.

use std::sync::Arc;
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_cli_base::remote::{exec, rescue};
use blixard_workflow::exit::ended;
use blixard_workflow::wait::DONE_TIME;
use tokio::sync::Mutex;

use crate::container::{Container, State};
use crate::error::{Error, Result};
use crate::gateway::Gateway;
use crate::memory::Boot;

const LINGER_TIME: Duration = Duration::from_secs(3);
/// How long after init has ended its programs the VM may still count as running.
const END_TIME: Duration = Duration::from_secs(5);

/// A container whose guest runs while this exists.
pub struct Booted {
    pub gateway: Arc<Gateway>,
    pub container: Container,
    boot: Arc<Mutex<Boot>>,
}

impl Booted {
    pub async fn new(gateway: Arc<Gateway>, container: Container) -> Result<Self> {
        if container.state() == State::Paused {
            let id = &container.id;
            return Err(Error::conflict(format!(
                "Container {id} is paused, unpause the container before a copy"
            )));
        }
        let (Ok(boot) | Err(boot)) = gateway.memory.boots.claim(container.vm.id, Mutex::default());
        // A client that leaves must not leave a VM that nobody stops.
        let booting = tokio::spawn(async move {
            let mut state = Arc::clone(&boot).lock_owned().await;
            state.users += 1;
            let mut booted = Self { gateway, container, boot };
            let Self { gateway, container, .. } = &mut booted;
            if container.vm.rescue || ended(&container.vm) {
                // Another request may have booted or stopped it meanwhile.
                *container = Container::find(gateway, &container.id).await?;
            }
            if ended(&container.vm) {
                *container = container.prepare_for_files(gateway).await?;
                state.start = Some(container.vm.start + 1);
                rescue::boot(&gateway.context, &container.vm).await?;
            }
            Ok(booted)
        });
        booting.await.map_err(|error| Error::internal(error.to_string()))?
    }

    /// After a failure: boots the VM again if the end of its workload has interrupted the work.
    pub async fn again(&self, error: Error) -> Result<Self> {
        let vm = self.container.at(&self.gateway);
        let is_final = self.container.vm.rescue || [400, 403, 404].contains(&error.status.as_u16());
        if is_final || vm.wait(&["stopping", "stopped", "failed"], Some(END_TIME)).await.is_err() {
            return Err(error);
        }
        let view = vm.wait(&["stopped", "failed"], Some(DONE_TIME)).await.map_err(|_| error)?;
        Self::new(Arc::clone(&self.gateway), view.into()).await
    }

    /// Opens a stream to init.
    pub async fn stream(&self) -> Result<Stream> {
        Ok(exec::open(&self.gateway.context, self.container.at(&self.gateway)).await?)
    }
}

impl Drop for Booted {
    fn drop(&mut self) {
        let (gateway, boot, id) =
            (Arc::clone(&self.gateway), Arc::clone(&self.boot), self.container.id.clone());
        tokio::spawn(async move {
            tokio::time::sleep(LINGER_TIME).await;
            let mut state = boot.lock().await;
            state.users -= 1;
            if state.users == 0
                && let Some(start) = state.start.take()
                && let Ok(Container { vm, .. }) = Container::find(&gateway, &id).await
                && vm.rescue
                && vm.start == start
            {
                // If this fails, the next start or the removal stops it.
                rescue::stop(&gateway.context, &vm).await.ok();
            }
        });
    }
}

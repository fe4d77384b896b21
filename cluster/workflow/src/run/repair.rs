//! Replaces lost replicas.

use std::collections::BTreeSet;

use blixard_api::rollout::progress::Trials;
use blixard_api::vm::VmView;
use blixard_api::{VmId, client};

use super::Runner;
use super::lists::Lists;
use crate::error::Error;
use crate::plan::links::on_node;
use crate::plan::present::{Images, short};
use crate::plan::repair::{Repair, repairs};

impl Runner<'_> {
    /// Replaces the lost replicas of all services. `nodes` are those that are not down.
    ///
    /// # Errors
    /// The first refusal. The other services are still repaired.
    pub async fn repair(&self, nodes: &BTreeSet<String>, trials: &Trials) -> Result<(), Error> {
        let before = Lists::new(self);
        let (vms, images) = (before.vms().await?, before.images().await?);
        let (wanted, mut result) = (&self.order.application, Ok(()));
        let spreads = before.spreads().await?;
        for service in &wanted.services {
            let lists = Lists::new(self);
            for repair in repairs(wanted, service, vms, images, nodes, trials, spreads) {
                let done = match repair {
                    Repair::Create(name, model) => self.create_like(name, model, images, &lists).await,
                    Repair::Move(vm, node) => self.set_constraints(vm.id, node.map(on_node).as_slice()).await,
                };
                if done.is_err() {
                    result = result.and(done);
                    break;
                }
            }
        }
        result
    }

    async fn create_like(
        &self,
        name: &str,
        model: &VmView,
        images: &Images,
        lists: &Lists<'_>,
    ) -> Result<(), Error> {
        let template = self.template(name)?;
        let mut request =
            template.request(VmId::from_parts(client::now_ms(), client::random()?), name, images);
        request.attachments.keep_scopes(&model.attachments.ports);
        let spec = &mut request.spec;
        // The name may refer to an image that no rollout has checked, or that has failed.
        if short(&spec.image) == short(&model.spec.image) || model.spec.image == model.image_digest {
            let digest = &model.image_digest;
            spec.image = images.reference(&spec.image, digest).unwrap_or(digest).to_owned();
        }
        spec.placement.constraints.extend(self.beside(template.service, &[], lists).await?.constraint());
        self.client.create_vm(self.project, &request).await?;
        Ok(())
    }
}

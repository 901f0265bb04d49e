//! [Binds](crate::binding) the bare names in requests.

use std::borrow::Cow;

use weft_model::{Label, Network, Policy};

use super::Controller;
use crate::{
    binding::{Names, is_service_form, may_bind, stored_policy, stored_service},
    refusal::Refusal,
    request::{PolicyFields, ServiceKey, ServiceOrder},
};

impl Controller {
    /// Returns `request` with the selectors that it means beside the network's `known` policies.
    pub(super) fn bind_policy<'r>(
        &self,
        network: &Network,
        request: &'r PolicyFields,
        known: &[(&Label, &Policy)],
    ) -> Result<Cow<'r, PolicyFields>, Refusal> {
        if !may_bind(request) {
            return Ok(Cow::Borrowed(request));
        }
        match stored_policy(request, known.iter().map(|(_, policy)| *policy))? {
            Some(stored) => Ok(Cow::Owned(stored)),
            None => Names::of(&self.cache.cluster, network).new_policy(request).map(Cow::Owned),
        }
    }

    /// Returns `order` with the record name of the service that it means.
    pub(super) fn bind_order(
        &self,
        network: &Network,
        order: &ServiceOrder,
    ) -> Result<ServiceOrder, Refusal> {
        let mut order = order.clone();
        let may_create = matches!(order, ServiceOrder::Create(_) | ServiceOrder::Publish { .. });
        let name = order.service_mut();

        if let Some(stored) = self.stored_service(network, name)? {
            *name = stored;
        } else if may_create {
            *name = Names::of(&self.cache.cluster, network).new_service(name)?;
        }
        Ok(order)
    }

    /// Returns the declared service that `name` means, including local writes that are not published
    /// yet.
    fn stored_service(&self, network: &Network, name: &Label) -> Result<Option<Label>, Refusal> {
        let written = self.state().services.records.get(&network.id);
        let written = written.into_iter().flat_map(|records| records.keys());
        let is_defined = |form: &&Label| {
            let record = self.record(&ServiceKey { network: network.id, name: (*form).clone() });
            record.is_some_and(|record| record.defined().is_some())
        };

        let candidates = self.cache.cluster.declared_names(network.id).chain(written);
        let forms = candidates.filter(|form| is_service_form(form, name)).filter(is_defined);
        Ok(stored_service(name, forms)?.cloned())
    }
}

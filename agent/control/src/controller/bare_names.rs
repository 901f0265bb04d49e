//! [Binds](crate::binding) the bare names in service requests.

use weft_model::{Label, Network};

use super::Controller;
use crate::{
    binding::{Names, is_service_form, stored_service},
    refusal::Refusal,
    request::{ServiceKey, ServiceOrder},
};

impl Controller {
    /// Returns `order` with the record name of the service that it means.
    pub(super) fn bind_order(
        &self,
        network: &Network,
        order: &ServiceOrder,
    ) -> Result<ServiceOrder, Refusal> {
        let mut order = order.clone();
        let may_create = matches!(order, ServiceOrder::Create(_) | ServiceOrder::Publish { .. });
        let is_removal = matches!(order, ServiceOrder::Remove(_));
        let name = order.service_mut();

        if let Some(stored) = self.stored_service(network, name)? {
            // A repeated removal of a bare service must not remove the one that has replaced it.
            let key = ServiceKey { network: network.id, name: name.clone() };
            if is_removal && stored != *name && self.record(&key).is_some() {
                return Err(Refusal::missing(format!(
                    "service {name} has already been removed from network {}; to remove {}, use \
                     that name",
                    network.name,
                    stored.as_service()
                )));
            }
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

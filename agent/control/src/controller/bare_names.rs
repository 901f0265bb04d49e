//! [Binds](crate::binding) the bare names in service requests.

use weft_model::{Label, Network};

use super::Controller;
use crate::{
    binding::{Names, service_forms, stored_service},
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
            *name = Names::of_containers(&self.cache.cluster, network).new_service(name)?;
        }
        Ok(order)
    }

    /// Returns the declared service that `name` means, including local writes that are not published
    /// yet.
    fn stored_service(&self, network: &Network, name: &Label) -> Result<Option<Label>, Refusal> {
        let mut forms = self.cache.cluster.declared_forms(network.id, name);
        if let Some(written) = self.state().services.records.get(&network.id) {
            let following = written.range::<Label, _>(name..).map(|(stored, _)| stored);
            forms.extend(service_forms(name, following));
        }

        forms.retain(|form| {
            let record = self.record(&ServiceKey { network: network.id, name: Label::clone(form) });
            record.is_some_and(|record| record.defined().is_some())
        });
        Ok(stored_service(name, forms)?.cloned())
    }
}

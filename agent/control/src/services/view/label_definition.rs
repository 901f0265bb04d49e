//! Converts a service from labels into a definition that behaves in the same way.

use weft_model::{Publication, QualifiedName, Service};

use super::{Backend, Cluster};
use crate::{refusal::Refusal, request::ServiceKey, services::options::Options};

impl Cluster {
    /// Returns the ports, check and options that labels give the undeclared service `key`, or `None`
    /// if there is nothing that a definition could keep.
    ///
    /// # Errors
    ///
    /// Fails if the labels publish a port and differ between the containers. A definition would send
    /// that port's connections to all of them.
    pub(crate) fn label_definition(&self, key: &ServiceKey) -> Result<Option<Service>, Refusal> {
        let scope = QualifiedName::of_record(&key.name);
        let name = scope.as_ref().map_or(&key.name, |scope| &scope.service);
        let Some(view) = self.service(key.network, name).filter(|view| view.is_from_labels())
        else {
            return Ok(None);
        };
        let is_own =
            |it: &Backend<'_>| scope.as_ref().is_none_or(|scope| scope.has_project_of(it.endpoint));
        let backends: Vec<_> = view.backends().filter(is_own).collect();
        let Some(first) = backends.first() else { return Ok(None) };
        let count = |port: &Publication| view.backends_of(port).filter(is_own).count();
        let mut published: Vec<_> = view.published().copied().filter(|it| count(it) > 0).collect();
        published.sort();
        let is_like_first = |it: &Backend<'_>| {
            (&it.derived.check, it.prefer()) == (&first.derived.check, first.prefer())
        };
        if backends.iter().all(is_like_first)
            && published.iter().all(|it| count(it) == backends.len())
        {
            let (check, prefer) = (view.check(first).cloned(), first.prefer());
            let bare = Service::bare(key.name.clone(), key.network);
            let mut service = Service { published, check, prefer, ..bare };
            service
                .set_labels(service.user_labels(), Options::extensions_in(&first.endpoint.labels));
            return Ok(Some(service));
        }
        let Some(port) = published.first() else { return Ok(None) };
        let remedy = if backends.iter().all(|it| it.endpoint.project() == first.endpoint.project())
        {
            "finish the deployment first".to_owned()
        } else {
            format!("name one project, as in {name}.PROJECT")
        };
        let message = format!(
            "cannot declare service {}: its containers differ in their labels or projects, and \
             port {}/{} would lead to all of them; add the port to the label weft.publish, or \
             {remedy}",
            key.name.as_service(),
            port.ports(),
            port.protocol
        );
        Err(Refusal::conflict("service", message))
    }
}

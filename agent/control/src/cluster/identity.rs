//! Resolves the identity of an endpoint against the cluster's services.

use weft_model::{DeclaredServices, Endpoint, Identity, Label, NetworkId};

use super::Cluster;

impl Cluster {
    /// Returns the identity that selectors match. `endpoint` does not have to be published yet.
    pub fn identity<'a>(&'a self, endpoint: &'a Endpoint) -> Identity<'a> {
        Identity::new(endpoint, self)
    }
}

impl DeclaredServices for Cluster {
    fn is_declared(&self, network: NetworkId, name: &Label) -> bool {
        self.service(network, name).is_some_and(|service| service.definition().is_some())
    }
}

#[cfg(test)]
mod tests {
    use weft_model::Pending;

    use crate::fixture::{Builder, network};

    #[test]
    fn joining_container_is_not_a_backend_yet() {
        let app = network(1, "app");
        for (pending, backends) in [(Pending::Aliases, 0), (Pending::All, 1)] {
            let cluster = Builder::default().node(1).network(1, &app);
            let cluster = cluster.endpoint(1, &app, "web-1", "10.1.0.8");
            let cluster = cluster.change_endpoint(1, &app, "10.1.0.8", |own| {
                own.service = "web".parse().ok();
                pending.mark(&mut own.labels);
            });
            let cluster = cluster.build();
            let found: usize = cluster.services(app.id).map(|own| own.backends().count()).sum();
            assert_eq!(found, backends);
        }
    }
}

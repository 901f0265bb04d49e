//! Derives the findings that `weft status` reports in a healed cluster.

use std::collections::BTreeMap;

use super::{Container, Model, services::Group};
use crate::{
    harness::site_plan::SitePlan,
    soak::declarations::{LABEL_PORTS, Prefer, SERVICES, ServiceLabels, is_default},
};

/// The least and the greatest number of findings with each ID. Other IDs must not appear.
#[derive(Debug, Default)]
pub(in crate::soak) struct Findings(pub(in crate::soak) BTreeMap<&'static str, (usize, usize)>);

impl Findings {
    fn exactly(&mut self, id: &'static str, count: usize) {
        self.0.insert(id, (count, count));
    }

    fn require(&mut self, id: &'static str) {
        self.0.insert(id, (1, usize::MAX));
    }

    fn permit(&mut self, id: &'static str) {
        self.0.entry(id).or_insert((0, usize::MAX));
    }
}

impl Model {
    pub(in crate::soak) fn findings(&self, host: u8, site: &SitePlan) -> Findings {
        let mut findings = Findings::default();
        // This one depends on the machine.
        findings.permit("encryption-slow");
        if site.has_narrow_link() {
            findings.permit("vxlan-narrow");
        }
        // The checks keep trying the connections that policies deny.
        findings.permit("policy-denied");
        findings.permit("name-refused");
        // The checks resolve every service from every project.
        if !self.deployed.is_empty() {
            findings.permit("name-ambiguous");
            findings.permit("name-withheld");
        }
        // Several crashes of one service on a host look like a crash loop.
        if self.lost.iter().filter(|(on, _)| *on == host).count() > 1 {
            findings.permit("replica-failing");
        }
        if self.has_removed_network {
            findings.permit("container-stranded");
        }
        if !self.conflicts.is_empty() {
            findings.permit("change-lost");
        }
        if self.conflicts.values().any(|is_lost| *is_lost) {
            findings.require("change-lost");
        }
        let mut ports = self.services().flat_map(|(.., service)| &service.published);
        if ports.any(|port| self.declared_claims(port.host_port()).len() > 1) {
            findings.require("port-conflict");
        }
        let unbalanced = self.services().filter(|(.., service)| {
            service.prefer == Prefer::Local && !service.vip && service.published.is_empty()
        });
        findings.exactly("option-ignored", unbalanced.count());
        findings.exactly("host-drained", self.is_host_drained(host).into());
        let services = self.networks().flat_map(|(id, _)| SERVICES.map(|name| (id, name)));
        let outages = services.map(|(network, name)| {
            let (least, most) = self.outages(network, name);
            (least, most + self.most_lost(host, network, name))
        });
        findings.0.insert("service-down", outages.fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1)));
        for container in self.containers.values() {
            self.add_label_findings(container, &mut findings);
            if container.host == host && self.may_bypass_egress_policy(container) {
                findings.permit("egress-bypass");
            }
            let is_offline = container.is_docker() && self.networks_of(container).is_empty();
            if container.host == host && is_offline {
                // Removing the lost network clears the finding. The model does not record which
                // network that was, so any removal makes the finding optional.
                if self.has_removed_network {
                    findings.permit("docker-network");
                } else {
                    findings.require("docker-network");
                }
            }
        }
        findings
    }

    /// Returns the least and the greatest number of `service-down` findings for a service.
    fn outages(&self, network: &str, name: &str) -> (usize, usize) {
        let groups = self.groups(network, name);
        let down = groups.iter().filter(|group| group.ready.is_empty()).count();
        // Without a port or a VIP, a drained service is down only for hosts that look it up.
        let declared = self.service(network, name);
        let has_port = declared.is_some_and(|it| it.vip || !it.ports.is_empty());
        let is_certain =
            |group: &&Group<'_>| group.ready.is_empty() && (has_port || group.sick > 0);
        let least = groups.iter().filter(is_certain).count();
        if least > 0 || !self.follows_labels(network, name) {
            return (least, down);
        }
        // A port from a label may lead to only some of the backends.
        let is_ready = |it: &Container| {
            groups.iter().flat_map(|group| &group.ready).any(|one| one.uid == it.uid)
        };
        let backends = self.backends(network, name).into_iter();
        (
            0,
            down.max(
                backends.filter(|it| it.spec.labels.publish.is_some() && !is_ready(it)).count(),
            ),
        )
    }

    /// Returns how often `host` may report that the service's containers crashed or were lost.
    fn most_lost(&self, host: u8, network: &str, name: &str) -> usize {
        let lost = self.lost.iter().filter(|it| it.0 == host && it.1 == name).count();
        match self.service(network, name) {
            // Each container may belong to another project.
            None => lost,
            Some(_) => lost.min(self.backends(network, name).is_empty().into()),
        }
    }

    fn may_bypass_egress_policy(&self, container: &Container) -> bool {
        let networks = self.networks_of(container);
        let mut policies = networks.iter().flat_map(|network| self.policies(network));
        networks.len() > 1
            && policies.any(|it| !it.to_cidr.is_empty() && container.is_selected(&it.from))
    }

    /// Adds the findings in the table "Conflicts" of the guide to service labels.
    fn add_label_findings(&self, container: &Container, findings: &mut Findings) {
        let labels = &container.spec.labels;
        let Some(name) = container.spec.service.as_ref().filter(|_| !is_default(labels)) else {
            return;
        };
        let ServiceLabels { publish, check, prefer } = labels;
        let mut networks = self.networks_of(container);
        // It is enough that one of the container's networks has label ports.
        if networks.iter().any(|network| self.allows_labels(network)) {
            networks.retain(|network| self.allows_labels(network));
        }
        for network in &networks {
            if let Some(service) = self.service(network, name) {
                if publish.as_ref().is_some_and(|port| !service.published.contains(port))
                    || *check && !service.check
                    || prefer.is_some_and(|prefer| prefer != service.prefer)
                {
                    findings.require("label-conflict");
                }
                continue;
            }
            if prefer.is_some_and(|prefer| prefer != self.preference(network, name, container)) {
                findings.require("label-conflict");
            }
            let Some(port) = publish else { continue };
            if !self.allows_labels(network) || !LABEL_PORTS.contains(&port.port) {
                findings.require("label-ignored");
                continue;
            }
            let listeners = self.listeners(port.host_port());
            let own = listeners.iter().filter(|listener| {
                listener.definition.is_none()
                    && listener.members.iter().any(|member| member.uid == container.uid)
            });
            match own.count() {
                0 => findings.require("label-conflict"),
                count if count < listeners.len() => findings.permit("label-conflict"),
                _ => {}
            }
        }
    }
}

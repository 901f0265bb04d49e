//! Operations on networks, services, policies and node names.

use std::{collections::BTreeMap, fs};

use serde_json::{Value, json};
use weft_testbed::items;

use super::World;
use crate::soak::{
    declarations::{APPLIED, LABEL_PORTS, Policy, Publication, Service},
    listing::{self, Listing},
    model::{Change, Fact, Key, Model},
    node::{Node, text},
    outcome::{Failure, Outcome, need, wait_until},
    step::{Manifest, NewNetwork},
};

impl World {
    pub(super) fn create_network(&self, node: &Node, network: &NewNetwork) -> Outcome {
        let NewNetwork { name, subnet, encrypted, ipv6, docker } = network;
        need(self.network(name).is_err() && (!docker || node.docker.is_some()))?;
        self.need_unused_name(node, name)?;
        let mut subnets: Vec<_> =
            subnet.map(|byte| format!("10.{byte}.0.0/25")).into_iter().collect();
        subnets.extend(subnet.filter(|_| *ipv6).map(|byte| format!("fd00:{byte}::/64")));
        let mut body =
            json!({"name": name, "subnets": subnets, "encrypted": encrypted, "ipv6": ipv6});
        if *docker {
            body["options"] = json!({"weft.gateway": "true"});
        }
        let path = if *docker { "docker/networks" } else { "networks" };
        let failure = match self.request(node, || node.call("POST", path, &body)) {
            Ok(status) => {
                self.record_network(node, &status);
                return Ok(());
            }
            Err(failure) => failure,
        };
        // The agent keeps a network that it could not add to Docker in time.
        if *docker || matches!(failure, Failure::Unanswered(_)) {
            self.await_restart(node)?;
            if let Ok(status) = node.get(&format!("networks/{name}"))
                && !self.model().removed.contains_key(&text(&status["id"]))
            {
                self.record_network(node, &status);
            }
        }
        Err(failure)
    }

    /// Skips the creation of a network whose name the host still has in use.
    fn need_unused_name(&self, node: &Node, name: &str) -> Outcome {
        if !self.model().removed.values().any(|removed| removed == name) {
            return Ok(());
        }
        need(!items(&node.get("networks")?).iter().any(|network| network["name"] == name))
    }

    fn record_network(&self, node: &Node, status: &Value) {
        let fact = Fact::Network(listing::network(status));
        self.model().write(node.number, Key::Network(text(&status["id"])), Some(fact));
    }

    pub(in crate::soak) fn remove_network(&self, node: &Node, name: &str) -> Outcome {
        let id = self.network(name)?;
        let force = if self.model().members(&id).is_empty() { "" } else { "?force=true" };
        self.traffic.excuse_network(&id);
        match self.request(node, || node.delete(&format!("networks/{id}{force}"))) {
            Ok(_) => {}
            Err(failure @ Failure::Unanswered(_)) => {
                self.await_restart(node)?;
                // A restarted agent may not list the network yet, so repeat the request.
                if node.delete(&format!("networks/{id}{force}")).is_err()
                    && items(&node.get("networks")?).iter().any(|network| network["id"] == id)
                {
                    return Err(failure);
                }
            }
            Err(failure) => return Err(failure),
        }
        let mut model = self.model();
        model.write(node.number, Key::Network(id), None);
        // Docker keeps a network that has containers, and refuses requests for it.
        if model.containers.values().any(|container| container.stranded) {
            drop(model);
            self.faults().count += 1;
        }
        Ok(())
    }

    /// Switches an existing network. Only a healthy cluster is sure to accept that, and to have no
    /// concurrent change of the network's settings.
    pub(super) fn add_to_docker(&self, node: &Node, name: &str) -> Outcome {
        let id = self.network(name)?;
        need(!self.has_faults())?;
        let command = format!("network update {id} --docker");
        self.request(node, || node.cli(&command))?;
        self.record_network(node, &node.get(&format!("networks/{id}"))?);
        wait_until("every host has the setting", || {
            let has_it = |status: Value| listing::network(&status).docker;
            self.running().all(|node| node.get(&format!("networks/{id}")).is_ok_and(has_it))
        })
    }

    pub(super) fn allow_labels(&self, node: &Node, network: &str, allowed: bool) -> Outcome {
        let id = self.network(network)?;
        let range = format!("{}-{}", LABEL_PORTS.start(), LABEL_PORTS.end());
        let ranges = if allowed { vec![format!("{range}/udp"), range] } else { Vec::new() };
        let path = format!("networks/{id}");
        // The agent writes nothing if it has this setting already.
        need(
            items(&self.request(node, || node.get(&path))?["settings"]["label_ports"]).is_empty()
                == allowed,
        )?;
        self.change(node, Key::LabelPorts(id), allowed.then_some(Fact::Present), || {
            node.call("PATCH", &path, &json!({"label_ports": ranges}))
        })
    }

    pub(super) fn put_service(
        &self,
        node: &Node,
        network: &str,
        name: &str,
        service: &Service,
    ) -> Outcome {
        let key = Key::Service(network.to_owned(), name.to_owned());
        // During a partition, a host may accept a port that the other side has just published.
        let may_conflict = self.faults().is_cut;
        let service = if may_conflict {
            service.clone()
        } else {
            with_free_ports(&self.model(), &key, service)
        };
        self.traffic.excuse_service(&key, Some(&service));
        self.change(node, key, Some(Fact::Service(service.clone())), || {
            let listed = node.get(&format!("services?network={network}"))?;
            let old =
                items(&listed).iter().find(|it| it["name"] == name && listing::is_declared(it));
            let mut body = service.request();
            let Some(old) = old.map(Service::listed).transpose()? else {
                (body["name"], body["network"]) = (json!(name), json!(network));
                return node.call("POST", "services", &body);
            };
            // An update that omits `allow_from` keeps the ranges.
            let inherits = |new: &Publication| {
                let mut restricted = old.published.iter().filter(|it| !it.allow_from.is_empty());
                new.allow_from.is_empty() && restricted.any(|old| old.port == new.port)
            };
            need(old != service && !service.published.iter().any(inherits))?;
            node.call("PATCH", &format!("services/{name}?network={network}"), &body)
        })
    }

    pub(super) fn remove_service(&self, node: &Node, network: &str, name: &str) -> Outcome {
        let key = Key::Service(network.to_owned(), name.to_owned());
        need(matches!(self.model().options(&key)[..], [Some(_)]))?;
        self.traffic.excuse_service(&key, None);
        self.change(node, key, None, || node.delete(&format!("services/{name}?network={network}")))
    }

    pub(super) fn add_policy(&self, node: &Node, network: &str, policy: &Policy) -> Outcome {
        let key = Key::Policy(network.to_owned(), policy.clone());
        need(policy_name(node, &key)?.is_none())?;
        self.traffic.excuse_policy(network, policy);
        self.change(node, key, Some(Fact::Present), || {
            node.call("POST", &format!("networks/{network}/policies"), &json!(policy))
                .map_err(skip_ineffective_deny)
        })
    }

    pub(super) fn remove_policy(&self, node: &Node, network: &str, policy: &Policy) -> Outcome {
        let key = Key::Policy(network.to_owned(), policy.clone());
        need(self.model().facts.contains_key(&key))?;
        let name = policy_name(node, &key)?.ok_or(Failure::Skipped)?;
        self.traffic.excuse_policy(network, policy);
        self.change(node, key, None, || node.delete(&format!("networks/{network}/policies/{name}")))
    }

    /// Sends a request that sets `key` to `value`, and records the result.
    fn change(
        &self,
        node: &Node,
        key: Key,
        value: Option<Fact>,
        send: impl FnMut() -> Outcome<Value>,
    ) -> Outcome {
        let is_up_to_date =
            |listing: Listing| self.model().is_latest(&key, listing.facts.get(&key));
        let has_other_writer = self.model().has_other_writer(&key, node.number);
        let is_concurrent =
            has_other_writer && !Listing::read(node, &self.nodes).is_ok_and(is_up_to_date);
        let result = self.request(node, send);
        if let Ok(_) | Err(Failure::Unanswered(_)) = result {
            let (host, is_acknowledged) = (node.number, result.is_ok());
            self.model().record(Change { host, key, value, is_acknowledged, is_concurrent });
        }
        result.map(drop)
    }

    /// Follows the remedy of the finding `change-lost`. Returns whether any was expected.
    pub(in crate::soak) fn dismiss_conflicts(&self) -> Outcome<bool> {
        let conflicts = std::mem::take(&mut self.model().conflicts);
        for node in self.running() {
            if !items(&node.get("status")?["findings"]).iter().any(|it| it["id"] == "change-lost") {
                continue;
            }
            for network in conflicts.keys() {
                node.cli(&format!("network update {network} --dismiss-conflicts"))?;
            }
            break;
        }
        Ok(!conflicts.is_empty())
    }

    /// Runs `weft apply --prune` for the network that no other operation declares.
    pub(super) fn apply(&self, node: &Node, manifest: Option<&Manifest>) -> Outcome {
        let model = self.model().clone();
        let id = model.network_id(APPLIED);
        // The outcome depends on the host's view, so no other host's write may be under way.
        need(model.writes.iter().all(|(key, writes)| {
            let is_read = matches!(key, Key::Network(_)) || key.network() == id.as_deref();
            !is_read || writes.iter().all(|write| write.host == node.number)
        }))?;
        need(manifest.is_some() || id.as_ref().is_some_and(|id| model.members(id).is_empty()))?;
        let manifest = manifest.map(|it| with_free_ports_in(&model, id.as_deref(), it));
        if let Some(id) = &id {
            for (key, value) in changes(&model, id, &manifest.clone().unwrap_or_default()) {
                match (&key, &value) {
                    (Key::Policy(_, policy), _) => self.traffic.excuse_policy(id, policy),
                    (_, Some(Fact::Service(new))) => self.traffic.excuse_service(&key, Some(new)),
                    _ => self.traffic.excuse_service(&key, None),
                }
            }
        }
        let file = node.host.dir().join("apply.toml");
        fs::write(&file, toml(manifest.as_ref()))?;
        // A declared service may close the port in its backends' labels.
        let command = format!("apply --prune --force -f {}", file.display());
        self.request(node, || node.cli(&command).map_err(skip_ineffective_deny))?;
        let Some(manifest) = manifest else {
            let key = Key::Network(self.network(APPLIED)?);
            self.model().write(node.number, key, None);
            return Ok(());
        };
        if id.is_none() {
            self.record_network(node, &node.get(&format!("networks/{APPLIED}"))?);
        }
        for (key, value) in changes(&model, &self.network(APPLIED)?, &manifest) {
            self.model().write(node.number, key, value);
        }
        Ok(())
    }

    pub(super) fn rename(&self, node: &Node, via: &Node) -> Outcome {
        need(!self.has_faults())?;
        let (old, new) = (node.state().name, format!("h{}-{}", node.number, self.step()));
        let body = json!({"name": new});
        self.request(via, || via.call("POST", &format!("members/{old}/name"), &body))?;
        node.update(|state| state.name.clone_from(&new));
        wait_until(&format!("{old} is named {new}"), || {
            node.get("status").is_ok_and(|status| status["node"]["name"] == new)
        })
    }
}

/// Skips the step if weft has refused it as a whole, because a deny would not hold. The generator
/// draws policies without regard to the others, or to the containers' routes.
fn skip_ineffective_deny(failure: Failure) -> Failure {
    let Failure::Refused(why) = &failure else { return failure };
    let reasons = ["the deny would have no effect", "would cancel policy", "would bypass the deny"];
    let is_ineffective = reasons.iter().any(|reason| why.contains(reason));
    if is_ineffective && !why.contains("partly applied") { Failure::Skipped } else { failure }
}

/// Returns the name under which a host lists a policy.
fn policy_name(node: &Node, key: &Key) -> Outcome<Option<String>> {
    let is_it = |status: &&Value| {
        !listing::is_lookup(status) && listing::policy_key(status).is_ok_and(|it| it == *key)
    };
    Ok(items(&node.get("policies")?).iter().find(is_it).map(|status| text(&status["name"])))
}

/// Returns `service` without the published ports that another service may have.
fn with_free_ports(model: &Model, key: &Key, service: &Service) -> Service {
    let doubts = model
        .doubts
        .iter()
        .flat_map(|(key, it)| it.options.iter().flatten().map(move |it| (key, it)));
    let (mut own, mut taken) = (Vec::new(), Vec::new());
    for (other, fact) in model.facts.iter().chain(doubts) {
        if let Fact::Service(service) = fact {
            let ports = service.published.iter().map(Publication::host_port);
            if other == key { own.extend(ports) } else { taken.extend(ports) }
        }
    }
    let labelled = model.containers.values().filter_map(|it| it.spec.labels.publish.as_ref());
    taken.extend(labelled.map(Publication::host_port).filter(|port| !own.contains(port)));
    let mut service = service.clone();
    service.published.retain(|port| !taken.contains(&port.host_port()));
    service
}

fn with_free_ports_in(model: &Model, network: Option<&str>, manifest: &Manifest) -> Manifest {
    let (mut manifest, mut taken) = (manifest.clone(), Vec::new());
    for (name, service) in &mut manifest.services {
        let key = Key::Service(network.unwrap_or_default().to_owned(), name.clone());
        *service = with_free_ports(model, &key, service);
        service.published.retain(|port| !taken.contains(&port.host_port()));
        taken.extend(service.published.iter().map(Publication::host_port));
    }
    manifest
}

/// Returns the writes that give `network` the services and policies of `manifest`.
fn changes(model: &Model, network: &str, manifest: &Manifest) -> BTreeMap<Key, Option<Fact>> {
    let old = model.facts.keys().filter(|key| {
        matches!(key, Key::Service(..) | Key::Policy(..)) && key.network() == Some(network)
    });
    let mut changes: BTreeMap<_, _> = old.map(|key| (key.clone(), None)).collect();
    for (name, service) in &manifest.services {
        let key = Key::Service(network.to_owned(), name.clone());
        changes.insert(key, Some(Fact::Service(service.clone())));
    }
    for policy in &manifest.policies {
        changes.insert(Key::Policy(network.to_owned(), policy.clone()), Some(Fact::Present));
    }
    changes.retain(|key, value| model.facts.get(key) != value.as_ref());
    changes
}

fn toml(manifest: Option<&Manifest>) -> String {
    let mut text = "owner = \"soak\"\n".to_owned();
    let Some(Manifest { services, policies }) = manifest else { return text };
    text += &format!("[network.{APPLIED}]\nsubnet = \"10.90.0.0/25\"\n");
    for (name, service) in services {
        text += &format!("[network.{APPLIED}.service.{name}]\n{}\n", service.toml());
    }
    for policy in policies {
        text += &format!("[[network.{APPLIED}.policy]]\n{}\n", policy.toml());
    }
    text
}

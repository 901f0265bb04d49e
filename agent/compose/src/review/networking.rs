//! Checks the networks, names, addresses and ports of a Compose project. Performs no I/O.

use std::collections::BTreeSet;

use weft_api::types::EndpointStatus;
use weft_model::{CollectTree as _, project_labels};
use weft_terminal::output::join_with_and;

use super::{
    advice::{Advice, Level},
    drivers, ports,
};
use crate::read::{
    host_state::HostState,
    project::{Attachment, FixedAddress, Link, Project, Service},
};

/// The keys of the networks that use another driver and need not switch to weft's. The checks for
/// settings that weft does not support skip them.
type Exempt<'a> = BTreeSet<&'a String>;

/// Reports the network settings that behave differently on weft or on several hosts.
pub(super) fn check(project: &Project, state: &HostState) -> Vec<Advice> {
    let mut advice = Vec::new();
    let mut exempt = Exempt::new();

    for (key, network) in &project.networks {
        if project.members(key).is_empty() {
            continue;
        }
        if state.is_weft(network) {
            advice.extend(taken_names(project, key, &state.endpoints));
            advice.extend(stray_addresses(project, key, state));
        } else {
            let driver_advice = drivers::foreign_network(project, key, state);
            let must_convert =
                driver_advice.as_ref().is_some_and(|entry| entry.severity == Level::Problem);
            if !must_convert {
                exempt.insert(key);
            }
            advice.extend(driver_advice);
        }
        advice.extend(drivers::invalid_settings(project, key));
    }

    for (name, service) in project.services() {
        advice.extend(fixed_address(name, service, &exempt));
        // Skip this advice if the generated file already places the service together with the
        // services that it needs on its host.
        let is_placed_by_weft = project.is_spread() && service.is_placed();
        if !is_placed_by_weft {
            advice.extend(network_mode(name, service));
            advice.extend(service.links().map(|link| local_link(name, service, link)));
        }
        advice.extend(unsupported(name, service, &exempt));
    }

    advice.extend(ports::check(project, state));
    advice.extend(container_names(project));
    advice
}

/// Reports the fixed addresses that are outside the subnets of the weft network `key`.
fn stray_addresses(project: &Project, key: &str, state: &HostState) -> Vec<Advice> {
    let network = &project.networks[key];
    let subnets = if network.external {
        let Some(status) = state.in_cluster(network) else { return Vec::new() };
        status.network.pools.iter().map(|pool| pool.subnet.net()).collect()
    } else {
        network.subnets()
    };

    let mut advice = Vec::new();
    for FixedAddress { service, ip } in project.fixed_addresses(key) {
        if !subnets.iter().any(|subnet| subnet.contains(&ip)) {
            let problem = format!(
                "{service} cannot start, because network {} has no subnet with {ip}",
                network.name
            );
            let remedy = "remove the address, or use a network with its subnet";
            advice.push(Advice::problem("fixed-address", &[service], problem, remedy));
        }
    }
    advice
}

/// Reports the project's names that other containers also have on the network `key`.
fn taken_names(project: &Project, key: &str, endpoints: &[EndpointStatus]) -> Vec<Advice> {
    let network = project.networks[key].cluster_name();
    let mut advice = Vec::new();

    for member in project.members(key) {
        for name in dns_names(project, member, key) {
            let owners: BTreeSet<_> = endpoints
                .iter()
                .filter(|endpoint| endpoint.network.as_str() == network && has_name(endpoint, name))
                .filter_map(|endpoint| outside_owner(project, endpoint))
                .collect_tree();
            if owners.is_empty() {
                continue;
            }

            let problem = format!(
                "the name {name} also belongs to {} on network {network}, so it is ambiguous for \
                 clients in other projects",
                join_with_and(owners)
            );
            let remedy = format!("let those clients use {member}.{}, or rename it", project.name);
            advice.push(Advice::note("name-taken", &[member], problem, remedy));
        }
    }
    advice
}

/// Returns the names that resolve to the service `member` on the network `key`.
fn dns_names<'a>(project: &'a Project, member: &'a str, key: &str) -> BTreeSet<&'a str> {
    let service = &project.services[member];
    let aliases = service.networks[key].iter().flat_map(|attachment| &attachment.aliases);
    aliases.chain(&service.container_name).map(String::as_str).chain([member]).collect_tree()
}

fn has_name(endpoint: &EndpointStatus, name: &str) -> bool {
    name.eq_ignore_ascii_case(endpoint.name.as_str())
        || endpoint.service.iter().any(|service| name.eq_ignore_ascii_case(service.as_str()))
        || endpoint.aliases.iter().any(|alias| name.eq_ignore_ascii_case(alias.as_str()))
}

/// Names the owner of an endpoint, unless that is `project`.
fn outside_owner(project: &Project, endpoint: &EndpointStatus) -> Option<String> {
    match project_labels(&endpoint.labels).into_values().next() {
        Some(owner) if owner == project.name => None,
        Some(owner) => Some(format!("project {owner}")),
        None => Some(format!("container {}", endpoint.name)),
    }
}

fn weft_attachments<'a>(service: &'a Service, exempt: &Exempt<'_>) -> Vec<&'a Attachment> {
    let on_weft = service.networks.iter().filter(|(key, _)| !exempt.contains(key));
    on_weft.filter_map(|(_, attachment)| attachment.as_ref()).collect()
}

/// Reports a service with a fixed address that Compose would start on every host.
fn fixed_address(name: &str, service: &Service, exempt: &Exempt<'_>) -> Option<Advice> {
    let attachments = weft_attachments(service, exempt);
    let addresses: Vec<_> = attachments.into_iter().flat_map(Attachment::addresses).collect();
    if addresses.is_empty() || service.is_placed() {
        return None;
    }

    let problem = format!(
        "{name} has a fixed address ({}). On a weft network, it can start on only one host",
        join_with_and(&addresses)
    );
    let remedy = format!(
        "remove the address and connect to {name} by name, or give it a profile that only one host \
         enables"
    );
    Some(Advice::problem("fixed-address", &[name], problem, remedy))
}

/// Reports a `network_mode` that keeps a service off weft's networks, or ties it to another
/// container.
fn network_mode(name: &str, service: &Service) -> Option<Advice> {
    let mode = service.network_mode.as_deref()?;
    if matches!(mode, "host" | "bridge") {
        let problem = format!("{name} has `network_mode: {mode}`, so it is on no weft network");
        let remedy = "if it needs containers on other hosts, give it `networks` instead";
        return Some(Advice::note("network-mode", &[name], problem, remedy));
    }

    let (_, owner) = mode.split_once(':')?;
    let problem =
        format!("{name} uses the network namespace of {owner}, so both must run on one host");
    let remedy =
        format!("start them together, and put weft's labels and allow policies on {owner}");
    Some(Advice::note("network-mode", &[name], problem, remedy))
}

/// Reports a link, because Compose links only to the containers on its own host.
fn local_link(name: &str, service: &Service, Link { target, alias }: Link<'_>) -> Advice {
    if matches!(service.network_mode.as_deref(), Some("bridge" | "default")) {
        let problem = format!(
            "{name} resolves {alias} only through its link, because Docker's default bridge has no \
             DNS. Both services must run on one host"
        );
        let remedy = format!(
            "keep the link. To separate them, give {name} and {target} `networks` in place of \
             `network_mode`"
        );
        return Advice::note("link", &[name], problem, remedy);
    }

    if alias == target {
        let problem = format!("the link of {name} makes Compose start {target} on the same host");
        let remedy = format!("remove the link, because {target} resolves without it");
        return Advice::note("link", &[name], problem, remedy);
    }

    let problem =
        format!("{name} can resolve the link {alias} only if {target} runs on the same host");
    let remedy = format!("replace the link with `aliases: [{alias}]` in the networks of {target}");
    Advice::problem("link", &[name], problem, remedy)
}

/// Reports a service's wildcard aliases, interface names and SCTP ports, which weft does not
/// support.
fn unsupported(name: &str, service: &Service, exempt: &Exempt<'_>) -> Option<Advice> {
    let attachments = weft_attachments(service, exempt);
    let mut settings = Vec::new();
    for alias in attachments.iter().flat_map(|attachment| &attachment.aliases) {
        if alias.contains('*') {
            settings.push(format!("the alias {alias}"));
        }
    }
    for interface in attachments.iter().flat_map(|attachment| &attachment.interface_name) {
        settings.push(format!("the interface name {interface}"));
    }

    // Report SCTP ports only if the service is on no Docker network, which could publish them
    // instead.
    if !service.networks.keys().any(|key| exempt.contains(key)) {
        for port in service.ports.iter().filter(|port| port.protocol == "sctp") {
            settings.push(format!("the published port {}/sctp", port.target));
        }
    }
    if settings.is_empty() {
        return None;
    }

    let problem = format!("weft does not support {} of {name}", join_with_and(settings));
    let remedy = "remove the setting, or move it to a Docker bridge network";
    Some(Advice::problem("unsupported", &[name], problem, remedy))
}

/// Reports the services whose `container_name` would exist on several hosts.
fn container_names(project: &Project) -> Option<Advice> {
    let names = project.services_where(|_, service| {
        service.container_name.is_some() && !service.is_placed() && service.network_mode.is_none()
    });
    if names.is_empty() {
        return None;
    }

    let problem = format!(
        "the container_name of {} is unique only on each host, and resolves to the containers on \
         all hosts",
        join_with_and(&names)
    );
    let remedy = "do not rely on it to select one container; connect to the service's name";
    Some(Advice::note("container-name", &names, problem, remedy))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};
    use weft_control::fixture::{endpoint, network, node_id};

    use super::*;
    use crate::review::advice::summary;

    #[test]
    fn networks_must_be_wefts() {
        let drivers = [("app", "weft"), ("lan", "bridge")];
        let drivers = drivers.map(|(name, driver)| (name.to_owned(), driver.to_owned()));
        let docker = HostState { drivers: Some(drivers.into()), ..HostState::default() };
        let external = |name: &str| json!({"name": name, "external": true});
        let own = json!({"driver": "weft", "ipam": {"driver": "weft"}});
        let bridged =
            json!({"driver": "weft", "driver_opts": {"com.docker.network.bridge.name": "a"}});

        for (front, back, expected) in [
            (external("app"), own.clone(), &[][..]),
            (external("app"), json!({}), &["network-not-weft db,web"]),
            (json!({}), own.clone(), &[]),
            (own.clone(), external("lan"), &["network-not-weft db,web"]),
            (external("gone"), own.clone(), &["network-missing web"]),
            (own, bridged, &["network-ipam db,web", "unsupported db,web"]),
        ] {
            let project = json!({
                "networks": {"front": front, "back": back, "unused": {}},
                "services": {
                    "web": {"networks": {"front": null, "back": null}},
                    "db": {"networks": {"back": null}},
                },
            });
            let expected: Vec<_> = expected.iter().map(|line| format!("problem {line}")).collect();
            assert_eq!(summary(&check(&from_value(project).unwrap(), &docker)), expected);
        }
    }

    #[test]
    fn settings_that_depend_on_the_host_are_listed() {
        let fixed = json!({"default": {"ipv4_address": "10.1.0.9"}});

        for (service, expected) in [
            (json!({"networks": fixed}), Some("problem fixed-address web")),
            (json!({"networks": fixed, "container_name": "a", "profiles": ["one"]}), None),
            (json!({"container_name": "site"}), Some("note container-name web")),
            (json!({"network_mode": "service:vpn"}), Some("note network-mode web")),
            (json!({"network_mode": "host"}), Some("note network-mode web")),
            (json!({"network_mode": "none"}), None),
            (json!({"links": ["db:mysql"]}), Some("problem link web")),
            (json!({"links": ["db"]}), Some("note link web")),
            (
                json!({"networks": {"default": {"aliases": ["*.test"]}}}),
                Some("problem unsupported web"),
            ),
            (publishing("", "sctp"), Some("problem unsupported web")),
            (publishing("", "tcp"), Some("note published-port web")),
            (publishing("127.0.0.1", "tcp"), None),
        ] {
            let found = summary(&check(&on_app(json!({"web": service})), &HostState::default()));
            assert_eq!(found, expected.into_iter().collect::<Vec<_>>(), "{service}");
        }
    }

    #[test]
    fn link_on_the_default_bridge_must_stay() {
        for link in ["db", "db:mysql"] {
            let project = on_app(json!({"web": {"network_mode": "bridge", "links": [link]}}));

            let advice = check(&project, &HostState::default());

            assert_eq!(summary(&advice), ["note network-mode web", "note link web"]);
            assert!(advice[1].remedy.starts_with("keep the link"), "{advice:?}");
        }
    }

    #[test]
    fn service_with_the_label_gets_no_advice_to_add_it() {
        let mut web = publishing("", "tcp");
        web["labels"] = json!({"weft.publish": "443"});

        assert_eq!(summary(&check(&on_app(json!({"web": web})), &HostState::default())), [""; 0]);
    }

    #[test]
    fn port_on_one_address_gets_no_label() {
        for (ip, text, has_label) in
            [("192.0.2.1", "192.0.2.1:8080:80", false), ("0.0.0.0", "8080:80", true)]
        {
            let project = on_app(json!({"web": publishing(ip, "tcp")}));
            let advice = check(&project, &HostState::default());

            assert_eq!(summary(&advice), ["note published-port web"]);
            assert!(advice[0].problem.contains(text), "{advice:?}");
            assert_eq!(advice[0].remedy.contains("weft.publish"), has_label, "{advice:?}");
        }
    }

    #[test]
    fn only_networks_that_must_change_have_wefts_limits() {
        let review = |driver: &str, is_on_weft: bool| {
            let mut own = json!({"side": {"ipv4_address": "10.9.0.2", "aliases": ["*.test"]}});
            if is_on_weft {
                own["app"] = json!({});
            }
            let side = json!({"driver": driver, "ipam": {"config": [{"subnet": "10.9.0.0/24"}]}});
            let project = json!({
                "networks": {"app": {"name": "app", "external": true}, "side": side},
                "services": {"web": {"networks": own}},
            });
            check(&from_value(project).unwrap(), &HostState::default())
        };
        assert_eq!(summary(&review("bridge", true)), [""; 0]);
        assert_eq!(summary(&review("macvlan", false)), ["note network-not-weft web"]);
        let advice = review("bridge", false);
        let ids: Vec<_> = advice.iter().map(|item| &*item.id).collect();
        assert_eq!(ids, ["network-not-weft", "fixed-address", "unsupported"]);
        assert!(advice[0].remedy.contains("--subnet 10.9.0.0/24"), "{advice:?}");
    }

    #[test]
    fn name_of_another_project_is_listed() {
        let running = [("app", "db", "blog"), ("app", "web", "shop"), ("other", "web", "blog")];
        let endpoints = running.map(|(name, service, project)| {
            let own = endpoint(&network(1, name), "c1", "10.1.0.8");
            from_value(json!({
                "id": own.id, "name": own.name, "aliases": [], "network": name,
                "network_id": own.network, "node": "h1", "node_id": node_id(1), "mac": own.mac,
                "addresses": [], "reachable": true, "service": service,
                "labels": {"com.docker.compose.project": project},
            }))
            .unwrap()
        });
        let member = json!({"networks": {"default": null}});
        let project = on_app(json!({"web": member, "db": member}));
        let advice =
            check(&project, &HostState { endpoints: endpoints.into(), ..HostState::default() });

        assert_eq!(summary(&advice), ["note name-taken db"]);
        assert!(advice[0].problem.contains("project blog") && advice[0].remedy.contains("db.shop"));
    }

    #[test]
    fn label_has_every_port_and_joins_ranges() {
        let ports = [("80", 8080), ("5000", 5000), ("5001", 5001), ("7000-7005", 80)]
            .map(|(published, target)| json!({"published": published, "target": target}));
        let project = on_app(json!({"web": {"networks": {"default": null}, "ports": ports}}));
        let remedy = &check(&project, &HostState::default())[0].remedy;
        assert!(
            remedy.contains(r#""80:8080 5000-5001""#)
                && remedy.contains("app --label-ports-add 80,5000-5001"),
            "{remedy}"
        );
    }

    #[test]
    fn settings_that_would_fail_are_problems() {
        let ipam = json!({"driver": "weft", "config": [{"subnet": "10.1.0.0/24"}]});
        let own = json!({"driver": "weft", "ipam": ipam});

        for (address, labels, id) in [
            ("10.2.0.9", json!({}), "fixed-address"),
            ("10.1.0.9", json!({"weft.publish": "80"}), "published-port"),
            ("10.1.0.9", json!({"traefik.enable": "true"}), "unsupported"),
        ] {
            let networks = json!({"own": {"ipv4_address": address}});
            let web = json!({"profiles": ["a"], "labels": labels, "networks": networks});
            let project =
                from_value(json!({"services": {"web": web}, "networks": {"own": own}})).unwrap();
            assert_eq!(
                summary(&check(&project, &HostState::default())),
                [format!("problem {id} web")]
            );
        }
    }

    fn publishing(ip: &str, protocol: &str) -> Value {
        let port = json!({"target": 80, "published": "8080", "host_ip": ip, "protocol": protocol});
        json!({"networks": {"default": null}, "ports": [port]})
    }

    fn on_app(services: Value) -> Project {
        let networks = json!({"default": {"name": "app", "external": true}});
        from_value(json!({"name": "shop", "services": services, "networks": networks})).unwrap()
    }
}

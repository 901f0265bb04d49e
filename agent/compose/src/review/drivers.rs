//! Checks that a project's networks have weft's drivers. Performs no I/O.

use weft_host::container::labels::BINDING_OPTION;
use weft_shell::{ShellCommand, command};
use weft_terminal::output::join_with_and;

use super::{
    advice::{Advice, Relevance, WRITE},
    clear_text::declared_encryption,
    conversion::{MTU_OPTION, obstacles},
};
use crate::read::{
    host_state::HostState,
    project::{Network, Project},
};

/// Reports a network that does not use weft's driver. Returns `None` if a weft network also
/// connects all of its members.
pub(super) fn foreign_network(project: &Project, key: &str, state: &HostState) -> Option<Advice> {
    let network = &project.networks[key];
    let members = project.members(key);
    let Some(driver) = state.driver(network) else {
        return Some(missing_network(project, key));
    };
    if share_weft_network(project, &members, state) {
        return None;
    }

    if matches!(driver, "macvlan" | "ipvlan") {
        let problem = format!(
            "network {key} has the driver {driver}, so weft's names and policies do not apply to it"
        );
        let remedy = "to reach other hosts' containers by name, also join a weft network. Give \
                      each host its own addresses on this one";
        return Some(
            Advice::note("network-not-weft", &members, problem, remedy).relevant(Relevance::Never),
        );
    }

    let problem = format!(
        "network {key} has the driver {driver}, so weft does not connect {} to other hosts \
         through it",
        join_with_and(&members)
    );
    let remedy = replacement(project, key, state);
    Some(
        Advice::problem("network-not-weft", &members, problem, remedy)
            .relevant(Relevance::IfSeparated),
    )
}

/// Reports the settings that break a network which Compose creates with weft's driver.
pub(super) fn invalid_settings(project: &Project, key: &str) -> Vec<Advice> {
    let network = &project.networks[key];
    if network.driver.as_deref() != Some("weft") {
        return Vec::new();
    }

    let members = project.members(key);
    let mut advice = Vec::new();
    if network.ipam.driver.as_deref() != Some("weft") {
        let problem = format!(
            "network {key} does not use weft's IPAM driver, so hosts allocate the same addresses"
        );
        let name = project.portable_network_name(key);
        let remedy =
            format!(r#"add `ipam: {{driver: weft, options: {{weft.network: "{name}"}}}}`"#);
        advice.push(Advice::problem("network-ipam", &members, problem, remedy));
    }

    let mut options: Vec<_> = network.driver_opts.keys().collect();
    options
        .retain(|name| name.starts_with("com.docker.network.bridge.") && *name != BINDING_OPTION);
    if !options.is_empty() {
        let problem = format!("weft rejects {} on network {key}", join_with_and(options));
        advice.push(Advice::problem("unsupported", &members, problem, "remove the bridge options"));
    }
    advice
}

/// Reports that this host's Docker lacks the external network `key`.
pub(crate) fn missing_network(project: &Project, key: &str) -> Advice {
    let name = &project.networks[key].name;
    let create = command!("weft network create {} --docker", name);
    let update = command!("weft network update {} --docker", name);

    let problem = format!("the external network {name} does not exist in this host's Docker");
    let remedy =
        format!("correct the name, or run `{create}`, or `{update}` if the cluster has it");
    Advice::problem("network-missing", &project.members(key), problem, remedy)
}

fn share_weft_network(project: &Project, services: &[&str], state: &HostState) -> bool {
    project.networks.iter().any(|(key, network)| {
        let members = project.members(key);
        state.is_weft(network) && services.iter().all(|name| members.contains(name))
    })
}

/// Returns the remedy that puts the network `key` on weft with all of its settings.
fn replacement(project: &Project, key: &str, state: &HostState) -> String {
    let network = &project.networks[key];
    let obstacles = obstacles(project, key);
    if !obstacles.is_empty() {
        return format!(
            "keep these services on one host, or remove what weft cannot keep: {}",
            join_with_and(obstacles)
        );
    }
    if network.external {
        return format!(
            "keep these services on one host, or move every project on {} to a weft network with \
             its settings",
            network.name
        );
    }

    // A deployment converts any other network, unless containers outside the project use it.
    if project.services.values().any(|service| service.has_hosts) {
        return "keep these services on one host, or give them a network that only this project uses"
            .into();
    }

    // Offer `weft network create` only if it works. It cannot set a source address, or take a
    // subnet that an existing bridge holds.
    let has_source_address = network.driver_opts.keys().any(|option| option.contains(".host_ip"));
    let is_subnet_taken =
        !network.ipam.config.is_empty() && state.existing_driver(network).is_some();
    if has_source_address || is_subnet_taken {
        return WRITE.into();
    }

    let create = create_command(network, state);
    format!("{WRITE}. Or run `{create}`, and define {key} as `{{name: NAME, external: true}}`")
}

/// Returns the `weft network create` command for a network with the same settings.
fn create_command(network: &Network, state: &HostState) -> ShellCommand {
    let pools = &network.ipam.config;
    let reserved = pools.iter().flat_map(|pool| &pool.aux_addresses);
    let binding = if network.internal { None } else { state.binding_of(network) };
    let encrypted = declared_encryption(network);

    command!("weft network create NAME --docker")
        .option("subnet", pools.iter().map(|pool| &pool.subnet).collect::<Vec<_>>())
        .option("gateway", pools.iter().map(|pool| &pool.gateway).collect::<Vec<_>>())
        .option("ip-range", pools.iter().map(|pool| &pool.ip_range).collect::<Vec<_>>())
        .option(
            "aux-address",
            reserved.map(|(name, ip)| format!("{name}={ip}")).collect::<Vec<_>>(),
        )
        .flag("ipv6", network.enable_ipv6)
        .flag("internal", network.internal)
        .flag("encrypted", encrypted == Some(true))
        .option("opt", (encrypted == Some(false)).then_some("encrypted=false"))
        .option("opt", network.driver_opts.get(MTU_OPTION).map(|mtu| format!("mtu={mtu}")))
        .option("opt", binding.map(|address| format!("{BINDING_OPTION}={address}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixture::project;

    #[test]
    fn advice_for_the_ipam_driver_passes_the_name() {
        let mut project = project(json!({"web": {}}));
        project.networks.get_mut("default").unwrap().driver = Some("weft".into());

        let advice = invalid_settings(&project, "default");

        let options = r#"options: {weft.network: "${COMPOSE_PROJECT_NAME}_default"}"#;
        assert_eq!(advice[0].remedy, format!("add `ipam: {{driver: weft, {options}}}`"));
    }
}

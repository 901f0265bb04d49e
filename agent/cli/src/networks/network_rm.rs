//! Removes a network after listing the services and policies that are deleted with it.

use anyhow::ensure;
use weft_api::types::ServiceMode;

use crate::{
    Client,
    common::{consent, output},
};

/// Removes `network`. Asks first if that deletes anything else, unless `force` is set or the command
/// has no terminal.
pub(crate) async fn remove(agent: &Client, network: &str, force: bool) -> anyhow::Result<()> {
    let status = match agent.network(network).await {
        Ok(status) => status,
        // The removal has its own errors for unknown and predefined networks.
        Err(error) if error.is_missing() => {
            return Ok(agent.remove_network(network, force).await?);
        }
        Err(error) => return Err(error.into()),
    };
    let (id, name) = (status.network.id.to_string(), &status.network.name);
    let declarations = declarations(agent, &id).await?;
    // The agent refuses to remove a network with endpoints, so there is nothing to confirm.
    let asks = !force
        && !declarations.is_empty()
        && status.endpoints.is_empty()
        && consent::is_interactive();
    if asks {
        let question = format!("Removing network {name} also deletes:\n{declarations}\nContinue?");
        ensure!(consent::ask(&question)?, "network {name} was not removed");
    }
    agent.remove_network(&id, force).await?;
    if !asks && !declarations.is_empty() {
        output::report(format_args!("deleted with network {name}:\n{declarations}"));
    }
    Ok(())
}

/// Lists the declared services and the policies of a network, one on each indented line.
async fn declarations(agent: &Client, network: &str) -> anyhow::Result<String> {
    let services = agent.services(Some(network)).await?;
    let policies = agent.policies(Some(network)).await?;
    let services = services.iter().filter(|service| service.mode != ServiceMode::Implied);
    let services = services.map(|service| {
        let ports = service.published.iter().map(|published| {
            format!("{}/{}", published.publication.ports(), published.publication.protocol)
        });
        if service.published.is_empty() {
            format!("  service {}", service.name.as_service())
        } else {
            format!(
                "  service {} (published on {})",
                service.name.as_service(),
                output::list(ports)
            )
        }
    });
    let policies = policies.iter().map(|policy| format!("  policy {}", policy.name));
    Ok(services.chain(policies).collect::<Vec<_>>().join("\n"))
}

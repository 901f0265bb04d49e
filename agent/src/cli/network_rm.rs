//! Removes a network after listing the services and policies that are deleted with it.

use std::io::{self, BufRead, IsTerminal, Write};

use anyhow::ensure;

use super::{Client, client::encode, output};
use crate::api::types::{NetworkStatus, PolicyStatus, ServiceMode, ServiceStatus};

/// Removes `network`. Asks first if that deletes anything else, unless `force` is set or the command
/// has no terminal.
pub(super) async fn remove(agent: &Client, network: &str, force: bool) -> anyhow::Result<()> {
    let path = |network: &str| format!("/v1/networks/{}?force={force}", encode(network));
    let status: NetworkStatus = match agent.get(&format!("/v1/networks/{}", encode(network))).await
    {
        Ok(status) => status,
        // The removal has its own errors for unknown and predefined networks.
        Err(error) if error.is_missing() => return Ok(agent.delete(&path(network)).await?),
        Err(error) => return Err(error.into()),
    };
    let (id, name) = (status.network.id.to_string(), &status.network.name);
    let declarations = declarations(agent, &id).await?;
    // The agent refuses to remove a network with endpoints, so there is nothing to confirm.
    let asks = !force
        && !declarations.is_empty()
        && status.endpoints.is_empty()
        && io::stdin().is_terminal()
        && io::stderr().is_terminal();
    if asks {
        let question = format!("Removing network {name} also deletes:\n{declarations}\nContinue?");
        let is_confirmed = confirm(&question, io::stdin().lock(), io::stderr())?;
        ensure!(is_confirmed, "network {name} was not removed");
    }
    let () = agent.delete(&path(&id)).await?;
    if !asks && !declarations.is_empty() {
        output::report(format_args!("deleted with network {name}:\n{declarations}"));
    }
    Ok(())
}

/// Lists the declared services and the policies of a network, one on each indented line.
async fn declarations(agent: &Client, network: &str) -> anyhow::Result<String> {
    let services: Vec<ServiceStatus> =
        agent.get(&format!("/v1/services?network={network}")).await?;
    let policies: Vec<PolicyStatus> = agent.get(&format!("/v1/policies?network={network}")).await?;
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

/// Asks a question whose default answer is no.
fn confirm(question: &str, mut input: impl BufRead, mut prompt: impl Write) -> io::Result<bool> {
    write!(prompt, "{question} [y/N] ")?;
    prompt.flush()?;
    let mut answer = String::new();
    input.read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_confirms() {
        let confirms = |answer: &str| confirm("Continue?", answer.as_bytes(), io::sink()).unwrap();
        assert!(["y\n", " Yes \n"].into_iter().all(confirms));
        assert!(!["", "\n", "n\n", "yeah\n"].into_iter().any(confirms));
    }
}

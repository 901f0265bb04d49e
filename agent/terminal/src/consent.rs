//! Confirms a side effect, such as closing a live port or losing a key. A user on a terminal is asked.
//! A script cannot answer, so it is refused unless it passes `--force`.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, IsTerminal, Write},
};

use anyhow::ensure;
use weft_api::{
    client::Client,
    types::{Attach, ClosedPort, DryRun, DryRunOutcome, ReplacedLabels},
};
use weft_control::{
    apply::Change,
    cluster::LabelSetting,
    projection::{host_ports, overlap, places},
    request::SERVICE_LABEL,
};
use weft_model::Label;

use super::output;

/// The remedy for a command that takes another service's port.
pub const OTHER_PORT: &str = "choose another port, or repeat the command with --force";

/// Asks the user to confirm `effect`, unless `force` is set. If the user declines or there is no
/// terminal, fails with an error that ends in `remedy`, which must name `--force`.
pub fn require(force: bool, effect: &str, remedy: &str) -> anyhow::Result<()> {
    if force {
        return Ok(());
    }

    let is_confirmed = is_interactive() && ask(&format!("This command would {effect}. Continue?"))?;
    ensure!(is_confirmed, "this command would {effect}; {remedy}");
    Ok(())
}

/// Tries `change` in the agent's dry run, and requires consent if it would close a port that labels publish.
pub async fn for_change(
    agent: &Client,
    force: bool,
    change: Change,
    remedy: &str,
) -> anyhow::Result<()> {
    if force {
        return Ok(());
    }
    let Some(outcome) = try_change(agent, change).await? else { return Ok(()) };
    for_closing(force, &outcome.closed_ports, remedy)
}

/// Tries `change` in the agent's dry run. Returns `None` if the agent refuses the change, which the
/// real request then reports.
pub async fn try_change(agent: &Client, change: Change) -> anyhow::Result<Option<DryRunOutcome>> {
    let request = DryRun { changes: vec![change], flows: false };
    match agent.dry_run(&request).await {
        Ok(outcome) => Ok(outcome.refused.is_none().then_some(outcome)),
        Err(error) if error.is_rejected() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Describes the effects of a dry run on container labels, for a prompt. Returns `None` if there are
/// none.
pub fn side_effects(outcome: &DryRunOutcome) -> Option<String> {
    let mut effects = Vec::from_iter(closing(&outcome.closed_ports));
    for ReplacedLabels { network, service, settings } in &outcome.replaced_labels {
        let labels = BTreeSet::from_iter(settings.iter().map(LabelSetting::label));
        effects.push(format!(
            "make service {} in network {network} ignore {} in its containers' labels",
            service.as_service(),
            output::join_with_and(labels)
        ));
    }
    (!effects.is_empty()).then(|| effects.join(", and "))
}

/// Requires consent if the new endpoint would take a port on this host from another service, which
/// publishes it through container labels.
pub async fn for_attaching(agent: &Client, force: bool, new: &Attach) -> anyhow::Result<()> {
    // Only a host port that the user has chosen can conflict. An automatic port is always free.
    let fixed_ports: Vec<_> = new
        .ports
        .iter()
        .filter_map(|port| Some(host_ports(port.host_ip, port.protocol, port.host_port?)))
        .flatten()
        .collect();
    if force || fixed_ports.is_empty() {
        return Ok(());
    }

    let labelled_service = new.labels.get(SERVICE_LABEL).map(String::as_str);
    let own_service = new.service.as_ref().map(Label::as_str).or(labelled_service);

    let mut closed = Vec::new();
    for service in agent.services(None).await? {
        if !service.from_labels || Some(service.name.as_str()) == own_service {
            continue;
        }
        // Find the service's ports that are open on this host and overlap a requested port in
        // address, protocol and number.
        for port in service.published.iter().filter(|port| port.here == "open") {
            let is_taken = places(&port.publication)
                .any(|place| fixed_ports.iter().any(|fixed| overlap(fixed, &place)));
            if is_taken {
                closed.push(ClosedPort {
                    network: service.network.clone(),
                    service: service.name.clone(),
                    publication: port.publication,
                });
            }
        }
    }
    for_closing(force, &closed, OTHER_PORT)
}

/// Requires consent unless `closed` is empty.
pub fn for_closing(force: bool, closed: &[ClosedPort], remedy: &str) -> anyhow::Result<()> {
    closing(closed).map_or(Ok(()), |effect| require(force, &effect, remedy))
}

/// Describes the closing of the ports in `closed`, for a prompt. Returns `None` if there are none.
fn closing(closed: &[ClosedPort]) -> Option<String> {
    if closed.is_empty() {
        return None;
    }

    let ports = closed.iter().map(|ClosedPort { network, service, publication }| {
        let ports = publication.ports();
        let protocol = publication.protocol;
        format!("port {ports}/{protocol} of service {} in network {network}", service.as_service())
    });
    Some(format!(
        "close {}, which container labels publish (while another service has such a port, those \
         containers cannot start again until you change their label)",
        output::list(ports)
    ))
}

pub fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a question on the terminal. The default answer is no.
pub fn ask(question: &str) -> io::Result<bool> {
    confirm(question, io::stdin().lock(), io::stderr())
}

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
    fn closing_a_port_mentions_the_next_start() {
        let publication = weft_control::services::labels::ServiceLabels::parse(
            &[("weft.publish".to_owned(), "80".to_owned())].into(),
        );
        let closed = ClosedPort {
            network: "app".parse().unwrap(),
            service: "site".parse().unwrap(),
            publication: publication.unwrap().unwrap().published[0],
        };

        assert!(closing(&[closed]).unwrap().contains("cannot start again"));
    }

    #[test]
    fn only_yes_confirms() {
        let confirms = |answer: &str| confirm("Continue?", answer.as_bytes(), io::sink()).unwrap();
        assert!(["y\n", " Yes \n"].into_iter().all(confirms));
        assert!(!["", "\n", "n\n", "yeah\n"].into_iter().any(confirms));
    }
}

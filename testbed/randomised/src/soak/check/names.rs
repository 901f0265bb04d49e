//! Compares the DNS answers inside containers with the model.

use std::{
    net::{IpAddr, UdpSocket},
    time::Duration,
};

use weft_testbed::{Question, query};

use super::{Active, Differences, kernel};
use crate::soak::{
    declarations::{CONTAINERS, DOMAIN, Prefer, SERVICES},
    listing,
    model::{Container, Key, Model},
    outcome::{Outcome, Violation},
    sockets::OUTSIDE,
    world::World,
};

pub(super) fn compare(world: &World, model: &Model, active: &Active) -> Differences {
    let has_agent = |client: &&Container| model.stopped_agent != Some(client.host);
    let mut differences = Vec::new();
    for (id, network) in model.networks() {
        for client in model.clients(id).into_iter().filter(has_agent) {
            for (name, addresses) in answers(model, active, id, client) {
                let full = format!("{name}.{}.weft.internal", network.name);
                let found = resolve(world, client, [(full.clone(), addresses)])?;
                let is_withheld = !found.is_empty()
                    && may_be_withheld(model, id, client, name.trim_start_matches("tasks."))
                    && resolve(world, client, [(full, Vec::new())])?.is_empty();
                let is_silent = found.iter().any(|it| it.kind == "dns-silent");
                differences.extend(found.into_iter().filter(|_| !is_withheld));
                if is_silent {
                    break;
                }
            }
        }
        // Every container has its own DNS sockets.
        for client in model.members(id).into_iter().filter(has_agent) {
            let name = format!("{}.{}", client.spec.name, network.name);
            differences.extend(resolve(
                world,
                client,
                [(name, model.addresses(id, client).to_vec())],
            )?);
        }
    }
    for client in model.containers.values().filter(has_agent) {
        if let Some(resolves) = should_resolve_domain(world, model, client)? {
            // Docker forwards permitted names to the host's servers, and lab hosts have none.
            if resolves && client.is_docker() {
                continue;
            }
            // The policy that started a refusal may have kept the name resolving.
            let policies = || world.nodes[usize::from(client.host) - 1].get("policies");
            if !resolves && policies()?.as_array().into_iter().flatten().any(listing::is_lookup) {
                continue;
            }
            let addresses: Vec<_> = resolves.then_some(OUTSIDE[0]).into_iter().collect();
            differences.extend(resolve(world, client, [(DOMAIN.to_owned(), addresses)])?);
        }
    }
    Ok(differences)
}

/// Returns whether `client` must get an answer for the external name, or `None` if no policy
/// concerns that.
pub(super) fn should_resolve_domain(
    world: &World,
    model: &Model,
    client: &Container,
) -> Outcome<Option<bool>> {
    let routed = kernel::routed_network(world, model, client)?;
    let Some(resolves) = model.resolves_domain(client, routed.as_ref()) else { return Ok(None) };

    // Release 0.9.0 refuses names only under a domain policy.
    let node = &world.nodes[usize::from(client.host) - 1];
    let never_refuses = node.is_previous() && !model.has_domain_policy(client);
    Ok(Some(resolves || never_refuses))
}

/// Returns whether the client's project may still own a name that it does not run in `network`.
fn may_be_withheld(model: &Model, network: &str, client: &Container, name: &str) -> bool {
    let project = &client.spec.project;
    let mut bearers = model.backends(network, name).into_iter().chain(model.container(name));
    project.clone().is_some_and(|it| model.deployed.contains(&(it, name.to_owned())))
        && model.service(network, name).is_none()
        && bearers.all(|it| it.spec.project != *project)
}

/// Returns every name that steps use, with the addresses that `client` must get for it.
fn answers(
    model: &Model,
    active: &Active,
    network: &str,
    client: &Container,
) -> Vec<(String, Vec<IpAddr>)> {
    let addresses = |container: &Container| model.addresses(network, container).to_vec();
    let own = |name: &str| (name.to_owned(), model.container(name).map_or_default(addresses));
    let mut answers = CONTAINERS.map(own).to_vec();
    // No answer lets the client reach a container that is cut off, so accept any.
    answers.retain(|(name, _)| {
        model.container(name).is_none_or(|target| !model.is_cut_off(network, target.host))
    });
    for name in SERVICES {
        // A client gets only the backends of its own project, unless the service is declared.
        let is_fellow =
            |it: &Container| it.spec.project.is_some() && it.spec.project == client.spec.project;
        let is_scoped = model.service(network, name).is_none()
            && model.backends(network, name).into_iter().any(is_fellow);
        let backends = active[&(network.to_owned(), name.to_owned())].iter();
        let backends = backends.filter(|it| !is_scoped || is_fellow(it));
        let tasks: Vec<_> = backends.clone().flat_map(addresses).collect();
        // The name of a service from labels omits remote backends if their project prefers local ones.
        let is_passed_over = |remote: &Container| {
            let mut local = backends.clone().filter(|it| it.host == client.host);
            remote.host != client.host
                && model.service(network, name).is_none()
                && model.preference(network, name, remote) == Prefer::Local
                && local.any(|it| it.spec.project == remote.spec.project)
        };
        let named = backends.clone().filter(|it| !is_passed_over(it)).flat_map(addresses).collect();
        let vips = model.vips.get(&Key::Service(network.to_owned(), name.to_owned()));
        answers.push((
            name.to_owned(),
            vips.filter(|vips| !vips.is_empty()).unwrap_or(&named).clone(),
        ));
        answers.push((format!("tasks.{name}"), tasks));
    }
    answers
}

fn resolve(
    world: &World,
    client: &Container,
    names: impl IntoIterator<Item = (String, Vec<IpAddr>)>,
) -> Differences {
    let socket = world.netns(client).enter(|| UdpSocket::bind("0.0.0.0:0"))?;
    socket.connect("127.0.0.11:53")?;
    let (who, mut differences) = (format!("{} on h{}", client.uid, client.host), Vec::new());
    for (name, addresses) in names {
        for question in [Question::A, Question::Aaaa] {
            let mut expected = addresses.clone();
            expected.retain(|address| address.is_ipv4() == (question == Question::A));
            expected.sort();
            let mut reply = match query(&socket, &name, question, Duration::from_secs(2)) {
                Ok(reply) => reply,
                Err(error) => {
                    return Ok(vec![Violation::new("dns-silent", format!("{who}: {error:#}"))]);
                }
            };
            reply.addresses.sort();
            if reply.addresses != expected || ![NOERROR, NXDOMAIN].contains(&reply.rcode) {
                let detail =
                    format!("{who} gets {reply:?} for {name} {question:?}, not {expected:?}");
                differences.push(Violation::new("dns-answer", detail));
            }
        }
    }
    Ok(differences)
}

const NOERROR: u8 = 0;
const NXDOMAIN: u8 = 3;

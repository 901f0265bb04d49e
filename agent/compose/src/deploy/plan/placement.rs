//! Assigns the services to hosts, and selects the hosts to which a deployment logs in.

use std::collections::BTreeSet;

use anyhow::{anyhow, ensure};
use weft_model::CollectTree as _;
use weft_terminal::output::{self, join_with_and};

use super::guards::has_deployed;
use crate::{
    deploy::facts::{Options, host::Host},
    place::{
        guards::check_hosts,
        layout::Layout,
        notes,
        placement::{Earlier, Placement},
        request::Request,
    },
    read::record::Nodes,
    review::{advice::Advice, keys},
};

/// Removes the services from `disabled` that this command or an unfinished one names or starts.
/// Their ties then count, although they may have no container.
pub(crate) fn enable_named(disabled: &mut BTreeSet<String>, options: &Options, here: &Host) {
    let mut named: Vec<_> = options.services.iter().collect();
    named.extend(options.place.iter().map(|request| &request.service));
    if let Some(pending) = &here.deployment.pending {
        named.extend(pending.requests.keys().chain(&pending.running));
    }
    disabled.retain(|service| !named.contains(&service));
}

/// Computes the placement, and fails if it cannot be deployed. `here` is this host.
pub(crate) fn place<'a>(
    layout: &'a Layout<'a>,
    earlier: &'a Earlier,
    options: &Options,
    here: &Host,
) -> anyhow::Result<Placement<'a>> {
    if let Some(advice) = keys::check(layout.project, layout.state).first() {
        return Err(advice_as_error(advice));
    }

    let requests = requests(layout, options, here);
    let requests = if requests.is_empty() { None } else { Some(&requests[..]) };
    let placement = Placement::new(layout, earlier, requests)
        .map_err(|error| blame_missing_override(error, layout, earlier, here))?;

    check_hosts(&placement)?;
    if let Some(advice) = notes::unnamed_duplicates(&placement).first() {
        return Err(advice_as_error(advice));
    }
    for (service, hosts) in &placement.record.services {
        ensure!(
            placement.has_only_members(hosts) || placement.is_dormant(service),
            "a host of {service} has left the cluster; name its hosts with --place {service}=HOST"
        );
    }
    Ok(placement)
}

/// Returns the hosts in the old or the new placement, and those with containers of the project.
pub(crate) fn involved_hosts(placement: &Placement<'_>, here: &Host) -> Nodes {
    let placed = placement.record.services.values().chain(placement.before.values());
    let mut nodes: Nodes = placed.flatten().copied().collect_tree();
    nodes.extend(placement.hosts.iter().filter(|host| host.has_containers()).map(|host| host.id));
    nodes.extend(&here.deployment.hosts);
    nodes
}

pub(crate) fn advice_as_error(advice: &Advice) -> anyhow::Error {
    anyhow!("{}; {}", advice.problem, advice.remedy)
}

/// Names a missing override as the cause of a refusal, if other hosts have received it.
fn blame_missing_override(
    error: anyhow::Error,
    layout: &Layout<'_>,
    earlier: &Earlier,
    here: &Host,
) -> anyhow::Error {
    let mut holders: Vec<_> = layout.state.hosts.iter().collect();
    holders.retain(|host| host.id != here.id && here.deployment.hosts.contains(&host.id));
    if earlier.record.is_some() || !has_deployed(here) || holders.is_empty() {
        return error;
    }

    anyhow!(
        "{error}\nweft's override is missing from this directory, and the last deployment left it \
         on {}; first restore its two files, for example with `git stash pop`, or copy them from \
         there",
        join_with_and(holders.iter().map(|host| &host.name))
    )
}

/// Returns this command's `--place` requests, followed by the requests of an unfinished
/// deployment that still apply.
fn requests(layout: &Layout<'_>, options: &Options, here: &Host) -> Vec<Request> {
    let mut requests = options.place.clone();
    let Some(pending) = &here.deployment.pending else { return requests };

    // The services of a group must run on the same hosts. A new request for one of them
    // therefore replaces the pending requests of the whole group.
    let mut unnamed_groups = layout.groups();
    unnamed_groups.retain(|group| {
        options.place.iter().all(|request| !group.contains(request.service.as_str()))
    });

    for (service, hosts) in &pending.requests {
        let hosts_exist =
            hosts.iter().all(|id| layout.state.hosts.iter().any(|host| host.id == *id));
        let still_applies = unnamed_groups.iter().any(|group| group.contains(service.as_str()));
        if hosts_exist && still_applies {
            requests.extend(format!("{service}={}", output::list(hosts)).parse::<Request>());
        }
    }
    requests
}

//! A value of `--place`.

use std::{collections::BTreeMap, str::FromStr};

use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};
use weft_model::NodeId;
use weft_terminal::output::join_with_and;

use super::layout::Layout;
use crate::read::{hosts::Host, record::Nodes};

/// The shortest prefix that selects a node by its ID. Tables show this many characters.
const MIN_ID_PREFIX: usize = 12;

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Request {
    pub(crate) service: String,
    hosts: Vec<String>,
}

impl FromStr for Request {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (service, hosts) = text.split_once('=').unwrap_or_default();
        let hosts: Vec<_> = hosts.split(',').map(|host| host.trim().to_owned()).collect();

        let has_invalid_host = hosts.iter().any(|host| host.is_empty() || host.contains('='));
        if service.trim().is_empty() || has_invalid_host {
            return Err("expected SERVICE=HOST or SERVICE=HOST,HOST");
        }
        Ok(Self { service: service.trim().into(), hosts })
    }
}

/// Returns the hosts of each named service.
pub(super) fn resolve(
    layout: &Layout<'_>,
    requests: &[Request],
) -> anyhow::Result<BTreeMap<String, Nodes>> {
    let project = layout.project;
    let mut resolved = BTreeMap::new();

    for Request { service, hosts } in requests {
        ensure!(
            project.services.contains_key(service),
            "project {} has no service {service}; it has {}",
            project.name,
            join_with_and(project.service_names())
        );

        let mut nodes = Nodes::new();
        for text in hosts {
            nodes.insert(find_host(&layout.state.hosts, text)?);
        }

        ensure!(
            resolved.get(service).is_none_or(|previous| *previous == nodes),
            "--place names {service} twice; list its hosts once, separated by commas"
        );
        resolved.insert(service.clone(), nodes);
    }
    Ok(resolved)
}

/// Finds the one host whose name or ID prefix is `text`.
fn find_host(hosts: &[Host], text: &str) -> anyhow::Result<NodeId> {
    let matching = hosts.iter().filter(|host| {
        let is_id = text.len() >= MIN_ID_PREFIX && host.id.to_string().starts_with(text);
        is_id || host.name.eq_ignore_ascii_case(text)
    });

    match matching.into_iter().collect::<Vec<_>>()[..] {
        [only] => Ok(only.id),
        [] => bail!("the cluster has no host {text}; choose one from `weft node ls`"),
        _ => bail!("several hosts have the name {text}; use an ID from `weft node ls`"),
    }
}

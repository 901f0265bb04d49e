//! A value of `--place`.

use std::{collections::BTreeMap, str::FromStr};

use anyhow::{bail, ensure};
use weft_model::NodeId;

use crate::containers::compose::{
    advice::some,
    hosts::Host,
    spread::{layout::Layout, record::Nodes},
};

/// The length of the node IDs in tables.
const MIN_ID_PREFIX: usize = 12;

#[derive(Clone, Debug)]
pub(in crate::containers::compose) struct Request {
    service: String,
    hosts: Vec<String>,
}

impl FromStr for Request {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (service, hosts) = text.split_once('=').unwrap_or_default();
        let hosts = Vec::from_iter(hosts.split(',').map(|it| it.trim().to_owned()));
        if service.trim().is_empty() || hosts.iter().any(|it| it.is_empty() || it.contains('=')) {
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
    let (project, mut all) = (layout.project, BTreeMap::new());
    for Request { service, hosts } in requests {
        ensure!(
            project.services.contains_key(service),
            "project {} has no service {service}; it has {}",
            project.name,
            some(&Vec::from_iter(project.services.keys()))
        );
        let mut nodes = Nodes::new();
        for text in hosts {
            nodes.insert(host(&layout.surroundings.hosts, text)?);
        }
        ensure!(
            all.insert(service.clone(), nodes.clone()).is_none_or(|it| it == nodes),
            "--place names {service} twice; list its hosts once, separated by commas"
        );
    }
    Ok(all)
}

fn host(all: &[Host], text: &str) -> anyhow::Result<NodeId> {
    let is_meant = |it: &&Host| {
        it.name.eq_ignore_ascii_case(text)
            || text.len() >= MIN_ID_PREFIX && it.id.to_string().starts_with(text)
    };
    match Vec::from_iter(all.iter().filter(is_meant))[..] {
        [only] => Ok(only.id),
        [] => bail!("the cluster has no host {text}; choose one from `weft node ls`"),
        _ => bail!("several hosts have the name {text}; use an ID from `weft node ls`"),
    }
}

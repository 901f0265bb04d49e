//! Finds what an agent still holds after all containers and networks have been removed.

use std::{collections::BTreeMap, fs};

use anyhow::Context as _;
use serde_json::Value;
use weft_testbed::items;

use super::Differences;
use crate::soak::{
    node::{Node, text},
    outcome::{Outcome, Violation, wait_until},
    world::World,
};

/// The resources of each host just after it joined the cluster.
#[derive(Debug)]
pub(super) struct Baseline(Vec<Resources>);

impl Baseline {
    pub(super) fn read(world: &World) -> Outcome<Self> {
        let mut all = Vec::new();
        for node in &world.nodes {
            let mut resources = Resources::default();
            wait_until("the host accepts tunnel packets from its peers", || {
                resources = Resources::read(node).unwrap_or_default();
                resources.counts.get("element of weft tunnels4") == Some(&(world.nodes.len() - 1))
            })?;
            all.push(resources);
        }
        Ok(Self(all))
    }

    pub(super) fn leftovers(&self, world: &World) -> Differences {
        let mut differences = Vec::new();
        // Releases differ in their threads and descriptors.
        let comparable = |(node, _): &(&Node, _)| node.was_previous == node.is_previous();
        for (node, before) in world.nodes.iter().zip(&self.0).filter(comparable) {
            let (host, now) = (node.number, Resources::read(node)?);
            let extra = now.counts.iter().filter_map(|(what, count)| {
                let extra = count.saturating_sub(before.counts.get(what).copied().unwrap_or(0));
                (extra > 0).then(|| format!("{extra} × {what}"))
            });
            let extra: Vec<_> = extra.collect();
            if !extra.is_empty() {
                differences
                    .push(Violation::new("leak", format!("h{host} has {}", extra.join(", "))));
            }
            if now.memory_kib > before.memory_kib + MAX_GROWTH_KIB {
                let detail =
                    format!("h{host} had {} KiB, and has {}", before.memory_kib, now.memory_kib);
                differences.push(Violation::new("memory", detail));
            }
        }
        Ok(differences)
    }
}

/// The resources of one host, in a form that can be compared between two idle moments.
#[derive(Debug, Default)]
struct Resources {
    counts: BTreeMap<String, usize>,
    memory_kib: u64,
}

impl Resources {
    fn read(node: &Node) -> anyhow::Result<Self> {
        let (agent, mut resources) = (node.process(node.agent_pid()?)?, Self::default());
        let output = node.host.sh(INVENTORY)?;
        let (ruleset, others) = output.split_once('\n').context("nft printed nothing")?;
        others.lines().for_each(|line| resources.add(line.trim().to_owned(), 1));
        // Empty tables may stay.
        for object in items(&serde_json::from_str::<Value>(ruleset)?["nftables"]) {
            for set in [&object["set"], &object["map"]] {
                let what = format!("element of {} {}", text(&set["table"]), text(&set["name"]));
                resources.add(what, items(&set["elem"]).len());
            }
        }
        let unnumbered = |name: &str| name.trim().replace(|c: char| c.is_ascii_digit(), "");
        // Docker keeps idle connections to the plugin open.
        let unix = fs::read_to_string(agent.join("net/unix"))?;
        let plugin = unix.lines().filter(|line| line.ends_with("/docker/plugins/weft.sock"));
        let plugin = plugin.filter_map(|line| line.split_whitespace().nth(6));
        let plugin: Vec<_> = plugin.map(|inode| format!("socket:[{inode}]")).collect();
        for entry in fs::read_dir(agent.join("fd"))? {
            let target = fs::read_link(entry?.path())?.to_string_lossy().into_owned();
            resources.add(
                format!("descriptor {}", unnumbered(&target)),
                usize::from(!plugin.contains(&target)),
            );
        }
        for entry in fs::read_dir(agent.join("task"))? {
            let name = unnumbered(&fs::read_to_string(entry?.path().join("comm"))?);
            // After the agent has restarted itself, its threads are named after the binary's file.
            let name = if name.starts_with("weft") { "weft" } else { &name };
            resources.add(format!("thread {name}"), usize::from(!name.starts_with("tokio")));
        }
        for part in LAZY_PARTS {
            if !resources.counts.contains_key(part[0].0) {
                continue;
            }
            for &(what, count) in part {
                resources
                    .counts
                    .entry(what.to_owned())
                    .and_modify(|it| *it = it.saturating_sub(count));
            }
        }
        let status = fs::read_to_string(agent.join("status"))?;
        let memory = status.lines().find_map(|line| line.strip_circumfix("RssAnon:", "kB"));
        resources.memory_kib = memory.context("the agent has no RssAnon")?.trim().parse()?;
        Ok(resources)
    }

    fn add(&mut self, what: String, count: usize) {
        *self.counts.entry(what).or_default() += count;
    }
}

/// Prints the ruleset in one line, and then one line for each other object of the host.
const INVENTORY: &str = r#"
nft -j list ruleset
ls /run/netns /run/weft /sys/class/net
ip rule
ip route | cut -d' ' -f1
ss -Hltun | awk '{ sub(/.*:/, "", $5); print $1, $5 }'
grep -o 'netns/weft-.*' /proc/mounts || true
pgrep weft | sed 's/.*/weft process/'
"#;

/// The resources of the parts that start on first use and keep running, each with its threads first.
const LAZY_PARTS: [&[(&str, usize)]; 2] = [&PROXY_RELAY, &DNS_RULES];
const DNS_RULES: [(&str, usize); 2] =
    [("thread dns-rules", 1), ("descriptor anon_inode:[eventpoll]", 1)];
const PROXY_RELAY: [(&str, usize); 4] = [
    ("thread proxy", 2),
    ("descriptor anon_inode:[eventpoll]", 2),
    ("descriptor anon_inode:[eventfd]", 1),
    ("descriptor socket:[]", 1),
];
const MAX_GROWTH_KIB: u64 = 40 << 10;

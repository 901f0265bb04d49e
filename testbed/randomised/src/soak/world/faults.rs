//! Injects faults, and heals the cluster.

use std::{
    net::{IpAddr, Ipv4Addr},
    process::Command,
    sync::MutexGuard,
    thread,
    time::Duration,
};

use weft_testbed::{Disk, Stop, pace};

use super::{CUTS, STARTABLE, World};
use crate::soak::{
    locked,
    model::{Container, Fact, Key},
    node::{FIREWALL, Node, Power, text},
    outcome::{Failure, Outcome, need, optional, wait_until},
    sockets::OUTSIDE,
    step::{Part, Step},
    traffic::Outage,
};

/// The disturbances since the last check.
#[derive(Debug, Default)]
pub(super) struct Faults {
    pub(super) count: usize,
    /// Whether several operations are running at once.
    pub(super) is_racing: bool,
    pub(super) is_cut: bool,
    crash: Option<Crash>,
}

/// The crash of an agent during the current operation.
#[derive(Clone, Copy, Debug)]
struct Crash {
    host: u8,
    is_over: bool,
}

impl World {
    pub(super) fn faults(&self) -> MutexGuard<'_, Faults> {
        locked(&self.faults)
    }

    pub(in crate::soak) fn count_faults(&self) -> usize {
        self.faults().count
    }

    /// Returns whether an agent may refuse a valid request.
    pub(in crate::soak) fn has_faults(&self) -> bool {
        self.count_faults() > 0
    }

    pub(in crate::soak) fn clear_faults(&self) {
        self.faults().count = 0;
    }

    pub(super) fn fault(&self, outage: Outage, node: &Node) {
        self.faults().count += 1;
        self.traffic.excuse_outage(outage, node.number);
    }

    pub(super) fn kill(&self, node: &Node, graceful: bool) -> Outcome {
        self.fault(Outage::Agent, node);
        Ok(node.stop_agent(if graceful { Stop::Gracefully } else { Stop::Killed })?)
    }

    pub(super) fn freeze(&self, node: &Node) -> Outcome {
        self.fault(Outage::Agent, node);
        Ok(node.freeze_agent(true)?)
    }

    pub(super) fn upgrade(&self, node: &Node) -> Outcome {
        need(node.is_previous())?;
        self.kill(node, true)?;
        node.upgrade()?;
        Ok(node.start_agent()?)
    }

    /// Kills an agent `delay` after the start of an operation, and restarts it at once.
    pub(super) fn crash_during(&self, node: &Node, delay: Duration, operation: &Step) -> Outcome {
        self.fault(Outage::Agent, node);
        self.faults().crash = Some(Crash { host: node.number, is_over: false });
        let crash = || {
            pace(delay);
            let restarted = node.crash_agent();
            self.faults().crash = Some(Crash { host: node.number, is_over: true });
            restarted
        };
        let (outcome, restarted) = thread::scope(|scope| {
            let crash = scope.spawn(crash);
            (self.perform(operation), crash.join().expect("the crash does not panic"))
        });
        self.faults().crash = None;
        restarted?;
        match outcome {
            Err(Failure::Unanswered(_)) => Ok(()),
            other => optional(other),
        }
    }

    pub(super) fn is_crashing(&self, node: &Node) -> bool {
        self.faults().crash.is_some_and(|crash| crash.host == node.number)
    }

    /// Waits for the end of a crash that interrupts the current operation.
    pub(super) fn await_restart(&self, node: &Node) -> Outcome {
        wait_until("the agent has restarted", || {
            self.faults().crash.is_none_or(|crash| crash.host != node.number || crash.is_over)
        })
    }

    pub(super) fn power_off(&self, node: &Node) -> Outcome {
        self.fault(Outage::Links, node);
        let containers = self.containers_on(node);
        containers.iter().for_each(|container| self.traffic.excuse_container(&container.uid));
        self.release_ports(node);
        node.power_off()?;
        let services = containers.iter().filter_map(|it| Some((it.host, it.spec.service.clone()?)));
        self.model().lost.extend(services);
        containers.iter().for_each(|container| self.forget(container));
        Ok(())
    }

    pub(super) fn start(&self, node: &Node) -> Outcome {
        match node.power() {
            Power::AgentFrozen => node.freeze_agent(false)?,
            Power::AgentStopped => node.start_agent()?,
            Power::Off => {
                node.power_on(&self.lab)?;
                self.record_address(node);
                node.start_agent()?;
                node.docker.iter().try_for_each(|docker| docker.start_daemon(&[]))?;
            }
            Power::Up | Power::Evicted => return Err(Failure::Skipped),
        }
        Ok(())
    }

    pub(super) fn cut(&self, pairs: &[(u8, u8)]) -> Outcome {
        self.drop_frames(pairs, "")
    }

    /// Like [`cut`](Self::cut), but beyond a router, so that ARP still works.
    pub(in crate::soak) fn cut_routes(&self, pairs: &[(u8, u8)]) -> Outcome {
        self.drop_frames(pairs, "ether type ip")
    }

    fn drop_frames(&self, pairs: &[(u8, u8)], condition: &str) -> Outcome {
        for node in &self.nodes {
            if pairs.iter().any(|&(from, to)| node.number == from || node.number == to) {
                self.fault(Outage::Underlay, node);
            }
        }
        self.faults().is_cut = true;
        Ok(CUTS.block(&self.lab, pairs, condition)?)
    }

    pub(super) fn mend(&self) -> Outcome {
        need(std::mem::take(&mut self.faults().is_cut))?;
        Ok(CUTS.clear(&self.lab)?)
    }

    pub(in crate::soak) fn set_disk(&self, node: &Node, disk: Disk) -> Outcome {
        self.faults().count += 1;
        Ok(disk.set_on(&node.host)?)
    }

    /// Removes the host's nftables rules, as a firewall reload does.
    pub(super) fn flush(&self, node: &Node) -> Outcome {
        self.fault(Outage::HostRules, node);
        node.host.sh("nft flush ruleset")?;
        node.host.sh(FIREWALL)?;
        Ok(())
    }

    pub(super) fn damage(&self, node: &Node, network: &str, part: Part) -> Outcome {
        let (netns, uplink) =
            (format!("weft-{}", &network[..12]), format!("wfu{}", &network[..12]));
        need(node.host.root()?.join("run/netns").join(&netns).exists())?;
        self.fault(if part == Part::Rules { Outage::NetworkRules } else { Outage::Links }, node);
        let script = match part {
            Part::Uplink => format!("ip link del {uplink}"),
            Part::UplinkState => format!("ip link set {uplink} down"),
            Part::Tunnel => format!("ip -n {netns} link del vx0 || ip -n {netns} link del tap0"),
            Part::Bridge => format!("ip -n {netns} link del br0"),
            Part::BridgeState => format!("ip -n {netns} link set br0 down"),
            Part::Rules => format!("ip netns exec {netns} nft flush ruleset"),
            Part::Neighbours => format!("ip -n {netns} neigh flush dev br0 nud all"),
            Part::Namespace => format!("ip netns del {netns}"),
        };
        // The part may be missing already.
        node.host.exec(&["sh", "-c", &script])?;
        Ok(())
    }

    /// Deletes one interface inside a container.
    pub(super) fn unplug(&self, container: &Container) -> Outcome {
        need(!self.model().networks_of(container).is_empty())?;
        self.fault(Outage::Links, self.host_of(container));
        let script =
            r#"ip link del "$(ip -o link show type veth | sed 's/^[0-9]*: //; s/@.*//; q')""#;
        self.netns(container).enter(|| Command::new("sh").args(["-c", script]).output())?;
        Ok(())
    }

    pub(super) fn readdress(&self, node: &Node) -> Outcome {
        let IpAddr::V4(old) = node.state().address else { return Err(Failure::Skipped) };
        self.fault(Outage::Underlay, node);
        let [a, b, c, last] = old.octets();
        let new = IpAddr::from(Ipv4Addr::new(a, b, c, last % 90 + 10));
        node.host.sh(&format!(
            "ip address flush dev eth0; ip address add {new}/24 dev eth0; ip route add default via {}",
            OUTSIDE[0]
        ))?;
        node.update(|state| state.address = new);
        self.record_address(node);
        // The agent restarts itself, and its API is down meanwhile.
        wait_until(&format!("the agent on h{} follows its address", node.number), || {
            let has_moved = |address: String| address.starts_with(&format!("{new}:"));
            node.power() != Power::Up
                || node
                    .get("status")
                    .is_ok_and(|status| has_moved(text(&status["node"]["address"])))
        })
    }

    /// Loses a host for good and removes its node. Healing joins an empty host in its place.
    pub(super) fn evict(&self, node: &Node, issuer: &Node) -> Outcome {
        // The host may have the only copy of a change that it has just accepted.
        need(is_replaceable(node) && !self.model().writers().contains(&node.number))?;
        self.power_off(node)?;
        issuer.delete(&format!("nodes/{}", node.state().name))?;
        node.update(|state| state.power = Power::Evicted);
        Ok(())
    }

    /// Follows "Rejoin a host" in the recovery guide, while the host's containers keep running.
    pub(super) fn rejoin(&self, node: &Node, issuer: &Node) -> Outcome {
        let before = self.model().clone();
        need(is_replaceable(node) && !self.has_faults() && before.writers().is_empty())?;
        self.traffic.excuse_outage(Outage::Underlay, node.number);
        node.stop_agent(Stop::Gracefully)?;
        issuer.delete(&format!("nodes/{}", node.state().name))?;
        node.join(issuer)?;
        self.record_node(node, false);
        for container in self.containers_on(node) {
            for network in before.networks_of(&container) {
                let has_port = container.port_network.as_ref() == Some(&network);
                self.model().set(container.endpoint(&network), None);
                self.attach(&container, &network, container.spec.port.filter(|_| has_port))?;
                let old = before.addresses(&network, &container);
                if self.model().addresses(&network, &container) != old {
                    let detail = format!("{} had {old:?} before its host rejoined", container.uid);
                    return Err(Failure::violation("readdressed", detail));
                }
            }
        }
        self.faults().count += 1;
        Ok(())
    }

    /// Repairs every fault that needs an operator.
    pub(in crate::soak) fn heal(&self) -> Outcome {
        optional(self.mend())?;
        self.heal_silent_faults()?;
        for node in self.nodes.iter().filter(|node| STARTABLE.contains(&node.power())) {
            self.start(node)?;
        }
        for node in self.nodes.iter().filter(|node| node.power() == Power::Evicted) {
            node.power_on(&self.lab)?;
            node.join(&self.nodes[0])?;
            self.record_node(node, false);
        }
        let containers = self.model().containers.clone();
        containers.values().filter(|it| it.stranded).try_for_each(|it| self.stop(it, false))
    }

    pub(super) fn record_node(&self, node: &Node, draining: bool) {
        let fact = Fact::Node { address: node.state().address, draining };
        self.model().set(Key::Node(node.number), Some(fact));
    }

    fn record_address(&self, node: &Node) {
        let draining = self.model().is_host_drained(node.number);
        self.record_node(node, draining);
    }

    fn containers_on(&self, node: &Node) -> Vec<Container> {
        self.model().containers.values().filter(|it| it.host == node.number).cloned().collect()
    }
}

/// Returns whether a host can join again with an empty state directory. Host 1 is the only issuer,
/// and Docker's networks would have to be created again.
fn is_replaceable(node: &Node) -> bool {
    node.number != 1 && node.docker.is_none()
}

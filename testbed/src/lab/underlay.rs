use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    io::Write as _,
    net::IpAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::Context as _;

use crate::lab::{
    command::Ran,
    family::Family,
    holder::{HOLD, Holder, network_namespace_of},
    link::{Direction, Link, LinkCounters, emulator::Emulator},
};

/// The handling of GSO packets on underlay links.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Wire {
    /// GSO packets cross the veth unsplit, as with a network card that offloads everything.
    #[default]
    Plain,
    /// The sender's kernel splits GSO packets to the MTU, and the receiver may merge them with GRO,
    /// as with a network card without segmentation offloads.
    Segmenting,
}

/// One Ethernet segment: a bridge in its own namespace, with a port for each host.
#[derive(Debug)]
pub(crate) struct Underlay {
    holder: Holder,
    family: Family,
    wire: Wire,
    ports: BTreeMap<u8, Port>,
    link_seed: u64,
    emulator: Option<Emulator>,
}

/// The faults injected into the packets that one host sends.
#[derive(Debug, Default)]
struct Port {
    drop_to: BTreeSet<IpAddr>,
    loss_percent: u8,
    /// Size limits in bytes by destination address, above which IP packets are dropped. The key
    /// `None` matches every destination.
    max_bytes: BTreeMap<Option<IpAddr>, u16>,
}

impl Underlay {
    /// Creates the bridge. Its holder process deletes `dir` when the lab's process exits.
    pub(crate) fn build(
        dir: &Path,
        family: Family,
        wire: Wire,
        link_seed: u64,
    ) -> anyhow::Result<Self> {
        let mut command = Command::new("unshare");
        let address = family.address(0);
        let length = family.prefix_len();
        command.args(["--net", "bash", "-c", &format!("{SCRIPT}{HOLD}{CLEANUP}"), "underlay"]);
        command.arg(format!("{address}/{length}")).arg(dir).arg(family.nodad());
        let holder = Holder::start(command, &dir.join("underlay.log"))?;
        Ok(Self { holder, family, wire, ports: BTreeMap::new(), link_seed, emulator: None })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.holder.pid()
    }

    pub(crate) fn namespace(&self) -> PathBuf {
        network_namespace_of(self.pid())
    }

    /// Runs a shell script in the underlay's namespace.
    pub(crate) fn sh(&self, script: &str) -> anyhow::Result<String> {
        Ran::run(self.enter("sh", &["-ec", script]), script.to_owned())?.ok()
    }

    /// Connects the host with init process `pid` to the bridge, through an `eth0` with a fixed MAC.
    pub(crate) fn plug(&mut self, index: u8, pid: u32, mtu_bytes: u16) -> anyhow::Result<()> {
        let router = self.family.address(0);
        let mac = mac(index);
        self.sh(&format!(
            "ip link add p{index} mtu {mtu_bytes} type veth \
                peer name eth0 address {mac} mtu {mtu_bytes} netns {pid}
             ip link set p{index} master br0 up
             {wire}",
            wire = self.switch_offloads(&format!("p{index}"), "off"),
        ))?;
        self.configure_host(index, pid, &format!("route add default via {router} dev eth0"))?;
        self.ports.insert(index, Port::default());
        self.apply()
    }

    /// Disconnects two hosts, each given as index and PID, from the bridge and links them directly.
    /// This leaves the CPU time of bridging to the hosts.
    pub(crate) fn link_directly(
        &mut self,
        one: (u8, u32),
        other: (u8, u32),
        mtu_bytes: u16,
    ) -> anyhow::Result<()> {
        for (index, _) in [one, other] {
            self.sh(&format!("ip link del p{index}"))?;
            self.ports.remove(&index);
        }
        let (near, far) = (one.1, other.1);
        let (near_mac, far_mac) = (mac(one.0), mac(other.0));
        self.sh(&format!(
            "ip link add eth0 address {near_mac} mtu {mtu_bytes} netns {near} type veth \
                peer name eth0 address {far_mac} mtu {mtu_bytes} netns {far}"
        ))?;
        self.configure_host(one.0, one.1, "")?;
        self.configure_host(other.0, other.1, "")
    }

    /// Configures the address, routes and offloads of `eth0` on the host with init process `pid`.
    fn configure_host(&self, index: u8, pid: u32, routes: &str) -> anyhow::Result<()> {
        let address = self.family.address(index);
        let length = self.family.prefix_len();
        let nodad = self.family.nodad();
        self.sh(&format!(
            "nsenter --target {pid} --net sh -ec '
{wire}
ip -batch - <<END
link set lo up
link set eth0 up
address add {address}/{length} dev eth0{nodad}
{routes}
END'",
            wire = self.switch_offloads("eth0", "on"),
        ))
        .map(drop)
    }

    /// Returns the command that sets an interface's offloads for the link type. Only hosts enable
    /// GRO, because a bridge port with GRO would forward merged packets.
    fn switch_offloads(&self, interface: &str, gro: &str) -> String {
        match self.wire {
            Wire::Plain => String::new(),
            Wire::Segmenting => format!(
                "ethtool -K {interface} tso off gso off tx-udp-segmentation off gro {gro} >/dev/null"
            ),
        }
    }

    /// Sets the link state of a host's bridge port. The host loses carrier but keeps its addresses.
    pub(crate) fn set_carrier(&self, index: u8, up: bool) -> anyhow::Result<()> {
        let state = if up { "up" } else { "down" };
        self.sh(&format!("ip link set p{index} {state}")).map(drop)
    }

    /// Sets the properties of one direction, and diverts it through the emulator from now on.
    pub(crate) fn set_link(&mut self, direction: Direction, link: Link) -> anyhow::Result<()> {
        anyhow::ensure!(!self.ports.is_empty(), "cannot emulate a link: no host is on the bridge");
        let emulator = match &self.emulator {
            Some(emulator) => emulator,
            None => {
                self.sh(Emulator::SETUP)?;
                self.emulator.insert(Emulator::start(&self.namespace(), self.link_seed)?)
            }
        };

        let is_diverted = emulator.directions().contains(&direction);
        emulator.set(direction, link);
        if is_diverted { Ok(()) } else { self.apply() }
    }

    pub(crate) fn link_counters(&self, direction: Direction) -> Option<LinkCounters> {
        self.emulator.as_ref()?.counters(direction)
    }

    /// Drops `percent` of the packets that a host sends.
    pub(crate) fn set_loss(&mut self, index: u8, percent: u8) -> anyhow::Result<()> {
        self.ports.entry(index).or_default().loss_percent = percent;
        self.apply()
    }

    /// Drops all traffic between the hosts in `one` and the hosts in `other`.
    pub(crate) fn separate(&mut self, one: &[u8], other: &[u8]) -> anyhow::Result<()> {
        for (&a, &b) in one.iter().flat_map(|a| other.iter().map(move |b| (a, b))) {
            let (to_a, to_b) = (self.family.address(a), self.family.address(b));
            self.ports.entry(a).or_default().drop_to.insert(to_b);
            self.ports.entry(b).or_default().drop_to.insert(to_a);
        }
        self.apply()
    }

    /// Creates an MTU black hole: silently drops IP packets larger than `bytes` to and from a host.
    /// `None` removes the limit.
    pub(crate) fn narrow(&mut self, index: u8, bytes: Option<u16>) -> anyhow::Result<()> {
        let narrowed = self.family.address(index);
        for (&at, port) in &mut self.ports {
            let to = (at != index).then_some(narrowed);
            match bytes {
                Some(bytes) => port.max_bytes.insert(to, bytes),
                None => port.max_bytes.remove(&to),
            };
        }
        self.apply()
    }

    /// Removes all partitions, packet loss and MTU black holes.
    pub(crate) fn heal(&mut self) -> anyhow::Result<()> {
        self.ports.values_mut().for_each(|port| *port = Port::default());
        self.apply()
    }

    pub(crate) fn keep(&mut self) -> anyhow::Result<()> {
        // The emulator ends with this process, so return its traffic to the bridge.
        if self.emulator.take().is_some() {
            self.apply()?;
        }
        self.holder.keep()
    }

    fn apply(&mut self) -> anyhow::Result<()> {
        // A host's port disappears when it powers off, and older kernels reject a chain without one.
        let links = std::fs::read_to_string(format!("/proc/{}/net/dev", self.pid()))?;
        self.ports.retain(|index, _| links.contains(&format!(" p{index}:")));
        let mut process = self
            .enter("nft", &["-f", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .context("cannot start nft")?;
        let mut script = script(&self.ports);
        if let Some(emulator) = &self.emulator {
            script.push_str(&diversions(&self.ports, &emulator.directions()));
        }
        process.stdin.take().context("nft's stdin is not piped")?.write_all(script.as_bytes())?;
        let status = process.wait()?;
        anyhow::ensure!(status.success(), "nft rejected the underlay rules:\n{script}");
        Ok(())
    }

    fn enter(&self, program: &str, args: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.pid().to_string(), "--net", "--", program]).args(args);
        command
    }
}

fn mac(index: u8) -> String {
    format!("02:99:00:00:00:{index:02x}")
}

/// Renders an nft script that replaces the whole fault table in one transaction.
///
/// The rules use the ports' ingress hooks, because not every kernel can match addresses on a
/// bridge.
fn script(ports: &BTreeMap<u8, Port>) -> String {
    let mut script = "table netdev underlay\ndelete table netdev underlay\n".to_owned();
    script.push_str("table netdev underlay {\n");
    for (index, Port { drop_to, loss_percent, max_bytes }) in ports {
        let _ = writeln!(script, " chain p{index} {{");
        let _ = writeln!(script, "  type filter hook ingress device p{index} priority 0;");
        for address in drop_to {
            let family = if address.is_ipv4() { "ip" } else { "ip6" };
            let _ = writeln!(script, "  {family} daddr {address} drop");
        }
        for (address, bytes) in max_bytes {
            let to = address.map(|address| match address {
                IpAddr::V4(address) => format!("ip daddr {address} "),
                IpAddr::V6(address) => format!("ip6 daddr {address} "),
            });
            let _ = writeln!(script, "  {}meta length > {bytes} drop", to.unwrap_or_default());
        }
        // Never drop ARP, because a failed neighbour entry would cause total loss for a while.
        match loss_percent {
            0 => {}
            1..100 => {
                let chance = format!("numgen random mod 100 < {loss_percent}");
                let _ = writeln!(script, "  meta protocol {{ ip, ip6 }} {chance} drop");
            }
            100.. => script.push_str("  meta protocol { ip, ip6 } drop\n"),
        }
        script.push_str(" }\n");
    }
    script.push_str("}\n");
    script
}

/// Renders the rules that send `directions` to the link emulator, and its output to the hosts.
/// They follow the fault rules. ARP and neighbour discovery stay on the bridge.
fn diversions(ports: &BTreeMap<u8, Port>, directions: &[Direction]) -> String {
    const ADD_RULE: &str = "add rule netdev underlay";
    const DISCOVERY: &str = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }";

    let mut script = String::from(
        "add chain netdev underlay links { type filter hook ingress device links priority 0; }\n",
    );
    for &index in ports.keys() {
        let host = mac(index);
        let _ = writeln!(script, "{ADD_RULE} links ether daddr {host} fwd to p{index}");
        let _ = writeln!(script, "{ADD_RULE} p{index} meta protocol arp accept");
        let _ = writeln!(script, "{ADD_RULE} p{index} {DISCOVERY} accept");

        for direction in directions.iter().filter(|direction| direction.from == index) {
            let pair = format!("ether saddr {host} ether daddr {}", mac(direction.to));
            let _ = writeln!(script, "{ADD_RULE} p{index} {pair} fwd to links");
        }
    }
    script
}

/// The underlay's setup script. The bridge MTU is set explicitly, or it would follow the smallest
/// port MTU.
const SCRIPT: &str = r#"
set -eu
ip link set lo up
# Like a real switch, the bridge must not pass frames through iptables.
for setting in /proc/sys/net/bridge/bridge-nf-call-*; do
  [ ! -e "$setting" ] || echo 0 >"$setting"
done
ip link add br0 mtu 1500 type bridge mcast_snooping 0
ip link set br0 mtu 1500 up
ip address add "$1" dev br0 $3
echo "ready $$"
"#;

/// Script that deletes the lab directory. It retries, because exiting hosts may still write files.
const CLEANUP: &str = r#"
for attempt in 1 2 3 4 5 6 7 8 9 10; do rm -rf "$2" && break; sleep 0.2; done 2>/dev/null
"#;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_renders_partition_and_loss_rules() {
        let cut = Port { drop_to: [Family::V4.address(2)].into(), ..Port::default() };
        let lossy = Port { loss_percent: 5, ..Port::default() };
        let script = script(&[(1, cut), (2, lossy)].into());
        assert!(script.contains("device p1 priority 0;\n  ip daddr 10.99.0.12 drop"), "{script}");
        assert!(script.contains("mod 100 < 5 drop"), "{script}");
    }
}

//! One network's namespace: everything in it, brought to the desired state.

mod balancing;
mod caching;
mod endpoints;
mod policy;
mod present;

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use weft_desired::NetworkBalance;
use weft_model::{Chain, EndpointId, NetworkId};

use self::present::is_macvlan;
pub(crate) use self::present::{
    found_ports, leftovers, present_endpoints, present_networks, present_vnis,
};
use crate::{
    Carriage, OverlayNetwork, Seen, Table, Transport,
    flow_cache::FlowCache,
    reconciler::network_task::Context,
    rules::{NetworkRules, network_tables},
    sandbox::macvlan,
    services::Services,
    sys::{
        namespace::{Directory, Namespace, namespace_name},
        netlink::Netlink,
        nft::{self, KernelRules, Nft},
        reconcile::{KernelError, KernelTable, Pass, TableError, reconcile},
        sysctl::{self, KernelSettings},
    },
    tables::{
        announce::{self, Owners},
        bridge::BRIDGE,
        devices::{self, KernelLinks, Links},
        fdb::{self, Fdb, KernelFdb},
        forwarding::{self, Forwarding, Remote},
        ingress::{self, KernelPolicy, Policy},
        mtu::{self, KernelMtus},
        neighbours::{self, KernelNeighbours, Neighbours},
        observed,
        ports::{self, KernelPorts, Ports},
        tunnel_port::TunnelPort,
        uplink::{self, KernelUplink, UplinkState},
        vtep::{TAP, VXLAN},
    },
};

/// What a pass needs to know.
#[derive(Clone, Debug)]
pub(crate) struct Goal<'a> {
    pub(crate) network: &'a OverlayNetwork,
    pub(crate) pools: &'a [IpNet],
    pub(crate) services: Option<&'a NetworkBalance>,
    /// Read what is known, too: somebody may have changed it.
    pub(crate) reread: bool,
    /// Read also what seldom changes: settings, and the MTUs in sandboxes.
    pub(crate) thorough: bool,
}

/// The passes over a network's tables.
pub(crate) type Passes = BTreeMap<Table, Pass>;

/// The namespace of one network and the sockets into it.
#[derive(Debug)]
pub(crate) struct NetworkKernel {
    pub(crate) id: NetworkId,
    pub(crate) namespace: Namespace,
    host_namespace: Namespace,
    inside: Netlink,
    host: Netlink,
    pub(crate) nft: Nft,
    tunnel: TunnelPort,
    rules: nft::RulesCache,
    services: Services,
    /// Whether something of services may be here: it is looked for once.
    has_services: bool,
    pub(crate) flow_cache: FlowCache,
    known: Known,
    /// Whether something of routes to other hosts' routers may be here: it is looked for once.
    has_ingress: bool,
    settled: bool,
    /// The network's, when all ports were last seen to have it.
    mtu: Option<u16>,
    /// Whether the ports are macvlan interfaces in the sandboxes, not veths on the bridge.
    macvlan: bool,
    /// The ports that were there after the last pass, with the numbers of their sandboxes.
    present: BTreeMap<EndpointId, Option<i32>>,
    /// Those of them that nobody wanted when they were last looked for.
    strays: BTreeSet<EndpointId>,
    owners: Owners,
    seen: Seen,
}

/// What is in the kernel, as far as is known without asking it: what was read, and changed since. Of
/// some tables it is the desired state that they had reached.
#[derive(Debug, Default)]
struct Known {
    links: Option<Links>,
    ports: Option<Ports>,
    fdb: Option<Fdb>,
    neighbours: Option<Neighbours>,
    sysctls: bool,
    ingress: Option<Policy>,
    uplink: Option<UplinkState>,
    /// The indexes of carrier and uplink.
    trunks: Option<Vec<u32>>,
}

impl NetworkKernel {
    /// Opens the network's namespace, or makes it if it is `wanted`.
    pub(crate) fn open(
        id: NetworkId,
        context: &Context,
        wanted: bool,
    ) -> Result<Self, KernelError> {
        let Context { directory, host, tunnel, seed, .. } = context;
        let name = namespace_name(id);
        let namespace = match wanted {
            true => directory.ensure(&name)?.0,
            false => directory.open(&name)?,
        };
        let mut inside = Netlink::open(&namespace)?;
        Ok(Self {
            id,
            macvlan: is_macvlan(&mut inside)?,
            inside,
            host: Netlink::open(host)?,
            nft: Nft::open(&namespace)?,
            namespace,
            host_namespace: host.clone(),
            tunnel: TunnelPort::new(id, tunnel.clone()),
            rules: nft::RulesCache::default(),
            services: Services::new(*seed),
            has_services: true,
            flow_cache: FlowCache::default(),
            known: Known::default(),
            has_ingress: true,
            settled: false,
            mtu: None,
            present: BTreeMap::new(),
            strays: BTreeSet::new(),
            owners: Owners::default(),
            seen: Seen::default(),
        })
    }

    /// One pass over all tables, in the order in which they build on each other. Costs what differs,
    /// unless the goal says to read.
    pub(crate) fn reconcile(&mut self, goal: &Goal<'_>) -> Passes {
        let Goal { network, pools, reread, thorough, .. } = *goal;
        let thorough = thorough || !self.settled;
        if reread || thorough {
            let sysctls = self.known.sysctls && !thorough;
            self.known = Known { sysctls, ..Known::default() };
        }
        let mut passes = Passes::new();
        self.macvlan = matches!(network.transport, Transport::Macvlan { .. });
        if self.macvlan {
            // Nothing is here but what says whose the namespace is.
            self.reconcile_links(network, &mut passes);
            self.settled = passes.values().all(|pass| pass.errors.is_empty());
            return passes;
        }

        // Of no concern to a pass that nothing but other changes has woken.
        let mtus = thorough || self.mtu != Some(network.mtu);
        if mtus {
            // Nothing precedes the end of what must not carry the network.
            let wanted = Links::of(network, self.is_connected(network));
            let plan = |found: &_| devices::removals(&wanted, found);
            passes.insert(Table::Links, reconcile(&mut self.links(), plan));
            let mut kernel = self.mtus(network);
            let plan = |found: &_| mtu::plan_narrower(network.mtu, found);
            passes.insert(Table::Mtu, reconcile(&mut kernel, plan));
        }
        self.reconcile_links(network, &mut passes);

        let Some(ports) = self.reconcile_ports(network, &mut passes) else { return passes };
        self.reconcile_forwarding(network, &ports, &mut passes);
        self.announce(network, &ports);

        if !self.known.sysctls {
            let mut kernel = KernelSettings::of_network(&self.namespace);
            let wanted = sysctl::network();
            let pass = reconcile(&mut kernel, |found| sysctl::plan(&wanted, found));
            self.known.sysctls = pass.errors.is_empty();
            passes.insert(Table::Sysctls, pass);
        }

        // Before the uplink: a way out that nothing guards must not exist.
        self.reconcile_rules(network, pools, &ports, &mut passes);
        self.reconcile_ingress(network, &mut passes);
        self.reconcile_uplink(network, &mut passes);
        self.reconcile_flow_cache(goal, &ports);

        let whole = [Table::Links, Table::Uplink]
            .iter()
            .all(|table| passes.get(table).is_none_or(|pass: &Pass| pass.errors.is_empty()));
        if mtus && whole {
            let mut kernel = self.mtus(network);
            let plan = |found: &_| mtu::plan_wider(network.mtu, found);
            let pass = reconcile(&mut kernel, plan);
            passes.entry(Table::Mtu).or_default().join(pass);
        }

        self.settled = passes.values().all(|pass| pass.errors.is_empty());
        if self.settled {
            self.mtu = Some(network.mtu);
        }
        passes
    }

    fn mtus(&mut self, network: &OverlayNetwork) -> KernelMtus<'_> {
        let transport = network.transport;
        KernelMtus { inside: &mut self.inside, host: &self.host_namespace, transport }
    }

    fn links(&mut self) -> KernelLinks<'_> {
        KernelLinks {
            namespace: &self.namespace,
            inside: &mut self.inside,
            host: &mut self.host,
            tunnel: &mut self.tunnel,
        }
    }

    /// Whether there is something to carry `network` to other hosts.
    fn is_connected(&self, network: &OverlayNetwork) -> bool {
        match network.transport {
            Transport::Vxlan { .. } => true,
            Transport::Sealed => self.tunnel.missing().is_none(),
            Transport::Local | Transport::Macvlan { .. } => false,
        }
    }

    fn reconcile_links(&mut self, network: &OverlayNetwork, passes: &mut Passes) {
        let wanted = Links::of(network, self.is_connected(network));
        let mut pass = Pass::default();
        if self.known.links.as_ref() != Some(&wanted) {
            pass = reconcile(&mut self.links(), |found| devices::plan(&wanted, found));
            if pass.applied > 0 {
                // What belonged to links that were replaced has gone with them.
                let sysctls = self.known.sysctls;
                self.known = Known { sysctls, ..Known::default() };
            }
            self.known.links = pass.errors.is_empty().then_some(wanted);
        }
        pass.errors.extend(self.prepare(network, &pass).err());
        passes.entry(Table::Links).or_default().join(pass);
    }

    /// Opens for the tunnel what `links` have left in good order, if it is to carry `network`.
    fn prepare(&mut self, network: &OverlayNetwork, links: &Pass) -> Result<(), TableError> {
        let outcome = match (network.transport, self.tunnel.missing()) {
            (Transport::Sealed, None) if links.errors.is_empty() => {
                self.tunnel.prepare(&self.namespace, &mut self.inside)
            }
            (Transport::Sealed, None) => Ok(()),
            (Transport::Sealed, Some(missing)) => {
                self.tunnel.withdraw();
                Err(missing)
            }
            (Transport::Vxlan { .. } | Transport::Local | Transport::Macvlan { .. }, _) => {
                self.tunnel.withdraw();
                Ok(())
            }
        };
        outcome.map_err(|source| TableError::Apply {
            table: Table::Links.as_str(),
            op: format!("open the queues of {TAP}"),
            source,
        })
    }

    /// Brings the ports that are there into good order, and lists them; none if they cannot be read.
    fn reconcile_ports(&mut self, network: &OverlayNetwork, passes: &mut Passes) -> Option<Ports> {
        let mut kernel = KernelPorts { netlink: &mut self.inside, known: &mut self.known.ports };
        let pass = reconcile(&mut kernel, |found| ports::plan(&network.ports, found));
        let ports = kernel.read();
        passes.insert(Table::Ports, pass);
        ports
            .map_err(|source| {
                // Without them nothing else is safe to plan: it would take the ports for gone.
                let reason = format!("the ports are not known: {}", Chain(&source));
                let error = TableError::Read { table: Table::Ports.as_str(), source };
                passes.entry(Table::Ports).or_default().errors.push(error);
                let source = KernelError::Unplanned { reason };
                let error = TableError::Read { table: Table::Fdb.as_str(), source };
                passes.entry(Table::Fdb).or_default().errors.push(error);
                self.settled = false;
            })
            .ok()
    }

    fn reconcile_forwarding(
        &mut self,
        network: &OverlayNetwork,
        ports: &Ports,
        passes: &mut Passes,
    ) {
        let connected = self.is_connected(network);
        let Forwarding { fdb: wanted, remote } = Forwarding::of(network, ports, connected);
        let mut kernel = KernelFdb { netlink: &mut self.inside, ports, known: &mut self.known.fdb };
        passes.insert(
            Table::Fdb,
            reconcile(&mut kernel, |found| {
                let mut ops = fdb::plan(&wanted, found);
                ops.retain(|op| !(network.provisional && op.is_removal()));
                ops
            }),
        );
        match remote {
            Remote::Vxlan(wanted) => {
                let mut kernel = KernelNeighbours {
                    netlink: &mut self.inside,
                    known: &mut self.known.neighbours,
                };
                let pass = reconcile(&mut kernel, |found| {
                    let mut ops = neighbours::plan(&wanted, found);
                    ops.retain(|op| !(network.provisional && op.is_removal()));
                    ops
                });
                passes.insert(Table::Neighbours, pass);
            }
            Remote::None => {}
            Remote::Sealed(mut wanted) => {
                if let Some(before) = self.tunnel.last().filter(|_| network.provisional) {
                    forwarding::keep(&mut wanted, before, ports, &network.floating);
                }
                self.tunnel.forward(wanted);
            }
        }
    }

    /// Tells the containers here whose address has another MAC by now: they would go on sending to the
    /// one before for as long as their neighbour entries live.
    fn announce(&mut self, network: &OverlayNetwork, ports: &Ports) {
        let moved = self.owners.renew(network, ports);
        if let Err(error) = announce::announce(&moved, &self.namespace, &mut self.inside) {
            tracing::warn!(network = %self.id, error = %Chain(&error), "containers are not told that addresses have other MACs");
        }
    }

    fn reconcile_rules(
        &mut self,
        network: &OverlayNetwork,
        pools: &[IpNet],
        ports: &Ports,
        passes: &mut Passes,
    ) {
        let ports = ports.values().map(|port| (port.index, &port.identity));
        let NetworkRules { ruleset, elements, keep } = NetworkRules::of(network, pools, ports);
        let desired = Some((&ruleset, &elements));
        let mut kernel = KernelRules {
            nft: &mut self.nft,
            known: &mut self.rules,
            tables: network_tables(),
            desired,
        };
        let pass = reconcile(&mut kernel, |held| nft::plan(desired, held, &keep));
        passes.insert(Table::Rules, pass);
    }

    fn reconcile_ingress(&mut self, network: &OverlayNetwork, passes: &mut Passes) {
        let wanted = Policy::of(network).filter(|_| self.is_connected(network));
        if wanted.is_none() && !self.has_ingress {
            return;
        }
        let desired = wanted.clone().unwrap_or_default();
        if self.known.ingress.as_ref() == Some(&desired) {
            return;
        }
        let mut kernel = KernelPolicy(&mut self.inside);
        let pass = reconcile(&mut kernel, |found| ingress::plan(&desired, found));
        self.has_ingress = wanted.is_some() || !pass.errors.is_empty();
        self.known.ingress = pass.errors.is_empty().then_some(desired);
        passes.insert(Table::Ingress, pass);
    }

    fn reconcile_uplink(&mut self, network: &OverlayNetwork, passes: &mut Passes) {
        let wanted = UplinkState::of(network);
        if self.known.uplink.as_ref() == Some(&wanted) {
            return;
        }
        let mut kernel = KernelUplink {
            network: self.id,
            namespace: &self.namespace,
            host_namespace: &self.host_namespace,
            inside: &mut self.inside,
            host: &mut self.host,
        };
        let pass = reconcile(&mut kernel, |found| uplink::plan(&wanted, found));
        self.known.uplink = pass.errors.is_empty().then_some(wanted);
        self.known.trunks = None;
        passes.insert(Table::Uplink, pass);
    }

    /// What the containers show by what they send. Who sends from a foreign address is asked for by a
    /// `thorough` look only.
    pub(crate) fn look_at_ports(
        &mut self,
        network: Option<&OverlayNetwork>,
        thorough: bool,
    ) -> Seen {
        let network = network.filter(|_| !self.macvlan && self.settled);
        let Some(network) = network else { return Seen::default() };
        let looked = observed::floating(network, &mut self.inside).and_then(|floating| {
            self.seen.floating = floating;
            if thorough && let Some(ports) = &self.known.ports {
                self.seen.foreign = observed::foreign(ports, &mut self.nft)?;
            }
            Ok(())
        });
        if let Err(error) = looked {
            tracing::debug!(network = %self.id, error = %Chain(&error), "cannot see what ports send");
        }
        self.seen.clone()
    }

    /// What carries the network between hosts, as far as it is known: `network` is absent if it is
    /// not desired.
    pub(crate) fn carriage(&self, network: Option<&OverlayNetwork>) -> Option<Carriage> {
        let served = self.tunnel.is_served();
        match network.map(|network| network.transport) {
            Some(Transport::Vxlan { .. }) => Some(Carriage::Vxlan),
            Some(Transport::Sealed) => Some(Carriage::Sealed { served }),
            Some(Transport::Local) => Some(Carriage::Local),
            Some(Transport::Macvlan { .. }) => Some(Carriage::Macvlan),
            None => served.then_some(Carriage::Sealed { served }),
        }
    }

    /// Whether the ports are parts of a link that is somewhere else.
    pub(crate) fn is_on_parent(&self) -> bool {
        self.macvlan
    }

    /// Removes what would be in the way of a successor, from a namespace that somebody else has
    /// unmounted: the VNI is free at once, not when the kernel gets round to the namespace.
    ///
    /// Tells which endpoints had ports there.
    pub(crate) fn abandon(mut self) -> Vec<EndpointId> {
        self.tunnel.withdraw();
        let delete = |netlink: &mut Netlink, name: &str| {
            if let Err(error) = netlink.delete_link(name) {
                tracing::warn!(%name, error = %Chain(&error), "a lost namespace keeps its link");
            }
        };
        delete(&mut self.host, &uplink::host_name(self.id));
        for carrier in [VXLAN, TAP] {
            delete(&mut self.inside, carrier);
        }
        self.present.into_keys().collect()
    }

    /// Removes the namespace and all that is in it.
    ///
    /// The links go first, one by one: a socket or a process that still holds the namespace would
    /// keep them, and the VNI with them.
    pub(crate) fn destroy(mut self, directory: &Directory) -> Result<(), KernelError> {
        self.host.delete_link(&uplink::host_name(self.id))?;
        for port in self.ports()?.into_values() {
            self.inside.delete_link(&port.name)?;
        }
        if self.macvlan {
            macvlan::delete_all(&mut self.inside)?;
        }
        self.tunnel.withdraw();
        for link in [VXLAN, TAP, macvlan::PARENT, BRIDGE] {
            self.inside.delete_link(link)?;
        }
        Ok(directory.remove(&namespace_name(self.id))?)
    }
}

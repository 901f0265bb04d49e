//! Reconciles everything inside one network's namespace. All methods block.

mod admissions;
mod balancing;
mod changes;
mod connection_counts;
mod discovery;
mod endpoints;
mod ipv4_only;
mod observed;
mod open_flows;
mod policy;
mod refusal;
mod shortcuts;
mod suspects;
mod udp_flows;
mod conntrack_entries;

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
    sync::Arc,
    time::Instant,
};

use weft_desired::UplinkPools;
use weft_model::{Chain, EndpointId, NetworkId};
use weft_tunnel::Tunnel;

pub(crate) use self::discovery::{
    found_ports, leftovers, present_endpoints, present_networks, present_vnis,
};
use self::{
    changes::{Baseline, Changes},
    discovery::is_macvlan,
};
use crate::{
    Carriage, Missing, OverlayNetwork, Seen, Table, Transport,
    admissions::Admissions,
    fast_path::{FastPath, SharedPrograms, delete_transit},
    reconciler::{dead_hosts::RefusedAddresses, target::Target},
    rules::{NetworkRules, admitted, network_tables, unreachable},
    sandbox::macvlan,
    services::Services,
    sys::{
        ipv6,
        namespace::{Directory, Namespace, namespace_name},
        netlink::{AnyNetlink, InHost, InNetwork, Netlink},
        nft::{self, KernelRules, Nft, RulesOp},
        reconcile::{KernelError, KernelTable, Pass, Passes, TableError, reconcile},
        sysctl::{self, KernelSettings},
    },
    tables::{
        announce::{self, Owners},
        bridge::BRIDGE,
        devices::{self, KernelLinks, Links},
        fdb::{self, Fdb, KernelFdb},
        forwarding::{self, Forwarding, Remote},
        ingress::{self, KernelPolicyRouting, PolicyRouting},
        mtu::{self, KernelMtus},
        neighbours::{self, KernelNeighbours, Neighbours},
        ports::{self, KernelPorts, Ports},
        scope::{Part, Scope},
        tunnel_port::TunnelPort,
        uplink::{self, KernelUplink, UplinkState},
        vtep::{TAP, VXLAN},
    },
};

/// The host-wide resources that every network uses.
#[derive(Clone, Debug)]
pub(crate) struct HostResources {
    pub(crate) directory: Directory,
    pub(crate) host: Namespace,
    pub(crate) tunnel: Result<Tunnel, Missing>,
    /// The cluster-wide hash seed for backend selection.
    pub(crate) seed: u32,
    /// The maximum number of egress connections of each container address.
    pub(crate) connection_limit: NonZeroU32,
    pub(crate) programs: SharedPrograms,
}

/// The inputs of one reconcile pass.
#[derive(Clone, Debug)]
pub(crate) struct Goal<'a> {
    pub(crate) network: &'a Arc<OverlayNetwork>,
    pub(crate) pools: &'a UplinkPools,
    pub(crate) connection_limit: NonZeroU32,
    pub(crate) refusal: Option<&'a RefusedAddresses>,
    /// Whether to discard cached kernel state, because another program may have changed it.
    pub(crate) reread: bool,
    /// Whether to also reread state that rarely changes: sysctls and the MTUs inside sandboxes.
    pub(crate) full_resync: bool,
}

/// One network's namespace, with its sockets and cached kernel state.
#[derive(Debug)]
pub(crate) struct NetworkKernel {
    pub(crate) id: NetworkId,
    pub(crate) namespace: Namespace,
    host_namespace: Namespace,
    inside: Netlink<InNetwork>,
    host: Netlink<InHost>,
    pub(crate) nft: Nft,
    tunnel: TunnelPort,
    rules: nft::RulesCache,
    /// The addresses that DNS answers have opened. `None` while the network has no domain policies.
    pub(crate) admissions: Option<Arc<Admissions>>,
    services: Services,
    /// Whether service tables may exist. Starts as `true`, so that leftovers are checked once.
    has_services: bool,
    pub(crate) fast_path: FastPath,
    cache: KernelCache,
    /// Whether ingress routes may exist. Starts as `true`, so that leftovers are checked once.
    has_ingress: bool,
    /// Whether the last pass had no errors.
    settled: bool,
    /// The network MTU at the last pass that verified it on all ports.
    mtu: Option<u16>,
    /// Whether the ports are macvlan interfaces in the sandboxes instead of veths on the bridge.
    macvlan: bool,
    /// The ports that existed after the last pass, with the nsids of their sandboxes.
    present: BTreeMap<EndpointId, Option<i32>>,
    /// The ports that were unwanted at the last check for orphans.
    orphans: BTreeSet<EndpointId>,
    owners: Owners,
    /// The owners of the local addresses at the last pass. `None` while they are unknown.
    local_owners: Option<conntrack_entries::LocalOwners>,
    udp_flows: udp_flows::UdpFlows,
    /// The time at which all connection counts were last deleted.
    counted_since: Instant,
    /// The target of the last pass, used to skip a pass with the same inputs. `None` if that pass
    /// failed or repaired a port.
    applied: Option<Target>,
    /// The last desired state. It is kept after the network is removed, to look up the policy names
    /// of recorded flows.
    last_desired: Option<Arc<OverlayNetwork>>,
    /// The value of the renewal counter when the refused addresses were last written to the kernel.
    renewal: Option<u64>,
    seen: Seen,
}

/// Cached kernel state: the last read, updated with later changes. For some tables, this is the
/// last successfully applied desired state.
#[derive(Debug, Default)]
struct KernelCache {
    links: Option<Links>,
    ports: Option<Arc<Ports>>,
    fdb: Option<Fdb>,
    neighbours: Option<Neighbours>,
    sysctls: bool,
    ingress: Option<PolicyRouting>,
    uplink: Option<UplinkState>,
    /// Whether the fast path has up-to-date information on the links that are not ports, such as
    /// the VTEP device and the uplink.
    has_fast_path_links: bool,
    /// The inputs that the cached tables match. `None` makes the next pass plan all endpoints.
    baseline: Option<Baseline>,
}

impl KernelCache {
    fn clear_except_sysctls(&mut self) {
        *self = Self { sysctls: self.sysctls, ..Self::default() };
    }
}

impl NetworkKernel {
    /// Opens the network's namespace. If `wanted`, a missing namespace is created.
    pub(crate) fn open(
        id: NetworkId,
        resources: &HostResources,
        wanted: bool,
    ) -> Result<Self, KernelError> {
        let HostResources { directory, host, tunnel, seed, programs, .. } = resources;
        let name = namespace_name(id);
        let (namespace, is_new) =
            if wanted { directory.ensure(&name)? } else { (directory.open(&name)?, false) };
        let kernel = Self::new(id, namespace, host, tunnel.clone(), *seed, programs.clone())?;
        Ok(Self { local_owners: is_new.then(BTreeMap::new), ..kernel })
    }

    /// Prepares to reconcile network `id` in `namespace`. See [`HostResources`] for the other
    /// arguments.
    pub(crate) fn new(
        id: NetworkId,
        namespace: Namespace,
        host: &Namespace,
        tunnel: Result<Tunnel, Missing>,
        seed: u32,
        programs: SharedPrograms,
    ) -> Result<Self, KernelError> {
        ipv6::enable(&namespace)?;
        let mut inside = Netlink::in_network(&namespace)?;
        Ok(Self {
            id,
            macvlan: is_macvlan(&mut inside)?,
            inside,
            host: Netlink::in_host(host)?,
            nft: Nft::open(&namespace)?,
            namespace,
            host_namespace: host.clone(),
            tunnel: TunnelPort::new(id, tunnel),
            rules: nft::RulesCache::default(),
            admissions: None,
            services: Services::new(seed),
            has_services: true,
            fast_path: FastPath::new(id, programs),
            cache: KernelCache::default(),
            has_ingress: true,
            settled: false,
            mtu: None,
            present: BTreeMap::new(),
            orphans: BTreeSet::new(),
            owners: Owners::default(),
            local_owners: None,
            udp_flows: udp_flows::UdpFlows::default(),
            counted_since: Instant::now(),
            applied: None,
            last_desired: None,
            renewal: None,
            seen: Seen::default(),
        })
    }

    /// Runs one pass over all tables in dependency order, and returns the result for each table.
    ///
    /// A successful pass saves its inputs as a *baseline*. The next pass compares against that, and
    /// plans only the [`changes`] to endpoints. It plans everything if `goal` requests a reread or
    /// the network's settings have changed.
    pub(crate) fn reconcile(&mut self, goal: &Goal<'_>) -> Passes {
        self.applied = None;
        self.last_desired = Some(Arc::clone(goal.network));
        let network = &ipv4_only::supported(goal.network);

        // A failed pass leaves the kernel in an unknown state, so a full resync follows it.
        let full_resync = goal.full_resync || !self.settled;
        if full_resync {
            self.cache = KernelCache::default();
        } else if goal.reread {
            self.cache.clear_except_sysctls();
        }
        self.prepare_refusal(goal);

        let mut passes = Passes::new();
        self.macvlan = matches!(network.transport, Transport::Macvlan { .. });
        if self.macvlan {
            // A macvlan network's namespace only holds the links that identify the network.
            self.reconcile_links(network, &mut passes);
            self.settled = passes.values().all(|pass| pass.errors.is_empty());
            return passes;
        }

        // Check MTUs only on a full resync or when the network's MTU has changed. Lower them first
        // and raise them last, so that no container sends packets that a later link cannot carry.
        let checks_mtus = full_resync || self.mtu != Some(network.mtu);
        if checks_mtus {
            self.lower_mtus(network, &mut passes);
        }
        self.reconcile_links(network, &mut passes);

        let Some(ports) = self.reconcile_ports(network, &mut passes) else { return passes };

        // Plan only the changed endpoints if the kernel is as the last pass has left it.
        let foreign_transactions = self.nft.foreign_transactions().ok();
        let baseline = self.take_valid_baseline(foreign_transactions, goal.pools);
        let changes = baseline.as_ref().and_then(|baseline| baseline.changes(network, &ports));
        let whole = Part { scope: &Scope::All, network, ports: &ports };
        self.reconcile_traffic(goal, whole, changes.as_ref(), &mut passes);

        if checks_mtus {
            self.raise_mtus(network, &mut passes);
        }

        self.settled = passes.values().all(|pass| pass.errors.is_empty());
        if self.settled {
            self.mtu = Some(network.mtu);
            // Save the new baseline. Update the old one's ports if possible, to avoid a full copy.
            let ports = match baseline.zip(changes) {
                Some((baseline, changes)) => baseline.into_ports(changes),
                None => Ports::clone(&ports),
            };
            self.cache.baseline = foreign_transactions.map(|foreign_transactions| Baseline {
                network: Arc::clone(network),
                ports,
                pools: goal.pools.clone(),
                foreign_transactions,
            });
        }
        passes
    }

    /// Takes the last pass's inputs, unless another program has changed an nftables rule since then
    /// or the uplink pools differ. `foreign_transactions` is the current count of such changes.
    fn take_valid_baseline(
        &mut self,
        foreign_transactions: Option<u32>,
        pools: &UplinkPools,
    ) -> Option<Baseline> {
        self.cache.baseline.take().filter(|baseline| {
            Some(baseline.foreign_transactions) == foreign_transactions && baseline.pools == *pools
        })
    }

    /// Reconciles the tables that forward and filter traffic, once the links and ports exist. With
    /// `changes`, only the entries of the changed endpoints are planned, and not the `whole`
    /// network.
    fn reconcile_traffic(
        &mut self,
        goal: &Goal<'_>,
        whole: Part<'_>,
        changes: Option<&Changes>,
        passes: &mut Passes,
    ) {
        let part = changes.map_or(whole, Changes::after);
        let before = changes.map(Changes::before);
        self.reconcile_forwarding(whole, part, before, passes);
        self.announce(part);

        if !self.cache.sysctls {
            self.reconcile_sysctls(goal, passes);
        }

        // Apply the rules before creating the uplink, so that egress is never unfiltered.
        let owners = self.reconcile_rules(part, before, goal, passes);
        self.renew_refusal(goal, passes);
        self.reconcile_ingress(whole.network, passes);
        self.reconcile_uplink(whole.network, goal.pools, passes);
        self.reconcile_fast_path(goal, whole, part);
        // Delete stale flows only now, after the fast path's step has discarded the previous
        // agent's cached flows.
        self.delete_stale_flows(part, owners, passes);
    }

    /// Lowers the MTUs that exceed the network's.
    fn lower_mtus(&mut self, network: &OverlayNetwork, passes: &mut Passes) {
        // First delete tunnel devices that must no longer carry the network.
        let wanted = Links::of(network, self.is_connected(network));
        let removals = reconcile(&mut self.links(), |actual| devices::removals(&wanted, actual));
        passes.insert(Table::Links, removals);

        let pass =
            reconcile(&mut self.mtus(network), |actual| mtu::plan_narrower(network.mtu, actual));
        passes.insert(Table::Mtu, pass);
    }

    /// Raises the MTUs that are below the network's, unless a link or the uplink has failed.
    fn raise_mtus(&mut self, network: &OverlayNetwork, passes: &mut Passes) {
        let has_links = [Table::Links, Table::Uplink]
            .iter()
            .all(|table| passes.get(table).is_none_or(|pass| pass.errors.is_empty()));
        if has_links {
            let pass =
                reconcile(&mut self.mtus(network), |actual| mtu::plan_wider(network.mtu, actual));
            passes.entry(Table::Mtu).or_default().join(pass);
        }
    }

    fn reconcile_sysctls(&mut self, goal: &Goal<'_>, passes: &mut Passes) {
        let mut wanted = sysctl::network(self.id);
        wanted.extend(sysctl::icmp_rate_limits(goal.refusal.is_some()));

        let mut kernel = KernelSettings::of(&self.namespace, wanted.keys().cloned().collect());
        let pass = reconcile(&mut kernel, |actual| sysctl::plan(&wanted, actual));
        self.cache.sysctls = pass.errors.is_empty();
        passes.insert(Table::Sysctls, pass);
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

    /// Returns whether `network` has a working transport to other hosts.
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
        if self.cache.links.as_ref() != Some(&wanted) {
            pass = reconcile(&mut self.links(), |actual| devices::plan(&wanted, actual));
            if pass.applied > 0 {
                // Replacing a link deletes its dependent entries, so the cache is stale.
                self.cache.clear_except_sysctls();
            }
            self.cache.links = pass.errors.is_empty().then_some(wanted);
        }
        pass.errors.extend(self.prepare(network, &pass).err());
        passes.entry(Table::Links).or_default().join(pass);
    }

    /// Opens the TAP queues for an encrypted network if the `links` pass succeeded. Removes any
    /// other network from the tunnel.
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

    /// Reconciles the existing ports and returns them, or `None` if they cannot be read.
    fn reconcile_ports(
        &mut self,
        network: &OverlayNetwork,
        passes: &mut Passes,
    ) -> Option<Arc<Ports>> {
        let mut kernel = KernelPorts { netlink: &mut self.inside, known: &mut self.cache.ports };
        let pass = reconcile(&mut kernel, |actual| ports::plan(&network.ports, actual));
        let ports = kernel.read();
        passes.insert(Table::Ports, pass);

        match ports {
            Ok(ports) => Some(ports),
            Err(source) => {
                // End the pass and report the FDB as failed too, because planning without the port
                // list would treat every port as deleted.
                let reason = format!("failed to list the network's ports: {}", Chain(&source));
                let error = TableError::Read { table: Table::Ports.as_str(), source };
                passes.entry(Table::Ports).or_default().errors.push(error);
                let source = KernelError::Unplanned { reason };
                let error = TableError::Read { table: Table::Fdb.as_str(), source };
                passes.entry(Table::Fdb).or_default().errors.push(error);
                self.settled = false;
                None
            }
        }
    }

    /// Reconciles the FDB and neighbour entries of the changed part of the network. `before` is
    /// that part as of the last pass, or `None` in a full pass. Nothing is removed while the
    /// network is provisional, because its list of endpoints may be incomplete.
    fn reconcile_forwarding(
        &mut self,
        whole: Part<'_>,
        Part { scope, network, ports }: Part<'_>,
        before: Option<Part<'_>>,
        passes: &mut Passes,
    ) {
        let connected = self.is_connected(network);
        let Forwarding { fdb, mut remote } = Forwarding::of(network, ports, connected);
        if let (Remote::Sealed(_), Some(before)) = (&remote, before) {
            // The tunnel takes its table as a whole, so rebuild all of it if this part has changed.
            let remote_of =
                |part: Part<'_>| Forwarding::of(part.network, part.ports, connected).remote;
            let is_current = remote_of(before) == remote && !self.tunnel.has_new_queues();
            remote = if is_current { Remote::None } else { remote_of(whole) };
        }

        let wanted = fdb.within(scope);
        let mut kernel =
            KernelFdb { netlink: &mut self.inside, scope, ports, known: &mut self.cache.fdb };
        passes.insert(
            Table::Fdb,
            reconcile(&mut kernel, |actual| {
                let mut ops = fdb::plan(&wanted, actual);
                ops.retain(|op| !(network.provisional && op.is_removal()));
                ops
            }),
        );

        match remote {
            Remote::Vxlan(wanted) => {
                let mut kernel = KernelNeighbours {
                    netlink: &mut self.inside,
                    scope,
                    known: &mut self.cache.neighbours,
                };
                let pass = reconcile(&mut kernel, |actual| {
                    let mut ops = neighbours::plan(&wanted, actual);
                    ops.retain(|op| !(network.provisional && op.is_removal()));
                    ops
                });
                passes.insert(Table::Neighbours, pass);
            }
            Remote::None => {}
            Remote::Sealed(mut wanted) => {
                if network.provisional
                    && let Some(last_table) = self.tunnel.last()
                {
                    forwarding::keep(&mut wanted, last_table, ports, &network.floating);
                }
                self.tunnel.forward(wanted);
            }
        }
    }

    /// Announces addresses that moved to another MAC to the local containers, which would otherwise
    /// use the old MAC until their neighbour entries expire.
    fn announce(&mut self, Part { scope, network, ports }: Part<'_>) {
        let moved = self.owners.renew(network, ports, scope);
        if let Err(error) = announce::announce(&moved, &self.namespace, &mut self.inside) {
            tracing::warn!(network = %self.id, error = %Chain(&error), "failed to announce moved addresses to containers");
        }
    }

    /// Applies the nftables rules and admissions of `part`. With `before`, only the set elements
    /// that differ from it are planned.
    ///
    /// Returns the owners of UDP flows that the rules now record. That is `None` if the network has
    /// no policies or the previous owners cannot be read.
    fn reconcile_rules(
        &mut self,
        part: Part<'_>,
        before: Option<Part<'_>>,
        goal: &Goal<'_>,
        passes: &mut Passes,
    ) -> Option<udp_flows::Owners> {
        let Part { scope, network, ports } = part;
        let owners = match self.flow_owners(network, ports) {
            Ok(owners) => owners,
            Err(source) => {
                let error = TableError::Read { table: Table::Rules.as_str(), source };
                passes.insert(Table::Rules, Pass { applied: 0, errors: vec![error] });
                return None;
            }
        };

        let rules = desired_rules(goal, part, owners.as_ref());
        let old_elements = before.map(|before| {
            desired_rules(goal, before, self.udp_flows.owners_in(scope).as_ref()).elements
        });

        let (pass, is_reloaded) = self.write_rules(&rules, old_elements.as_ref());
        passes.insert(Table::Rules, pass);
        self.reconcile_admissions(goal, is_reloaded, passes);
        owners
    }

    /// Writes `rules` to the kernel. With `old_elements`, only the set elements that differ from
    /// those are written. Returns the result, and whether the whole ruleset was loaded again.
    fn write_rules(
        &mut self,
        NetworkRules { ruleset, elements, keep }: &NetworkRules,
        old_elements: Option<&nft::Elements>,
    ) -> (Pass, bool) {
        let desired = Some((ruleset, elements));
        let mut kernel = KernelRules {
            nft: &mut self.nft,
            known: &mut self.rules,
            tables: network_tables(),
            desired,
        };

        let mut is_reloaded = false;
        let pass = reconcile(&mut kernel, |held| {
            let ops = match old_elements {
                Some(old_elements) => nft::plan_elements(old_elements, elements, held),
                None => nft::plan(desired, held, keep),
            };
            is_reloaded = matches!(ops[..], [RulesOp::Load { .. }]);
            ops
        });
        (pass, is_reloaded)
    }

    /// Deletes the flow state of endpoints that have left. A failure is reported as an error of the
    /// rules table. That blocks attaches, so no new endpoint can inherit the state.
    fn delete_stale_flows(
        &mut self,
        part: Part<'_>,
        owners: Option<udp_flows::Owners>,
        passes: &mut Passes,
    ) {
        let errors = &mut passes.entry(Table::Rules).or_default().errors;
        // Wait until the rules are applied, or outdated policies could admit the deleted flows
        // again.
        if !errors.is_empty() {
            return;
        }

        let udp = owners.map_or(Ok(()), |owners| self.delete_udp_flows(part, owners));
        let conntrack = self.delete_conntrack_entries(part);
        for (op, result) in [
            ("delete the UDP flows of removed endpoints", udp),
            ("delete the conntrack entries of removed endpoints", conntrack),
            ("reset the connection counts", self.expire_counts(part.network)),
        ] {
            if let Err(source) = result {
                let table = Table::Rules.as_str();
                errors.push(TableError::Apply { table, op: op.to_owned(), source });
            }
        }
    }

    fn reconcile_ingress(&mut self, network: &OverlayNetwork, passes: &mut Passes) {
        let wanted = if self.is_connected(network) { PolicyRouting::of(network) } else { None };
        let needs_ingress = wanted.is_some();
        if !needs_ingress && !self.has_ingress {
            return;
        }
        let desired = wanted.unwrap_or_default();
        if self.cache.ingress.as_ref() == Some(&desired) {
            return;
        }

        let mut kernel = KernelPolicyRouting(&mut self.inside);
        let pass = reconcile(&mut kernel, |actual| ingress::plan(&desired, actual));
        self.has_ingress = needs_ingress || !pass.errors.is_empty();
        self.cache.ingress = pass.errors.is_empty().then_some(desired);
        passes.insert(Table::Ingress, pass);
    }

    /// Reconciles the veth pair that connects the network to the host, with its addresses and
    /// routes.
    fn reconcile_uplink(
        &mut self,
        network: &OverlayNetwork,
        pools: &UplinkPools,
        passes: &mut Passes,
    ) {
        let wanted = UplinkState::of(network, pools);
        if self.cache.uplink.as_ref() == Some(&wanted) {
            return;
        }

        let mut kernel = KernelUplink {
            network: self.id,
            namespace: &self.namespace,
            host_namespace: &self.host_namespace,
            inside: &mut self.inside,
            host: &mut self.host,
        };
        let mut renumbered = false;
        let pass = reconcile(&mut kernel, |actual| {
            let mut routed_blocks = actual.blocks.union(&actual.main_blocks);
            renumbered = routed_blocks.any(|block| !wanted.blocks.contains(block));
            uplink::plan(&wanted, actual)
        });

        // If the network has lost a block of NAT addresses, delete its conntrack entries. A busy
        // UDP flow would otherwise keep its former NAT address.
        if renumbered && let Err(error) = self.delete_connections(|_| true) {
            tracing::warn!(network = %self.id, error = %Chain(&error), "failed to delete the conntrack entries of previous NAT addresses");
        }

        self.cache.uplink = pass.errors.is_empty().then_some(wanted);
        self.cache.has_fast_path_links = false;
        passes.insert(Table::Uplink, pass);
    }

    /// Returns the floating IPs and foreign source addresses observed in the containers' traffic.
    /// Foreign addresses are refreshed only if `full_resync` is set.
    pub(crate) fn observe_ports(
        &mut self,
        network: Option<&OverlayNetwork>,
        full_resync: bool,
    ) -> Seen {
        if self.macvlan || !self.settled {
            return Seen::default();
        }
        let Some(network) = network else { return Seen::default() };

        let result = observed::floating(network, &mut self.inside).and_then(|floating| {
            self.seen.floating = floating;
            if full_resync && let Some(ports) = &self.cache.ports {
                self.seen.foreign = observed::foreign(ports, &mut self.nft)?;
            }
            Ok(())
        });
        if let Err(error) = result {
            tracing::debug!(network = %self.id, error = %Chain(&error), "failed to read addresses observed on ports");
        }
        self.seen.clone()
    }

    /// Returns the transport that carries the network between hosts, if known. `network` is `None`
    /// if the network is no longer desired.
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

    /// Returns whether this is a macvlan network.
    pub(crate) fn is_macvlan_network(&self) -> bool {
        self.macvlan
    }

    /// Cleans up a namespace that another program has unmounted, and returns the endpoints that had
    /// ports in it.
    ///
    /// Deleting the uplink and VTEP device frees their name and VNI for a replacement immediately,
    /// without waiting for the kernel to destroy the namespace.
    pub(crate) fn abandon(mut self) -> Vec<EndpointId> {
        self.tunnel.withdraw();
        self.fast_path.release(&mut self.inside);

        let delete = |netlink: &mut AnyNetlink, name: &str| {
            if let Err(error) = netlink.delete_link(name) {
                tracing::warn!(%name, error = %Chain(&error), "failed to delete link of unmounted namespace");
            }
        };
        delete(&mut self.host, &uplink::host_name(self.id));
        for vtep_device in [VXLAN, TAP] {
            delete(&mut self.inside, vtep_device);
        }
        if let Err(error) = delete_transit(&mut self.inside) {
            tracing::warn!(error = %Chain(&error), "failed to delete the transit link of an unmounted namespace");
        }
        self.present.into_keys().collect()
    }

    /// Deletes the namespace and its contents.
    ///
    /// The links are deleted first, because a socket or process that still holds the namespace
    /// would keep them and their VNI alive.
    pub(crate) fn destroy(mut self, directory: &Directory) -> Result<(), KernelError> {
        // Delete the conntrack entries first. The network's entries are needed to find the host's,
        // and the kernel discards them when the uplink is deleted.
        if let Err(error) = self.delete_connections(|_| true) {
            tracing::warn!(network = %self.id, error = %Chain(&error), "failed to delete the host's conntrack entries of the network");
        }

        self.fast_path.release(&mut self.inside);
        self.host.delete_link(&uplink::host_name(self.id))?;
        delete_transit(&mut self.inside)?;
        for port in self.ports()?.values() {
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

/// Builds the network's nftables rules, with the set elements for the endpoints in `part`. `owners`
/// are the endpoints to which the tracked UDP flows belong.
fn desired_rules(
    goal: &Goal<'_>,
    part: Part<'_>,
    owners: Option<&udp_flows::Owners>,
) -> NetworkRules {
    let ports = part.ports.values().map(|port| (port.index, &port.identity));
    let mut rules = NetworkRules::of(part.network, goal.pools, goal.connection_limit, ports);
    if let Some(owners) = owners {
        rules.elements.extend(udp_flows::elements(owners));
    }
    // Test the whole network for domain policies, because `part` may lack its egress settings.
    if admissions::has_admissions(goal.network) {
        rules.elements.extend(admitted::senders(part.network));
    }
    if goal.refusal.is_some() {
        rules.ruleset = unreachable::add(rules.ruleset, part.network);
    }
    rules
}

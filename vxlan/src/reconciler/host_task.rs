//! The task that reconciles the host's namespace: firewall rules, forwarding sysctls and published
//! ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ipnet::IpNet;
use tokio::{
    sync::watch,
    task,
    time::{self, Instant},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_desired::{DesiredPlane, HostPublish, HostServicesStatus, NatStatus};
use weft_model::{Chain, CollectTree as _, Vni};

use crate::{
    Desired, HostRules, OverlayNetwork, Table, Uplink,
    fast_path::SharedPrograms,
    host::{
        container_routes::ContainerRoutes,
        firewall::{
            Firewalls,
            blocks::{Traffic, egress_sources},
            forwarding::Resets,
            missed::Hidden,
        },
        nat_addresses::NatRouting,
        published::{self, Claims, Containers, Proxies, PublishedPorts, Ranges},
        underlay::{self, LinkChanges, UnderlayChanges},
    },
    reconciler::{
        events::{Change, Events},
        network,
        schedule::Schedule,
        send_if_changed,
        status::Wake,
        tunnel_shortcut::{ShortcutChanges, TunnelShortcut},
        vni_guard::Guard,
    },
    rules::{self, Confinement, HostState},
    status::StatusWriter,
    sys::{
        namespace::{Directory, Namespace},
        netlink::{InHost, Netlink},
        nft::{self, KernelRules, Nft},
        reconcile::{KernelError, Pass, Passes, TableError, reconcile},
        sysctl::{self, KernelSettings},
    },
    tables::uplink::{self, HOST_PREFIX},
};

pub(crate) struct HostTask {
    pub(crate) kernel: HostKernel,
    pub(crate) desired: watch::Receiver<DesiredPlane>,
    pub(crate) status: StatusWriter,
    pub(crate) resync: time::Duration,
    /// Tracks the tasks of proxied connections.
    pub(crate) tracker: TaskTracker,
    pub(crate) claims: Claims,
}

/// The event that interrupted the task's wait.
enum Event {
    Stopped,
    Desired,
    Pass(Wake),
    Kernel(Change),
    Poll,
    Due,
}

/// The subscriptions and timers that the task waits on between passes.
struct EventSources {
    stop: CancellationToken,
    events: Events,
    link_changes: LinkChanges,
    shortcut_changes: ShortcutChanges,
    poll: time::Interval,
}

impl EventSources {
    fn open(host: &Namespace, events: Events, stop: CancellationToken) -> Self {
        let link_changes = LinkChanges::open(host);
        let shortcut_changes = ShortcutChanges::open(host);
        let mut poll = time::interval_at(Instant::now() + POLL, POLL);
        poll.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
        Self { stop, events, link_changes, shortcut_changes, poll }
    }

    /// Waits for the next event, or until `due`. Marks the affected caches of `kernel` as stale.
    async fn next(
        &mut self,
        desired: &mut watch::Receiver<DesiredPlane>,
        kernel: &mut HostKernel,
        due: Instant,
    ) -> Event {
        // Every branch is cancel-safe, and no handler awaits.
        tokio::select! {
            () = self.stop.cancelled() => Event::Stopped,
            more = desired.changed() => more.map_or(Event::Stopped, |()| Event::Desired),
            () = self.link_changes.changed(kernel.containers.awaits_uplink) => {
                kernel.links_changed = true;
                Event::Pass(Wake::KernelChanged)
            }
            () = self.shortcut_changes.changed(kernel.shortcut.links()) => {
                kernel.shortcut.forget();
                Event::Pass(Wake::KernelChanged)
            }
            change = self.events.changed() => Event::Kernel(change),
            _ = self.poll.tick() => Event::Poll,
            () = time::sleep_until(due) => Event::Due,
        }
    }
}

impl HostTask {
    /// Alternates between reconciling the host and waiting for a change, until `stop` is cancelled.
    /// `kernel` moves to a blocking thread for each pass or poll, and is then handed back.
    pub(crate) async fn run(self, events: Events, stop: CancellationToken) {
        let Self { mut kernel, mut desired, status, resync, tracker, claims } = self;
        let namespace = kernel.namespace.clone();
        let mut proxies =
            Proxies::new(namespace, claims, status.clone(), tracker, stop.child_token());

        let mut schedule = Schedule::new(resync);
        let mut wake = Wake::Start;
        let mut full_resync = true;
        let mut sources = EventSources::open(&kernel.namespace, events, stop);

        loop {
            if desired.has_changed().unwrap_or(false) {
                schedule.record_desired_change();
            }
            let applied = desired.borrow_and_update().clone();
            kernel.state.egress_sources.clone_from(&applied.egress_sources);

            if let Some(core) = applied.core.clone() {
                let publish = Arc::clone(&core.services.host);
                let full_resync = mem::take(&mut full_resync);
                let pass = run_pass(kernel, core, full_resync, wake, &mut schedule, &status);
                let Some((returned, mut published)) = pass.await else { return };
                kernel = returned;

                // Start and stop the proxies, which serve the ports that use the PROXY protocol.
                match proxies.follow(&publish, kernel.published.containers()).await {
                    Ok(held) => published.held.join(held),
                    Err(error) => published.error = Some(Chain(&error).to_string()),
                }
                // If a proxy with `--allow-from` has started or stopped, run another pass at once
                // to update its nftables rules.
                if kernel.published.follow_proxies(&publish, &proxies) {
                    wake = Wake::DesiredChanged;
                    continue;
                }

                schedule_follow_up(&mut schedule, &kernel.published, &published);
                published.open.extend(proxies.open());
                write_published(&status, &publish, published);
            }

            // Wait for a reason to run the next pass.
            let waiting =
                wait_for_work(kernel, &mut sources, &mut desired, &applied, &mut schedule, resync);
            let Some((returned, trigger)) = waiting.await else { return };
            kernel = returned;
            wake = trigger;
            full_resync |= wake == Wake::Resync;
            if wake == Wake::DesiredChanged {
                schedule.record_desired_change();
            }
        }
    }
}

/// Applies `desired` on a blocking thread, and records the result in `schedule` and `status`.
/// Returns `kernel` with the outcome for the published ports, or `None` if the pass panicked.
async fn run_pass(
    mut kernel: HostKernel,
    desired: Arc<Desired>,
    full_resync: bool,
    wake: Wake,
    schedule: &mut Schedule,
    status: &StatusWriter,
) -> Option<(HostKernel, published::Outcome)> {
    let HostState { underlay, towards, .. } = kernel.state.clone();
    let pass = task::spawn_blocking(move || {
        let tables = kernel.reconcile(&desired, full_resync);
        let published = kernel.reconcile_published(&desired);
        (kernel, tables, published)
    });
    let Ok((kernel, (passes, sysctls), published)) = pass.await else {
        tracing::error!("host reconcile pass panicked");
        return None;
    };

    // New underlay interfaces need new rules, so do not count this pass's writes as repairs of
    // another program's changes.
    if underlay != kernel.state.underlay || towards != kernel.state.towards {
        schedule.expect_changes();
    }
    let settled = passes.values().all(|pass| pass.errors.is_empty());
    status.host(&passes, sysctls, schedule.finish(wake, settled, true));
    Some((kernel, published))
}

/// Waits for the trigger of the next pass, and returns it together with `kernel`. `applied` is the
/// desired state of the last pass. Returns `None` if the task must stop.
async fn wait_for_work(
    mut kernel: HostKernel,
    sources: &mut EventSources,
    desired: &mut watch::Receiver<DesiredPlane>,
    applied: &DesiredPlane,
    schedule: &mut Schedule,
    resync: time::Duration,
) -> Option<(HostKernel, Wake)> {
    let wake = loop {
        let event = sources.next(desired, &mut kernel, schedule.next()).await;
        match event {
            Event::Stopped => return None,
            Event::Desired => {
                if !schedule.is_settled() || affects_host(applied, &desired.borrow()) {
                    break Wake::DesiredChanged;
                }
            }
            Event::Pass(wake) => break wake,
            // Ignore these events, because this task does not manage the host's links.
            Event::Kernel(Change::Suspects | Change::Links) => {}
            Event::Kernel(change @ (Change::Rules | Change::Services)) => {
                schedule.record_event(change);
            }
            Event::Poll => {
                let polled = task::spawn_blocking(move || (kernel.poll(), kernel));
                let Ok((has_changed, returned)) = polled.await else {
                    tracing::error!("host poll panicked");
                    return None;
                };
                kernel = returned;
                if has_changed {
                    break Wake::KernelChanged;
                }
            }
            Event::Due => {
                let (wake, _) = schedule.take_due(resync);
                break wake;
            }
        }
    };
    Some((kernel, wake))
}

/// Schedules an early pass if the published ports have failed or have unfinished work.
fn schedule_follow_up(
    schedule: &mut Schedule,
    ports: &PublishedPorts,
    outcome: &published::Outcome,
) {
    if outcome.pending || outcome.error.is_some() || outcome.held.is_incomplete() {
        schedule.retry_soon();
    }
    if let Some(deadline) = ports.next_deadline() {
        schedule.resync_by(deadline.into());
    }
}

/// Returns whether the host's namespace depends on a difference between two desired states. It does
/// not depend on endpoints or policies, except on whether a network admits the host.
fn affects_host(old: &DesiredPlane, new: &DesiredPlane) -> bool {
    if old.egress_sources != new.egress_sources {
        return true;
    }
    let (Some(old), Some(new)) = (&old.core, &new.core) else { return true };
    if old.host != new.host || old.services.host != new.services.host {
        return true;
    }

    let has_same_networks = old.networks.keys().eq(new.networks.keys());
    let mut networks = old.networks.values().zip(new.networks.values());
    if !has_same_networks || networks.any(|(old, new)| network_affects_host(old, new)) {
        return true;
    }

    // A change of services matters only if it changes which container ports NAT hides from the
    // host's firewall.
    old.services.networks != new.services.networks && Hidden::of(old) != Hidden::of(new)
}

/// Returns whether the host's namespace depends on a difference between two versions of a network.
fn network_affects_host(old: &OverlayNetwork, new: &OverlayNetwork) -> bool {
    if (old.transport, old.internal, &old.gateways, &old.uplink)
        != (new.transport, new.internal, &new.gateways, &new.uplink)
    {
        return true;
    }
    match (old.policy.admits_host(), new.policy.admits_host()) {
        // Compare the VIPs, because the host's routes to the containers must exclude them.
        (true, true) => old.vips != new.vips,
        (false, false) => false,
        (true, false) | (false, true) => true,
    }
}

fn write_published(status: &StatusWriter, desired: &Arc<HostPublish>, outcome: published::Outcome) {
    if outcome.repaired {
        tracing::warn!("restored published port rules that another program changed");
    }
    if let Some(error) = &outcome.error {
        tracing::warn!(%error, "failed to apply published ports");
    }
    let published::Outcome { held, open, error, repaired, .. } = outcome;
    let taken = held.taken.iter().map(|(port, taken)| (*port, taken.holder())).collect_tree();
    let now = HostServicesStatus { open, taken, error, ..HostServicesStatus::default() };
    status.published(desired, now, repaired);
}

/// The host's namespace and the state cached between passes.
pub(crate) struct HostKernel {
    pub(crate) namespace: Namespace,
    /// The directory of the networks' namespaces.
    directory: Directory,
    netlink: Netlink<InHost>,
    pub(crate) nft: Nft,
    guard: watch::Sender<Guard>,
    status: StatusWriter,
    rules: nft::RulesCache,
    nat_routing: NatRouting,
    containers: ContainerRoutes,
    /// Reports route changes. The NAT addresses are polled only after one, because that takes 256
    /// route lookups.
    route_changes: UnderlayChanges,
    published: PublishedPorts,
    /// The VNIs that the host's firewall rules protect.
    vnis: BTreeSet<Vni>,
    state: HostState,
    /// Whether the next pass must list the underlay interfaces again.
    links_changed: bool,
    /// The underlay interfaces that are up and have an address.
    outside: BTreeSet<String>,
    firewalls: Firewalls,
    shortcut: TunnelShortcut,
    /// Whether any network needs IPv4 forwarding, and IPv6 forwarding.
    families: [bool; 2],
    /// The uplinks at the last successful pass over the forwarding sysctls.
    forwarded: Vec<Uplink>,
    resets: Resets,
}

impl HostKernel {
    pub(crate) fn open(
        namespace: Namespace,
        directory: Directory,
        guard: watch::Sender<Guard>,
        status: StatusWriter,
        claims: Claims,
        programs: SharedPrograms,
    ) -> Result<Self, KernelError> {
        Ok(Self {
            netlink: Netlink::in_host(&namespace)?,
            nft: Nft::open(&namespace)?,
            route_changes: UnderlayChanges::follow(&namespace)?,
            published: PublishedPorts::new(namespace.clone(), claims),
            firewalls: Firewalls::new(namespace.clone()),
            shortcut: TunnelShortcut::new(programs),
            resets: Resets::new(&namespace)?,
            namespace,
            directory,
            guard,
            status,
            rules: nft::RulesCache::default(),
            nat_routing: NatRouting::default(),
            containers: ContainerRoutes::default(),
            vnis: BTreeSet::new(),
            state: HostState::default(),
            links_changed: true,
            outside: BTreeSet::new(),
            families: [false; 2],
            forwarded: Vec::new(),
        })
    }

    /// Applies the host's routes, rules, firewall exceptions and forwarding sysctls. Returns the
    /// result for each table, and the sysctls that were changed.
    fn reconcile(&mut self, desired: &Desired, full_resync: bool) -> (Passes, Vec<String>) {
        let uplinks = desired.networks.values().filter(|network| !network.internal);
        let uplinks: Vec<_> = uplinks.filter_map(|network| network.uplink.clone()).collect();
        let v4 = uplinks.iter().any(|uplink| uplink.v4.is_some());
        let v6 = uplinks.iter().any(|uplink| uplink.v6.is_some());
        self.families = [v4, v6];

        let read = self.read_host(&desired.host, full_resync);
        // Attach the tunnel shortcut's BPF programs again, because a recreated interface has lost
        // its tc filters.
        if full_resync || self.links_changed {
            self.shortcut.forget();
        }

        // Install the routes first, because the networks start as soon as the firewall rules exist.
        let routes = self.containers.reconcile(&mut self.netlink, desired);
        let routing = self.reconcile_nat_routing(&desired.host);

        let mut rules = self.reconcile_rules(desired, full_resync);
        let firewalls = read.is_ok().then_some(&self.firewalls);
        self.shortcut.reconcile(
            &self.namespace,
            &mut self.netlink,
            desired,
            &self.state,
            firewalls,
        );

        // Note whether the firewall rules are in place before adding the routing results to them.
        let is_protected = read.is_ok() && rules.errors.is_empty();
        rules.join(routing);
        rules.join(routes);

        let firewall = self.reconcile_firewalls(desired, read);
        let mut passes = Passes::from([(Table::Rules, rules), (Table::Firewall, firewall)]);

        // Enable IP forwarding last, because it is safe only once the firewall rules are in place.
        let mut sysctls = Vec::new();
        let needs_forwarding = v4 || v6;
        let are_sysctls_due = full_resync || self.forwarded != uplinks;
        if needs_forwarding && is_protected && are_sysctls_due {
            sysctls = self.enable_forwarding(uplinks, &mut passes);
        }
        let resets = self.resets.recent(self.families, &self.state.forwarding);
        self.status.update(|status| status.forwarding_resets = resets);
        (passes, sysctls)
    }

    /// Installs the packet marks and routing rules for the NAT addresses, together with the routing
    /// rules for the host's own connections to containers.
    fn reconcile_nat_routing(&mut self, host: &HostRules) -> Pass {
        self.nat_routing.container_rules = self.containers.rules(&host.uplink_pools);
        let is_mark_defeated = self.firewalls.defeats_nat_mark();
        self.nat_routing.reconcile(&mut self.nft, &mut self.netlink, host, is_mark_defeated)
    }

    /// Updates weft's exceptions in the other firewalls if those could be `read`, and reports their
    /// effect on weft's traffic.
    fn reconcile_firewalls(&mut self, desired: &Desired, read: Result<(), KernelError>) -> Pass {
        let has_uplinks = self.families.contains(&true);
        let hidden = Hidden::of(desired);
        let pools = &desired.host.uplink_pools;
        // If all egress comes from the NAT ranges, give firewalld only those. Each further range
        // is costly, because firewalld generates rules for every pair of ranges.
        let sources = if hidden.addresses || pools.nat_ranges.is_empty() {
            pools.all().collect()
        } else {
            pools.nat_ranges.clone()
        };
        let firewall = match read {
            Ok(()) => self.firewalls.reconcile(&mut self.nft, has_uplinks, &sources),
            Err(source) => {
                let error = TableError::Read { table: Table::Firewall.as_str(), source };
                Pass { applied: 0, errors: vec![error] }
            }
        };

        let traffic = Traffic::of(desired, &self.outside);
        let blocks = self.firewalls.blocks(traffic, &firewall);
        let nat = NatStatus {
            range: pools.nat_ranges.first().copied(),
            ranges: pools.nat_ranges.clone(),
            is_shared: self.nat_routing.is_shared && !self.state.has_firewalld,
            sources: egress_sources(desired).collect(),
            missed_rule: self.firewalls.missed_rule(&hidden),
        };
        self.status.update(|status| {
            if let Some(blocks) = blocks {
                status.firewall_blocks = Arc::new(blocks);
            }
            status.nat = nat;
            status.tunnel_shortcut_off.clone_from(&self.shortcut.off);
        });
        firewall
    }

    /// Turns IP forwarding on for `uplinks`, and returns the sysctls that this has changed.
    fn enable_forwarding(&mut self, uplinks: Vec<Uplink>, passes: &mut Passes) -> Vec<String> {
        let [v4, v6] = self.families;
        let egress_links = self.egress_links();
        let mut kernel = KernelSettings::of_host(&self.namespace, &egress_links);
        let mut assigned = Vec::new();
        let pass = reconcile(&mut kernel, |found| {
            let mut ops = sysctl::plan_forwarding(v4, v6, found);
            if !ops.is_empty() {
                ops.extend(self.state.forwarding.restore());
            }
            assigned.clone_from(&ops);
            ops
        });

        self.resets.record(&assigned, self.families.map(|wanted| wanted && pass.errors.is_empty()));
        let sysctls: Vec<_> = assigned.iter().map(ToString::to_string).collect();
        if !sysctls.is_empty() {
            tracing::info!(settings = ?sysctls, "changed sysctls to enable egress from networks");
        }
        self.forwarded = if pass.errors.is_empty() { uplinks } else { Vec::new() };
        passes.insert(Table::Sysctls, pass);
        sysctls
    }

    /// Reads the forwarding sysctls and the other firewalls, on which the host's rules depend.
    fn read_host(&mut self, host: &HostRules, full_resync: bool) -> Result<(), KernelError> {
        self.state.forwarding = Confinement::read(&self.namespace, self.families)?;
        self.firewalls.refresh(&mut self.nft, full_resync)?;
        self.state.tracks_tunnels = self.firewalls.need_tracking(host);
        self.state.has_firewalld = self.firewalls.has_firewalld();
        Ok(())
    }

    /// Returns whether state that sends no notifications has changed since the last pass.
    fn poll(&mut self) -> bool {
        if self.resets.poll(&self.namespace) {
            self.forwarded.clear();
            return true;
        }
        let forwarding = Confinement::read(&self.namespace, self.families);
        if self.firewalls.poll() {
            return true;
        }
        let are_routes_stale = self.route_changes.have_come()
            && (self.nat_routing.poll(&mut self.netlink)
                || self.containers.poll(&mut self.netlink));
        are_routes_stale || forwarding.is_ok_and(|now| now != self.state.forwarding)
    }

    /// Returns the interfaces that have a default route, and the host ends of the uplinks.
    fn egress_links(&mut self) -> BTreeSet<String> {
        let (Ok(routed), Ok(links)) = (self.netlink.default_links(), self.netlink.links()) else {
            // Ignore the error, because the next read of the kernel reports it.
            return BTreeSet::new();
        };
        let links = links
            .into_values()
            .filter(|link| link.name.starts_with(HOST_PREFIX) || routed.contains(&link.index));
        links.map(|link| link.name).collect_tree()
    }

    fn reconcile_published(&mut self, desired: &Desired) -> published::Outcome {
        let publish = &desired.services.host;
        let mut containers = Containers::new(&desired.host);
        let read =
            if publish.allow_from.is_empty() { Ok(()) } else { containers.read(&mut self.netlink) };
        let mut outcome =
            self.published.reconcile(&mut self.nft, publish, &ranges(desired), containers);
        if let Err(error) = read {
            outcome.error.get_or_insert_with(|| Chain(&error).to_string());
        }
        outcome
    }

    /// Reconciles the host's firewall rules and publishes the protected VNIs to the network tasks.
    fn reconcile_rules(&mut self, desired: &Desired, full_resync: bool) -> Pass {
        let wanted = desired.networks.values().filter_map(|network| network.transport.vni());
        let mut unread = None;
        if full_resync {
            // Read the VNIs from the kernel, so that a removed network stays protected for as long
            // as its VXLAN device exists.
            match network::present_vnis(&self.directory) {
                Ok(present) => self.vnis = present,
                Err(source) => {
                    unread = Some(TableError::Read { table: Table::Rules.as_str(), source });
                }
            }
        }
        self.vnis.extend(wanted);
        self.resolve_underlay_links(&desired.host, full_resync);

        let (ruleset, elements) = rules::of_host(&desired.host, &self.vnis, &self.state);
        let wanted = Some((&ruleset, &elements));
        let mut kernel = KernelRules {
            nft: &mut self.nft,
            known: &mut self.rules,
            tables: rules::host_tables(),
            desired: wanted,
        };
        let mut pass = reconcile(&mut kernel, |held| nft::plan(wanted, held, &[]));

        self.publish_guard(pass.errors.first().map(|error| Chain(error).to_string()));
        pass.errors.extend(unread);
        pass
    }

    /// Looks up the egress interface of new peers, or of all peers if `full_resync` is set. A
    /// missing or stale entry only makes the peer's packets traverse a few more rules.
    fn resolve_underlay_links(&mut self, host: &HostRules, full_resync: bool) {
        let HostState { towards, underlay, .. } = &mut self.state;
        if full_resync {
            towards.clear();
        }
        towards.retain(|vtep, _| host.vteps.contains(vtep));
        let unknown = host.vteps.iter().filter(|vtep| !towards.contains_key(vtep));
        let unknown: Vec<_> = unknown.copied().collect();
        if !full_resync && !self.links_changed && unknown.is_empty() {
            return;
        }

        let netlink = &mut self.netlink;
        let read = underlay::links(netlink)
            .and_then(|outer| Ok((outer, underlay::addressed_links(netlink)?, netlink.links()?)));
        let (outer, addressed, links) = match read {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!(error = %Chain(&error), "failed to list the underlay interfaces");
                return;
            }
        };

        self.links_changed = false;
        let used = links.values().filter(|link| {
            link.up && outer.contains(&link.index) && addressed.contains(&link.index)
        });
        self.outside = used.map(|link| link.name.clone()).collect_tree();
        let names: BTreeMap<_, _> =
            links.into_values().map(|link| (link.index, link.name)).collect_tree();
        *underlay = outer.iter().filter_map(|index| names.get(index).cloned()).collect_tree();

        for vtep in unknown {
            if let Ok(Some(index)) = netlink.egress_link(vtep.ip())
                && let Some(name) = names.get(&index)
            {
                towards.insert(vtep, name.clone());
            }
        }
    }

    fn publish_guard(&self, error: Option<String>) {
        send_if_changed(&self.guard, Guard { vnis: self.vnis.clone(), tried: true, error });
    }
}

/// Returns the subnets of the networks that published ports forward to.
fn ranges(desired: &Desired) -> Ranges {
    let ports = &desired.services.host.ports;
    let targets: BTreeSet<IpAddr> = ports.values().map(SocketAddr::ip).collect_tree();
    let has_target = |network: &OverlayNetwork| {
        let network_ends = |uplink: &Uplink| {
            let v4 = uplink.v4.map(|pair| IpAddr::V4(pair.network));
            v4.into_iter().chain(uplink.v6.map(|pair| IpAddr::V6(pair.network)))
        };
        let blocks = desired.host.uplink_pools.blocks_of(network);
        let nat_blocks = blocks.into_iter().map(|block| block.net);
        let mut nets =
            network.uplink.iter().flat_map(network_ends).map(IpNet::from).chain(nat_blocks);
        nets.any(|net| targets.range(net.network()..=net.broadcast()).next().is_some())
    };

    let open = desired.networks.values().filter(|network| has_target(network));
    let of_network = |network: &Arc<OverlayNetwork>| {
        (uplink::host_name(network.id), network.subnets().map(|subnet| subnet.trunc()).collect())
    };
    open.map(of_network).collect_tree()
}

/// The interval at which iptables-legacy, the forwarding sysctls and the route to the NAT addresses
/// are read.
const POLL: time::Duration = time::Duration::from_secs(2);

//! Checks the host's kernel and `nft` by building a [`sample`] network with the production code, in
//! temporary namespaces.

mod sample;

use std::{
    collections::BTreeSet, fmt::Display, fs, net::Ipv4Addr, os::fd::AsRawFd as _, path::Path,
    sync::Arc, time::Duration,
};

use weft_model::{Chain, CollectTree as _};
use weft_tunnel::{OffloadSwitches, Tap};

use crate::{
    Sandbox, Table,
    fast_path::SharedPrograms,
    host::{
        nat_addresses::NatRouting,
        published::{Claims, Containers, PublishedPorts, Ranges},
    },
    limits::DEFAULT_CONNECTION_LIMIT,
    reconciler::{
        network::{Goal, NetworkKernel},
        target::{RereadScope, Target},
    },
    rules::{self, HostState},
    sandbox::dns_redirect::{redirect_dns, rewrite_dns},
    sys::{
        ipv6::{self, has_ipv6},
        namespace::{Namespace, NamespaceError},
        netlink::Netlink,
        nft::{self, Nft},
        reconcile::{KernelError, Missing, TableError},
    },
};

/// The features that this host lacks.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Preflight {
    /// The features without which the data plane cannot run.
    pub required: Vec<Missing>,
    /// The features that only some networks need, or that only affect performance.
    pub optional: Vec<Missing>,
}

impl Preflight {
    /// Tests the required and the optional features. Blocks for a fraction of a second.
    pub fn run() -> Self {
        let mut preflight = Self::default();
        preflight.test_required();
        if preflight.required.is_empty()
            && let Ok(namespace) = Namespace::temporary()
        {
            preflight.optional.extend(namespace.run(optional).unwrap_or_default());
        }
        preflight
    }

    fn test_required(&mut self) {
        if let Err(error) = self.build() {
            let feature = match error {
                KernelError::NftMissing { .. } => NFT,
                KernelError::Netfilter(_) => RULES,
                _ => NAMESPACES,
            };
            self.required.push(missing(feature, Chain(&error)));
        }

        // If the user namespace explains the nftables failures, report that cause instead.
        let is_of_nftables = |missing: &Missing| missing.remedy == NFTABLES;
        if self.required.iter().any(is_of_nftables) && user_namespace_forbids_rewriting() {
            self.required.retain(|missing| !is_of_nftables(missing));
            self.required.push(missing(REWRITING, "this kernel forbids it in a user namespace"));
        }
    }

    /// Builds the sample and records each part that fails. Returns an error if it cannot continue.
    fn build(&mut self) -> Result<(), KernelError> {
        let host = Namespace::temporary()?;
        ipv6::enable(&host)?;
        nft::version()?;
        self.build_host(&host)?;
        let sandbox = Namespace::temporary()?;
        self.build_network(&host, &sandbox)?;

        if let Err(error) = sandbox.cookie() {
            self.required.push(missing(NAMESPACES, Chain(&error)));
        }
        let resolver = Ipv4Addr::new(127, 0, 0, 11);
        // Test both kinds of DNS redirect. A namespace can have only one, so install the first in
        // the temporary host namespace.
        let mark = 1;
        let redirect = redirect_dns(&host, resolver, (5353, 5353), mark, BTreeSet::new());
        if let Err(error) = redirect.and_then(|_| rewrite_dns(&sandbox, resolver, 5353, 5353)) {
            self.required.push(missing(DNS, Chain(&error)));
        }
        Ok(())
    }

    /// Applies the sample's host rules, NAT routing and published port, and records what fails.
    fn build_host(&mut self, host: &Namespace) -> Result<(), KernelError> {
        let vnis = sample::network().transport.vni().into_iter().collect_tree();
        let egress_sources = [(sample::network().id, Ipv4Addr::new(192, 0, 2, 1).into())].into();
        let state = HostState { egress_sources, has_firewalld: true, ..HostState::default() };
        let (ruleset, elements) = rules::of_host(&sample::host(), &vnis, &state);
        if let Err(error) = nft::load(host, &ruleset.script_with(&elements)) {
            self.required.push(missing(HOST_RULES, Chain(&error)));
        }

        let routing = NatRouting::default().reconcile(
            &mut Nft::open(host)?,
            &mut Netlink::in_host(host)?,
            &sample::host(),
            false,
        );
        self.required.extend(routing.errors.first().map(|error| match error {
            TableError::Apply { source: KernelError::Netlink(_), .. } => {
                missing(feature_of(Table::Ingress), Chain(error))
            }
            _ => missing(HOST_RULES, Chain(error)),
        }));

        let mut ports = PublishedPorts::new(host.clone(), Claims::new(Duration::ZERO));
        let published = sample::published();
        let containers = Containers::new(&sample::host());
        let outcome =
            ports.reconcile(&mut Nft::open(host)?, &published, &Ranges::new(), containers);
        self.required.extend(outcome.error.map(|error| missing(PUBLISHED, error)));
        Ok(())
    }

    /// Creates the sample network, attaches `sandbox` and applies the services. Records what fails.
    fn build_network(&mut self, host: &Namespace, sandbox: &Namespace) -> Result<(), KernelError> {
        let target = Target {
            network: Some(Arc::new(sample::network())),
            pools: Arc::new(sample::host().uplink_pools),
            services: Some(Arc::new(sample::services())),
            refusal: sample::dead_hosts().refusal(&sample::network(), 0),
            keep_unknown: false,
        };
        let goal = Goal {
            network: &Arc::new(sample::network()),
            pools: &target.pools,
            connection_limit: DEFAULT_CONNECTION_LIMIT,
            refusal: target.refusal.as_ref(),
            reread: false,
            full_resync: false,
        };

        let no_tunnel = Err(missing(ENCRYPTION, "the sample network is not encrypted"));
        let namespace = Namespace::temporary()?;
        let hash_seed = 0;
        let enables_fast_path = true;
        let programs = SharedPrograms::new(enables_fast_path);
        let mut kernel =
            NetworkKernel::new(goal.network.id, namespace, host, no_tunnel, hash_seed, programs)?;

        // Attaching a sandbox runs a full pass, which creates the network's links and rules.
        let path = format!("/proc/self/fd/{}", sandbox.file().as_raw_fd());
        let (attached, passes) =
            kernel.attach(&goal, &sample::endpoint(Sandbox::Path(path.into())));
        // Later tables depend on earlier ones, so the first failure is the cause.
        let failed = passes.iter().find_map(|(table, pass)| Some((table, pass.errors.first()?)));
        self.required.extend(match (failed, attached) {
            (Some((table, error)), _) => Some(missing(feature_of(*table), Chain(error))),
            (None, Err(error)) => Some(missing(LINKS, Chain(&error))),
            (None, Ok(_)) => None,
        });

        // Apply the services with a conntrack sweep, so that the sweep is tested too.
        let scope = RereadScope { connections: true, ..RereadScope::default() };
        let (services, _next_sweep) = kernel.reconcile_services(&target, scope);
        let error = services.and_then(|pass| pass.error);
        self.required.extend(error.map(|error| missing(SERVICES, error)));
        self.optional.extend(kernel.fast_path.off().map(|reason| missing(FAST_PATH, reason)));
        Ok(())
    }
}

/// Tests every feature that the data plane requires, and returns the missing ones. Blocks for a
/// fraction of a second.
pub fn probe() -> Vec<Missing> {
    let mut preflight = Preflight::default();
    preflight.test_required();
    preflight.required
}

/// Like [`probe`], but tests nothing if `host` still has the rules of an earlier agent. Containers
/// may then be waiting for DNS and encryption, and the reconcilers report anything that fails.
pub fn probe_unless_restarted(host: &Namespace) -> Vec<Missing> {
    match Nft::open(host).and_then(|mut nft| nft.present(&rules::host_tables())) {
        Ok(tables) if !tables.is_empty() => Vec::new(),
        _ => probe(),
    }
}

/// Returns whether the process is in a user namespace in which nftables can match a header field,
/// but not write it.
fn user_namespace_forbids_rewriting() -> bool {
    let is_initial = |map: String| map.split_whitespace().eq(["0", "0", "4294967295"]);
    if fs::read_to_string("/proc/self/uid_map").ok().is_none_or(is_initial) {
        return false;
    }

    let Ok(scratch) = Namespace::temporary() else { return false };
    let loads = |rule: &str| {
        let script =
            format!("add table ip probe; add chain ip probe c; add rule ip probe c {rule}\n");
        nft::load(&scratch, &script).is_ok()
    };
    loads("udp dport 53") && !loads("udp dport set 53")
}

/// Tests the optional features that the sample does not use, in the calling thread's namespace.
fn optional() -> Result<Vec<Missing>, NamespaceError> {
    let mut lacking = Vec::new();
    match Tap::ensure("probe0", 1, OffloadSwitches::ALL_ON) {
        Ok(tap) => {
            let off = tap.offloads().iter().filter(|(_, state)| !state.is_on());
            lacking
                .extend(off.map(|(name, state)| missing(OFFLOADS, format!("{name} is {state}"))));
        }
        Err(error) => lacking.push(missing(ENCRYPTION, Chain(&error))),
    }

    if !has_ipv6() {
        lacking.push(missing(IPV6, "the kernel runs without IPv6"));
    } else if !Path::new("/proc/sys/net/ipv6/conf/all/accept_untracked_na").exists() {
        lacking.push(missing(FLOATING_IPV6, "the kernel has no accept_untracked_na setting"));
    }
    Ok(lacking)
}

fn missing((feature, remedy): Feature, reason: impl Display) -> Missing {
    // Keep one line. `nft` prints up to ten errors, each followed by an excerpt of the script.
    let reason = reason.to_string().lines().next().unwrap_or_default().to_owned();
    Missing { feature, remedy, reason }
}

fn feature_of(table: Table) -> Feature {
    match table {
        Table::Links | Table::Ports | Table::Mtu | Table::Fdb | Table::Neighbours => LINKS,
        Table::Uplink => UPLINKS,
        Table::Ingress => ("policy routing", "use a kernel with CONFIG_IP_MULTIPLE_TABLES"),
        Table::Rules | Table::Firewall => RULES,
        Table::Sysctls => ("network sysctls", "mount /proc/sys read-write"),
    }
}

/// The name of a feature, and the remedy if it is missing.
type Feature = (&'static str, &'static str);

const NAMESPACES: Feature = (
    "network namespaces",
    "run as root, or grant CAP_SYS_ADMIN and CAP_NET_ADMIN, with procfs mounted on /proc",
);
const NFT: Feature = ("nft", "install nftables");
const LINKS: Feature =
    ("virtual interfaces", "install and load the kernel modules bridge, veth and vxlan");
const UPLINKS: Feature = ("egress", "load the kernel module veth, and mount /proc/sys read-write");
const HOST_RULES: Feature = ("the host's firewall rules", NFTABLES);
const PUBLISHED: Feature = ("published ports", NFTABLES);
const RULES: Feature = ("network rules and policies", NFTABLES);
const SERVICES: Feature = ("services", NFTABLES);
const DNS: Feature = ("DNS redirection", NFTABLES);
const REWRITING: Feature = (
    "packet rewriting with nftables",
    "weft cannot run in an unprivileged container, such as an LXC guest, on this kernel; use a \
     virtual machine, or install weft on the container's host",
);
const NFTABLES: &str = "use nftables 0.9.8 or later and Linux 5.10 or later, with the kernel's \
    nft_* and nf_conntrack_netlink modules installed; reboot if the kernel has been upgraded";

const FAST_PATH: Feature =
    ("fast path", "networks work without it, but use more CPU for each packet");
const OFFLOADS: Feature =
    ("offload", "encrypted networks work without it, but are faster with Linux 6.2 or later");
const ENCRYPTION: Feature = ("encryption", "encrypted networks need access to /dev/net/tun");
const IPV6: Feature =
    ("IPv6", "boot without ipv6.disable=1 to use IPv6 networks and VXLAN path probes");
const FLOATING_IPV6: Feature =
    ("floating IPv6 addresses", "use Linux 5.19 or later if containers move IPv6 addresses");

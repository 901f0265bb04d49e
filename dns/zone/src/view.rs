//! Name lookup for one client, restricted to the networks that the client is attached to.
//!
//! An entry `web` in network `app` matches `web`, `web.app`, `web.app.weft.internal` and
//! `web.weft.internal`. If several attached networks have a name, only one answers. The network
//! whose entries are closest to the client's project wins, and otherwise the first network in
//! lookup order.

mod public_alias;
mod srv;
mod source;

use std::{cell::Cell, collections::BTreeMap, net::IpAddr};

use rand::{RngExt, seq::SliceRandom};
use weft_model::{DnsName, Label, NetworkId};

use self::source::{Search, Source};
use crate::{
    directory::{Attachment, Directory},
    engine::{EngineNetwork, EngineView},
    key::{Key, below},
    network::NetworkNames,
    project::Collision,
    reverse::Reverse,
};

/// The key of `metrics.weft.internal`. The name does not follow the cluster's domain, so that one
/// scrape configuration fits every cluster.
const METRICS_KEY: &str = "internal.weft.metrics";

/// The networks visible to one client, in lookup order.
pub(crate) struct View<'a> {
    directory: &'a Directory,
    networks: Vec<Attached<'a>>,
    project: Option<&'a str>,
    links: Option<&'a BTreeMap<Label, Label>>,
    /// Whether the client has just started, and its engine has yet to report its aliases and the
    /// order of its networks.
    is_starting: bool,
    /// Whether the client's engine has not reported its project yet.
    is_unidentified: bool,
    collision: Cell<Option<(Collision, Label)>>,
}

/// A network that the client is attached to.
struct Attached<'a> {
    /// The network's id, or `None` if the container engine manages the network itself.
    id: Option<NetworkId>,
    names: &'a NetworkNames,
}

impl<'a> Attached<'a> {
    fn of_cluster(directory: &'a Directory, id: NetworkId) -> Option<Self> {
        Some(Self { id: Some(id), names: directory.networks.get(&id)? })
    }

    /// Returns a client's networks in the order of its `engine`, followed by its other `attachments`.
    fn in_lookup_order(
        directory: &'a Directory,
        attachments: &[Attachment],
        engine: EngineView<'a>,
    ) -> Vec<Self> {
        let mut networks = Vec::new();
        for listed in engine.networks {
            match listed {
                EngineNetwork::Own(names) => networks.push(Self { id: None, names }),
                EngineNetwork::Cluster(id) => {
                    if attachments.iter().any(|attachment| attachment.network == *id) {
                        networks.extend(Self::of_cluster(directory, *id));
                    }
                }
            }
        }

        for attachment in attachments {
            if networks.iter().all(|listed| listed.id != Some(attachment.network)) {
                networks.extend(Self::of_cluster(directory, attachment.network));
            }
        }
        networks
    }
}

/// The result of looking up a name in the directory.
///
/// `zone` is the label count, from the root, of the name that owns the SOA record in a negative
/// answer (RFC 2308 §3).
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Lookup {
    Addresses {
        ips: Vec<IpAddr>,
        zone: usize,
    },
    Pointers {
        names: Vec<DnsName>,
        zone: usize,
    },
    /// A non-empty list of SRV targets, returned only for SRV queries.
    Targets {
        targets: Vec<Target>,
        zone: usize,
    },
    /// The name is the cluster domain itself.
    Apex {
        zone: usize,
    },
    /// The name exists but has no records.
    Empty {
        zone: usize,
    },
    /// The name has no records of the queried type, whatever the public DNS has.
    Masked {
        zone: usize,
    },
    Missing {
        zone: usize,
        /// Whether the name recently belonged to a container.
        former: bool,
    },
    /// The result depends on an upcoming directory update.
    Pending,
    /// The name is outside the cluster.
    External(Scope),
}

/// The class of an external name, which determines its upstream timeout and negative TTL.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Scope {
    /// A name that a new container or service could have at any time, such as `nas` or `tasks.web`.
    /// Upstream servers rarely know such names.
    Single,
    /// A name below a network that is named after a TLD, such as `go.dev` if there is a network
    /// `dev`. It may be a public name, but a new container `go` would also have it.
    Shared,
    Public,
}

/// One SRV record and the addresses of its target.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Target {
    pub(crate) name: DnsName,
    pub(crate) port: u16,
    pub(crate) weight: u16,
    pub(crate) addresses: Vec<IpAddr>,
}

impl<'a> View<'a> {
    /// Returns the names visible to `asker` on the listener of `network`, or `None` if the network
    /// is not in the directory yet.
    pub(crate) fn new(
        directory: &'a Directory,
        network: NetworkId,
        asker: IpAddr,
        engine: EngineView<'a>,
    ) -> Option<Self> {
        let listener_names = directory.networks.get(&network)?;
        let client = directory.client(network, asker).map(AsRef::as_ref);
        let attachments = client.map_or(&[][..], |client| &client.attachments);

        let mut networks = Attached::in_lookup_order(directory, attachments, engine);
        // An unknown client sees only the network whose listener it has queried.
        if networks.iter().all(|listed| listed.id.is_none()) {
            networks.push(Attached { id: Some(network), names: listener_names });
        }

        let project = client.and_then(|client| client.project.as_deref());
        Some(Self {
            directory,
            networks,
            project,
            is_unidentified: project.is_none()
                && directory.owned.is_unidentified(network, asker.to_canonical()),
            collision: Cell::new(None),
            links: client.map(|client| &client.links),
            is_starting: engine.awaits_aliases && client.is_some_and(|client| client.lacks_aliases),
        })
    }

    /// Returns whether external names may be forwarded, which requires at least one non-internal
    /// network.
    pub(crate) fn forwards(&self) -> bool {
        self.names().any(|network| !network.is_internal())
    }

    /// Returns the short name on which projects collided during a lookup, if any, with the kind of
    /// collision.
    pub(crate) fn into_collision(self) -> Option<(Collision, Label)> {
        self.collision.into_inner()
    }

    pub(crate) fn domain(&self) -> &DnsName {
        self.directory.domain()
    }

    /// Looks up `name` for any query type except SRV. Returns [`Lookup::Pending`] if the answer may
    /// change once the client's own names or the peers' records have arrived.
    pub(crate) fn find(&self, name: &Key, rng: &mut impl RngExt) -> Lookup {
        if name.as_str() == METRICS_KEY
            && let Some(listener) = self.names().find_map(|network| network.metrics)
        {
            return Lookup::Addresses { ips: vec![listener], zone: name.label_count() };
        }

        // If the name is the alias of one of the client's links, look up the link's target instead.
        let linked = self.linked(name);
        let name = linked.as_ref().unwrap_or(name);
        let lookup = match Reverse::parse(name) {
            Some(reverse) => return self.find_reverse(&reverse),
            None if self.directory.host_keys.contains(name) => self.find_host(name),
            None => match name.below(&self.directory.domain_key) {
                Some(rest) => self.find_inside(rest, rng),
                None => self.find_outside(name, rng),
            },
        };

        match lookup {
            // A query for a public name never waits. Any other query from a client that has just
            // started waits until the engine has reported the client's aliases and networks.
            Lookup::External(Scope::Public) => lookup,
            _ if self.is_starting => Lookup::Pending,
            // While the directory is incomplete, a missing name may still arrive from a peer.
            Lookup::Missing { .. } | Lookup::External(Scope::Single | Scope::Shared)
                if self.directory.may_learn_names() =>
            {
                Lookup::Pending
            }
            lookup => lookup,
        }
    }

    /// Returns the target of `name` if it is one of the client's link aliases.
    fn linked(&self, name: &Key) -> Option<Key> {
        let links = self.links.filter(|links| !links.is_empty())?;
        let alias: Label = name.as_str().parse().ok()?;
        let target = links.get(&alias)?;
        Some(Key::of([target.as_str()].into_iter()))
    }

    /// Returns the host's addresses, or no records if the client has only internal networks.
    fn find_host(&self, name: &Key) -> Lookup {
        let zone = name.label_count();
        if self.forwards() && !self.directory.host.is_empty() {
            Lookup::Addresses { ips: self.directory.host.clone(), zone }
        } else {
            Lookup::Empty { zone }
        }
    }

    /// Looks up a name below the cluster domain, for which this server is authoritative.
    fn find_inside(&self, rest: &str, rng: &mut impl RngExt) -> Lookup {
        let zone = self.directory.domain_key.label_count();
        if rest.is_empty() {
            return Lookup::Apex { zone };
        }
        match self.look_up(self.source(rest, Search::ClusterOnly), rest, zone, rng) {
            Some(lookup) => lookup,
            None if self.exists(rest) || self.exists_without_port(rest) => Lookup::Empty { zone },
            None => Lookup::Missing { zone, former: self.is_former_name(rest) },
        }
    }

    /// Looks up a bare name or `<name>.<network>`.
    ///
    /// This server is authoritative for every single label below one of the client's networks. If
    /// the network is named after a TLD, that applies only to current and former container names.
    fn find_outside(&self, name: &Key, rng: &mut impl RngExt) -> Lookup {
        let text = name.as_str();
        let labels = name.label_count();

        // Find the network that the name ends in, if the name has the form `<name>.<network>` or
        // `tasks.<name>.<network>`. That network is then the zone of a negative answer.
        let network = self.names().find(|network| {
            let Some(rest) = below(text, network.name().as_str()) else { return false };
            let has_container_form = labels == 2 || rest.ends_with(".tasks");
            !rest.is_empty() && has_container_form
        });
        let zone = if network.is_some() { 1 } else { labels };
        if let Some(lookup) = self.look_up(self.source(text, Search::WithEngine), text, zone, rng) {
            return lookup;
        }

        self.without_entry(text, network, zone)
    }

    /// Decides the answer for a name that is outside the cluster domain and matches no entry. The
    /// query gets a negative answer if the name belongs to the cluster, and is forwarded otherwise.
    /// `network` is the network that the name ends in.
    fn without_entry(&self, key: &str, network: Option<&NetworkNames>, zone: usize) -> Lookup {
        // `_port._protocol.<name>` gets an empty answer instead of NXDOMAIN if `<name>` exists.
        if self.exists_without_port(key) {
            return Lookup::Empty { zone };
        }

        let is_former = self.is_former_name(key);
        let may_be_cluster_name = network.is_some() || is_former;
        // A name with subdomains also gets an empty answer, because NXDOMAIN would deny them too.
        if may_be_cluster_name && self.exists(key) {
            return Lookup::Empty { zone };
        }
        if is_former {
            return Lookup::Missing { zone, former: true };
        }
        // A former public alias keeps its other records, which NXDOMAIN would deny.
        if self.is_former_public_alias(key) {
            let may_return = self.directory.may_learn_names();
            return if may_return { Lookup::Pending } else { Lookup::Empty { zone } };
        }
        // Wait while another project's container with this name is starting. If the query were
        // forwarded now, the container engine could answer with that container.
        if self.is_starting_in_other_project(key) {
            return Lookup::Pending;
        }

        match network {
            // Forward the query if the network is named like a top-level domain, because the name
            // may be a public one.
            Some(network) if network.is_public() => Lookup::External(Scope::Shared),
            Some(_) => Lookup::Missing { zone, former: false },
            None if is_single(key) => Lookup::External(Scope::Single),
            None => Lookup::External(Scope::Public),
        }
    }

    /// Looks up the PTR record of an address.
    ///
    /// Queries for overlay addresses are never forwarded. Overlay subnets do not overlap the hosts'
    /// routes, so no upstream server can know them.
    fn find_reverse(&self, reverse: &Reverse) -> Lookup {
        let subnets = self.directory.networks.values().flat_map(|network| network.subnets());
        let Some(subnet) = subnets.copied().find(|subnet| subnet.net().contains(&reverse.range()))
        else {
            return Lookup::External(Scope::Public);
        };

        // `zone` is the number of labels in the name of the subnet's reverse zone.
        let zone = Reverse::zone_labels(subnet);
        let Some(ip) = reverse.address() else {
            // The name is not a whole address. A well-formed prefix, such as `0.10.in-addr.arpa`,
            // exists because it has addresses below it.
            return if reverse.is_exact() {
                Lookup::Empty { zone: zone.min(reverse.label_count()) }
            } else {
                Lookup::Missing { zone, former: false }
            };
        };

        let full_name = |network: &NetworkNames| {
            Some(format!("{}.{}.{}", network.canonical(ip)?, network.name(), self.domain()))
        };
        match self.names().find_map(full_name).map(|name| name.parse()) {
            Some(Ok(name)) => Lookup::Pointers { names: vec![name], zone },
            // The address is known, but its fully qualified name exceeds the DNS length limit.
            Some(Err(_)) => Lookup::Empty { zone },
            None if self.directory.may_learn_names() => Lookup::Pending,
            None => Lookup::Missing { zone, former: false },
        }
    }

    /// Returns the answer that `source` has for `key`, with its addresses in random order. Returns
    /// `None` if there is no source, because no attached network has the name.
    fn look_up(
        &self,
        source: Option<Source<'a>>,
        key: &str,
        zone: usize,
        rng: &mut impl RngExt,
    ) -> Option<Lookup> {
        let selection = match source? {
            Source::Entries(selection) => selection,
            // Forward the query, so that the container engine's resolver answers it.
            Source::Engine => return Some(Lookup::External(Scope::Public)),
            Source::Undecided => return Some(Lookup::Pending),
            Source::Hidden if self.directory.incomplete => return Some(Lookup::Pending),
            Source::Hidden => return Some(Lookup::Empty { zone }),
        };

        let mut ips = Vec::new();
        let mut pending = false;
        for entry in selection.entries(key) {
            ips.extend_from_slice(&entry.addresses);
            pending |= entry.pending;
        }
        if ips.is_empty() {
            let pending = pending || self.directory.incomplete;
            return Some(if pending { Lookup::Pending } else { Lookup::Empty { zone } });
        }

        selection.network.retain_best(&mut ips);
        ips.sort_unstable();
        ips.dedup();
        ips.shuffle(rng);
        Some(Lookup::Addresses { ips, zone })
    }

    /// Returns the client's cluster networks.
    fn names(&self) -> impl Iterator<Item = &'a NetworkNames> {
        self.networks.iter().filter(|network| network.id.is_some()).map(|network| network.names)
    }

    /// Returns whether `key` has subdomains and therefore exists.
    pub(crate) fn exists(&self, key: &str) -> bool {
        self.names().any(|network| network.has_below(key))
    }

    fn has(&self, key: &str) -> bool {
        self.names().any(|network| network.entries(key).next().is_some())
    }

    /// Returns whether `key` is `_port._protocol.<name>` or its parent `_protocol.<name>` for an
    /// existing name. Such a query gets NODATA, because NXDOMAIN would deny the names below it.
    fn exists_without_port(&self, key: &str) -> bool {
        let parent = key.strip_suffix("._tcp").or_else(|| key.strip_suffix("._udp"));
        let owner = split_srv_prefix(key).map(|(owner, ..)| owner).or(parent);
        owner.is_some_and(|owner| self.has(owner))
    }

    /// Returns whether a container in one of the client's networks recently had this name, ignoring
    /// any `_port._protocol` prefix.
    fn is_former_name(&self, key: &str) -> bool {
        let owner = split_srv_prefix(key).map_or(key, |(owner, ..)| owner);
        let former = &self.directory.former;
        self.networks.iter().any(|network| {
            let Some(id) = network.id else { return false };
            let qualified = below(owner, network.names.name().as_str());
            former.has(id, owner) || qualified.is_some_and(|rest| former.has(id, rest))
        })
    }
}

/// Returns whether `key` has the form of a container name: `<name>` or `tasks.<name>`, optionally
/// prefixed with `_port._protocol`.
fn is_single(key: &str) -> bool {
    let owner = split_srv_prefix(key).map_or(key, |(owner, ..)| owner);
    let bare = owner.trim_suffix(".tasks");
    !bare.is_empty() && !bare.contains('.')
}

/// Splits the key of `_port._protocol.<name>` into the name's key, the port and the protocol,
/// without underscores.
fn split_srv_prefix(key: &str) -> Option<(&str, &str, &str)> {
    let (rest, port) = key.rsplit_once('.')?;
    let (owner, protocol) = rest.rsplit_once('.')?;
    Some((owner, port.strip_prefix('_')?, protocol.strip_prefix('_')?))
}

//! Predicts each pair's traffic from the topology alone.
//!
//! The promise is that containers communicate if their hosts have a path, also after any outage. The
//! rules below say what a path is. They come from docs/guides/encryption.md and
//! docs/reference/failures.md, and never from what an agent reports.

use super::{
    site::{Member, Outage, Role, Site, Underlay},
    step::Change,
};

/// One of the two networks of each site.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Network {
    Encrypted,
    Plain,
}

impl Network {
    pub(super) const BOTH: [Self; 2] = [Self::Encrypted, Self::Plain];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Encrypted => "secret",
            Self::Plain => "plain",
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Prediction {
    /// Small and large packets arrive in both directions.
    Connected,
    /// They do not, for this reason.
    Cut(&'static str),
    /// The hosts are behind different NATs, and no host that accepts UDP is left. A path that they
    /// already have may last, but the manual promises none.
    Unsupported,
}

/// Returns the kind of network that the operator gets without an option.
pub(super) fn default_network(site: &Site) -> Network {
    match site.underlay {
        Underlay::Internet => Network::Encrypted,
        Underlay::Private => Network::Plain,
    }
}

pub(super) fn predict(site: &Site, network: Network, one: &Member, other: &Member) -> Prediction {
    if !is_present(one) || !is_present(other) {
        return Prediction::Cut("a host is off or isolated");
    }
    let are_online = is_online(site, one) && is_online(site, other);
    if !are_online && !is_routed(site, one, other) {
        return Prediction::Cut("the member that routes for a host is off or isolated");
    }

    match network {
        Network::Plain if is_routed(site, one, other) => Prediction::Connected,
        Network::Plain => Prediction::Cut("only encrypted networks cross NAT"),
        Network::Encrypted if one.outage.is_some() || other.outage.is_some() => {
            Prediction::Cut("encrypted packets pass through the agent")
        }
        Network::Encrypted => {
            let can_relay = |relay| has_tunnel(site, one, relay) && has_tunnel(site, relay, other);
            if has_tunnel(site, one, other) || site.members.iter().any(can_relay) {
                Prediction::Connected
            } else {
                Prediction::Unsupported
            }
        }
    }
}

/// Returns whether the operator has accepted that a pair's traffic is readable on the Internet. That
/// takes `--encrypted=false`, and even then two private addresses of one LAN use that LAN. A
/// gateway's address is public: once it has changed, packets to the old one leave by the default route.
pub(super) fn may_be_readable(site: &Site, network: Network, one: &Member, other: &Member) -> bool {
    let has_chosen_clear_text = network == Network::Plain && default_network(site) != network;
    let are_private = one.local_public().is_none() && other.local_public().is_none();
    has_chosen_clear_text && !(are_private && share_lan(site, one, other))
}

/// Returns the host that the others cannot find after `change`, until the operator runs
/// `weft node connect`. That is the only host that accepts UDP: the others do not know its new
/// address, and their NATs drop what it sends from there.
pub(super) fn lost_host(site: &Site, change: Change) -> Option<&Member> {
    let Change::PublicAddress { host } = change else { return None };
    let mut others = site.members.iter().filter(|member| member.host != host);
    (!others.any(|member| accepts_udp(site, member))).then(|| site.member(host))
}

/// Returns whether any host on the Internet can start a conversation with the member's agent.
pub(super) fn accepts_udp(site: &Site, member: &Member) -> bool {
    site.underlay == Underlay::Internet && member.public.is_some()
}

/// Returns whether two agents can exchange encrypted packets without a relay. Hole punching does not
/// count, because it needs a third host, which can also relay.
fn has_tunnel(site: &Site, one: &Member, other: &Member) -> bool {
    let are_running = one.outage.is_none() && other.outage.is_none();
    let are_online = is_online(site, one) && is_online(site, other);
    let can_be_dialled = accepts_udp(site, one) || accepts_udp(site, other);
    are_running && (is_routed(site, one, other) || (are_online && can_be_dialled))
}

/// Returns whether two present hosts reach each other's underlay address without NAT.
fn is_routed(site: &Site, one: &Member, other: &Member) -> bool {
    if one.role == Role::Spoke && other.role == Role::Spoke {
        return site.routing_member(one).is_some_and(is_present);
    }
    let are_public = one.local_public().is_some() && other.local_public().is_some();
    share_lan(site, one, other) || (site.underlay == Underlay::Internet && are_public)
}

/// Returns whether a private network connects the hosts' underlay addresses. In a cluster that spans
/// the Internet, a multi-homed host has its public address, which its neighbours reach through NAT.
fn share_lan(site: &Site, one: &Member, other: &Member) -> bool {
    let uses_lan =
        |member: &Member| site.underlay == Underlay::Private || member.role != Role::MultiHomed;
    one.lan().is_some() && one.lan() == other.lan() && uses_lan(one) && uses_lan(other)
}

/// Returns whether the member's cluster traffic can reach the Internet. A private cluster never falls
/// back to a public link.
fn is_online(site: &Site, member: &Member) -> bool {
    site.underlay == Underlay::Internet && site.routing_member(member).is_none_or(is_present)
}

/// Returns whether the host's kernel sends and receives packets.
fn is_present(member: &Member) -> bool {
    matches!(member.outage, None | Some(Outage::StoppedAgent))
}

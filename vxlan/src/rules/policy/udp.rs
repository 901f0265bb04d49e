//! Tracks UDP flows on the bridge, where conntrack is not available on every kernel.
//!
//! Every network records its flows in a set, so that they keep working when its first policy is
//! added. Any container can fill that set. Endpoints that a policy protects therefore also record
//! the datagrams that they send in a second set, so that their replies are still admitted.

use super::{FAMILIES, LATER_FRAGMENT};
use crate::{
    rules::BRIDGE_TABLE,
    sys::nft::{Chain, Declaration, SetId},
};

pub(super) fn sets(has_policies: bool) -> Vec<Declaration> {
    let mut sets = Vec::new();
    for (family, (_, address)) in FAMILIES.into_iter().enumerate() {
        let key = format!("type {address} . {address} . inet_service . inet_service");
        let definition = format!("{key}\n\t\t{LIMITS}\n\t\tgc-interval 30s");
        sets.push(Declaration::set(FLOWS[family], &definition));
        if has_policies {
            sets.push(answers(family));
            sets.push(Declaration::map(OWNERS[family], &format!("type {address} : mark")));
        }
    }
    sets
}

fn answers(family: usize) -> Declaration {
    let [sent, _] = keys(ADDRESSES[family]);
    Declaration::set(ANSWERS[family], &format!("typeof {sent}\n\t\t{LIMITS}"))
}

/// Builds the chain that records a datagram that has passed the policies.
///
/// The chain always records the reply direction, so that replies are admitted. It records the
/// datagram's own direction only if the datagram matches `delivered`, which selects those for local
/// endpoints. This host has not checked the datagrams for other hosts against their policies.
pub(super) fn track(family: usize, delivered: &str, guarded: Option<SetId>) -> Chain {
    let (ip, _) = FAMILIES[family];
    let (_, flows) = FLOWS[family];
    let (_, answers) = ANSWERS[family];
    let [same, reply] = keys(ADDRESSES[family]);

    let mut rules = vec![
        // Skip all fragments but the first, because older kernels would read their payload as
        // ports.
        format!("{} return", LATER_FRAGMENT[family]),
        format!("update @{flows} {{ {reply} }}"),
        format!("{delivered}update @{flows} {{ {same} }}"),
    ];
    rules.extend(
        guarded.map(|(_, guarded)| format!("{ip} saddr @{guarded} update @{answers} {{ {same} }}")),
    );
    Chain::new(BRIDGE_TABLE, ["track-udp4", "track-udp6"][family], rules)
}

/// Builds the chain that records a datagram which a forwarder has routed into the network, so that
/// the replies pass although the policies deny connections to the forwarder.
pub(super) fn track_forwarded(family: usize, has_policies: bool) -> Chain {
    let (_, flows) = FLOWS[family];
    let (_, answers) = ANSWERS[family];
    let [same, reply] = keys(ADDRESSES[family]);

    let mut rules = vec![
        format!("{} return", LATER_FRAGMENT[family]),
        format!("update @{flows} {{ {reply} }}"),
    ];
    if has_policies {
        rules.push(format!("update @{answers} {{ {same} }}"));
    }
    Chain::new(BRIDGE_TABLE, ["track-forwarded4", "track-forwarded6"][family], rules)
}

/// Builds the matches for datagrams of established flows.
pub(super) fn established(family: usize) -> [String; 2] {
    let (_, flows) = FLOWS[family];
    let (_, answers) = ANSWERS[family];
    let [same, answer] = keys(ADDRESSES[family]);
    [format!("{same} @{flows}"), format!("{answer} @{answers} update @{answers} {{ {answer} }}")]
}

/// Returns the set key of a datagram and that of its reply.
fn keys([source, destination]: [&str; 2]) -> [String; 2] {
    [
        format!("{source} . {destination} . udp sport . udp dport"),
        format!("{destination} . {source} . udp dport . udp sport"),
    ]
}

const ADDRESSES: [[&str; 2]; 2] = [["ip saddr", "ip daddr"], ["ip6 saddr", "ip6 daddr"]];

/// The datagrams that belong to an established flow.
const FLOWS: [SetId; 2] = [(BRIDGE_TABLE, "udp4"), (BRIDGE_TABLE, "udp6")];
/// The datagrams that protected endpoints have sent.
const ANSWERS: [SetId; 2] = [(BRIDGE_TABLE, "answers4"), (BRIDGE_TABLE, "full-answers6")];
/// The sets of each address family that hold flows. Their keys start with two addresses.
pub(crate) const SETS: [[SetId; 2]; 2] = [[FLOWS[0], ANSWERS[0]], [FLOWS[1], ANSWERS[1]]];
/// The endpoint that the flows of each address belong to. No rule uses these maps: they tell a
/// restarted agent which addresses changed owner while it was stopped.
pub(crate) const OWNERS: [SetId; 2] = [(BRIDGE_TABLE, "owners4"), (BRIDGE_TABLE, "owners6")];
/// The size and idle timeout of the sets. The timeout matches conntrack's for UDP streams.
const LIMITS: &str = "flags dynamic,timeout\n\t\ttimeout 2m\n\t\tsize 65536";

//! Checks that the first seeds contain what the generator is meant to cover. These tests build no
//! lab.

use std::collections::BTreeMap;

use super::{
    generator::Scenario,
    model,
    site::{Member, Outage, Role, Underlay},
    step::{Absence, Change, LONG},
};

#[test]
fn thirty_seeds_cover_every_role_and_event() {
    let mut counts: BTreeMap<String, u32> = BTreeMap::new();
    for Scenario { site, steps, .. } in (1..=30).map(Scenario::generate) {
        assert!((3..=5).contains(&site.members.len()), "{site}");

        let mut kinds: Vec<_> =
            site.members.iter().map(|member| format!("{:?}", member.role)).collect();
        for step in steps {
            if let Some(Absence { outage, length, .. }) = step.absence {
                kinds.push(format!("{outage:?} for {length:?}"));
            }
            kinds.extend(step.change.map(|change| kind_of(change).to_owned()));
        }
        for kind in kinds {
            *counts.entry(kind).or_default() += 1;
        }
    }

    // There are ten roles, three outages of two lengths, and four changes.
    assert_eq!(counts.len(), 10 + 3 * 2 + 4, "{counts:?}");
    assert!(counts.values().all(|count| *count >= 4), "{counts:?}");
}

/// Each of these situations once broke a cluster. If you change the generator, check that every one
/// still has an early seed, and that this seed fails without the fix.
#[test]
fn early_seeds_contain_the_known_faults() {
    assert_eq!(seeds_with(joins_over_second_link), [1, 7, 12, 13, 19, 25, 30]);
    assert_eq!(seeds_with(gains_public_link), [6, 12, 18, 24, 30]);
    assert_eq!(seeds_with(loses_only_server), [2, 8, 14, 26]);
    assert_eq!(seeds_with(has_hub), [1, 7, 13, 19, 25]);
    assert_eq!(seeds_with(has_two_gateways), [3, 15, 27]);
    assert_eq!(seeds_with(stops_gateways_agent), [3, 17, 28]);
}

/// A host with a public default route joins a private cluster without `--advertise`.
fn joins_over_second_link(Scenario { site, .. }: &Scenario) -> bool {
    let relies_on_join = |member: &Member| member.public.is_some() && !member.advertises_lan;
    site.underlay == Underlay::Private && site.members.iter().any(relies_on_join)
}

fn gains_public_link(Scenario { steps, .. }: &Scenario) -> bool {
    steps.iter().any(|step| matches!(step.change, Some(Change::PublicLink { .. })))
}

/// The only public host loses its keys and is away for long, and a router changes ports.
fn loses_only_server(scenario: &Scenario) -> bool {
    let site = &scenario.site;
    let servers: Vec<_> =
        site.members.iter().filter(|member| model::accepts_udp(site, member)).collect();
    let [server] = servers[..] else { return false };

    let loses_keys = |absence: Absence| {
        absence.host == server.host && absence.length == LONG && absence.outage != Outage::Isolation
    };
    count(scenario, Role::PortChanging) > 0 && absences(scenario).any(loses_keys)
}

fn has_hub(scenario: &Scenario) -> bool {
    count(scenario, Role::Hub) > 0
}

/// Two guests have no common relay unless they can reach the other's gateway.
fn has_two_gateways(scenario: &Scenario) -> bool {
    count(scenario, Role::Gateway) == 2
}

/// A gateway's agent stops, while its guest has another public host to talk to.
fn stops_gateways_agent(scenario: &Scenario) -> bool {
    let site = &scenario.site;
    let servers = site.members.iter().filter(|member| model::accepts_udp(site, member));
    let is_stopped_gateway = |absence: Absence| {
        absence.outage == Outage::StoppedAgent && site.member(absence.host).role == Role::Gateway
    };
    servers.count() > 1 && absences(scenario).any(is_stopped_gateway)
}

fn seeds_with(has_situation: fn(&Scenario) -> bool) -> Vec<u64> {
    (1..=30).filter(|seed| has_situation(&Scenario::generate(*seed))).collect()
}

fn absences(scenario: &Scenario) -> impl Iterator<Item = Absence> {
    scenario.steps.iter().filter_map(|step| step.absence)
}

fn count(scenario: &Scenario, role: Role) -> usize {
    scenario.site.members.iter().filter(|member| member.role == role).count()
}

fn kind_of(change: Change) -> &'static str {
    match change {
        Change::PublicAddress { .. } => "public address",
        Change::PrivateAddress { .. } => "private address",
        Change::RouterAddress { .. } => "router's address",
        Change::PublicLink { .. } => "public link",
    }
}

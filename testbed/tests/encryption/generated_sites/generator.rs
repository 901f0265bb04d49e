//! Draws a site and its steps from a seed.
//!
//! Consecutive seeds take turns at the layouts, so that a few of them cover all. The long outage
//! mostly hits a host that others depend on.

use std::time::Duration;

use rand::{
    RngExt as _, SeedableRng as _,
    rngs::Xoshiro256PlusPlus,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use super::{
    model,
    site::{Lan, Member, Outage, Ports, PrivateAddress, Role, Router, Site, Underlay},
    step::{Absence, Change, LONG, SHORT, Step},
};

/// A site in its initial state, and what happens to it.
#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) site: Site,
    pub(super) steps: Vec<Step>,
}

impl Scenario {
    pub(super) fn generate(seed: u64) -> Self {
        let mut generator = Generator { random: Xoshiro256PlusPlus::seed_from_u64(seed) };
        let site = match seed % 6 {
            0 => generator.office(),
            1 => generator.vpn(),
            2 => generator.server_and_homes(),
            3 => generator.hypervisors(),
            _ => generator.mixture(),
        };
        let steps = generator.steps(site.clone());
        Self { seed, site, steps }
    }
}

struct Generator {
    random: Xoshiro256PlusPlus,
}

impl Generator {
    /// Draws hosts that share a LAN. Some also have a public link.
    fn office(&mut self) -> Site {
        let mut roles = vec![Role::Private, Role::MultiHomed];
        self.fill(&mut roles, &[Role::Private, Role::MultiHomed]);
        roles.shuffle(&mut self.random);

        let mut site = Site::new(Underlay::Private);
        let router = Router::Nat { ports: Ports::Kept, public: site.new_public_address() };
        site.lans.push(Lan { prefix: [10, 20, 0], router });
        self.add_private_members(site, &roles)
    }

    fn vpn(&mut self) -> Site {
        let mut roles = vec![Role::Spoke; self.random.random_range(3..=4)];
        let hub = self.random.random_range(1..=3);
        roles[usize::from(hub) - 1] = Role::Hub;

        let mut site = Site::new(Underlay::Private);
        site.lans.push(Lan { prefix: [10, 8, 0], router: Router::Member { host: hub } });
        self.add_private_members(site, &roles)
    }

    fn server_and_homes(&mut self) -> Site {
        let mut roles = vec![self.pick(&[Role::Public, Role::OneToOne]), Role::PortChanging];
        self.fill(&mut roles, &[Role::PortKeeping, Role::PortKeeping, Role::PortChanging]);
        self.internet_site(&roles)
    }

    fn hypervisors(&mut self) -> Site {
        let mut roles = vec![Role::Gateway, Role::Guest];
        if self.random.random_bool(0.5) {
            roles.extend([Role::Gateway, Role::Guest]);
        } else {
            roles.push(self.pick(&[Role::Public, Role::OneToOne]));
        }
        self.fill(&mut roles, &[Role::Guest, Role::PortKeeping, Role::PortChanging]);
        self.internet_site(&roles)
    }

    fn mixture(&mut self) -> Site {
        let first = self.pick(&[Role::Public, Role::MultiHomed, Role::OneToOne, Role::Gateway]);
        let mut roles = vec![first];
        let mut choices = vec![Role::Public, Role::OneToOne, Role::PortKeeping, Role::PortChanging];
        // Both of a multi-homed host's links would lead to an issuer in the cloud. Its address would
        // depend on which reply comes first, and the model could not know it.
        if first != Role::OneToOne {
            choices.push(Role::MultiHomed);
        }
        if first == Role::Gateway {
            roles.push(Role::Guest);
        }

        self.fill(&mut roles, &choices);
        self.internet_site(&roles)
    }

    /// Extends `roles` to three to five.
    fn fill(&mut self, roles: &mut Vec<Role>, choices: &[Role]) {
        let count = self.random.random_range(3..=5);
        while roles.len() < count {
            roles.push(self.pick(choices));
        }
    }

    /// Puts all members on the site's only LAN. As the guide says, a first host with a public link
    /// names the private one. The others may leave that to the join.
    fn add_private_members(&mut self, mut site: Site, roles: &[Role]) -> Site {
        for (host, &role) in (1..).zip(roles) {
            let has_public_link = role != Role::Private;
            let public = has_public_link.then(|| site.new_public_address());
            let private = Some(next_address(&site, 0, role));
            let advertises_lan = has_public_link && (host == 1 || self.random.random_bool(0.5));
            site.members.push(Member { host, role, public, private, advertises_lan, outage: None });
        }
        site
    }

    fn internet_site(&mut self, roles: &[Role]) -> Site {
        let mut site = Site::new(Underlay::Internet);
        for (host, &role) in (1..).zip(roles) {
            let is_hidden = matches!(role, Role::PortKeeping | Role::PortChanging | Role::Guest);
            let public = (!is_hidden).then(|| site.new_public_address());
            let lan = self.lan_for(&mut site, host, role);
            let private = lan.map(|lan| next_address(&site, lan, role));
            let member =
                Member { host, role, public, private, advertises_lan: false, outage: None };
            site.members.push(member);
        }
        site
    }

    /// Returns the LAN for a new member of a cluster that spans the Internet, and adds it if needed.
    fn lan_for(&mut self, site: &mut Site, host: u8, role: Role) -> Option<usize> {
        let last_lan_of = |role: Role| {
            site.members.iter().rfind(|member| member.role == role).and_then(Member::lan)
        };
        let new = match role {
            Role::Public | Role::Private | Role::Hub | Role::Spoke => return None,
            Role::Guest => return last_lan_of(Role::Gateway),
            Role::Gateway => Lan { prefix: [10, 10, host], router: Router::Member { host } },
            Role::OneToOne | Role::MultiHomed => {
                if let Some(cloud) = site.lans.iter().position(|lan| lan.router == Router::Cloud) {
                    return Some(cloud);
                }
                Lan { prefix: [172, 31, 0], router: Router::Cloud }
            }
            Role::PortKeeping | Role::PortChanging => {
                if let Some(home) = last_lan_of(role)
                    && self.random.random_bool(0.3)
                {
                    return Some(home);
                }
                // All homes use the same private addresses.
                let ports = if role == Role::PortKeeping { Ports::Kept } else { Ports::Changed };
                let router = Router::Nat { ports, public: site.new_public_address() };
                Lan { prefix: [192, 168, 1], router }
            }
        };
        site.lans.push(new);
        Some(site.lans.len() - 1)
    }

    /// Draws a long outage, a short one and two changes, in any order.
    fn steps(&mut self, mut site: Site) -> Vec<Step> {
        let mut lengths = [Some(LONG), Some(SHORT), None, None];
        lengths.shuffle(&mut self.random);

        let mut steps = Vec::new();
        for length in lengths {
            let absence = length.map(|length| self.absence(&site, length));
            let has_change = absence.is_none() || self.random.random_bool(0.4);
            let change = has_change.then(|| self.pick(&possible_changes(&site)));
            if let Some(change) = change {
                change.apply(&mut site);
            }
            steps.push(Step { absence, change });
        }
        steps
    }

    fn absence(&mut self, site: &Site, length: Duration) -> Absence {
        let weight = |member: &Member| match member.role {
            _ if length == SHORT => 1,
            Role::Gateway | Role::Hub => 10,
            _ if model::accepts_udp(site, member) => 6,
            _ => 1,
        };
        let member =
            site.members.choose_weighted(&mut self.random, weight).expect("a site has members");

        let mut outages = vec![Outage::PowerOff, Outage::Isolation, Outage::StoppedAgent];
        if member.role == Role::Gateway {
            outages.push(Outage::StoppedAgent);
        }
        Absence { host: member.host, outage: self.pick(&outages), length }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.random).expect("every list of choices has an item")
    }
}

fn next_address(site: &Site, lan: usize, role: Role) -> PrivateAddress {
    let last_byte = match role {
        Role::Gateway | Role::Hub => Lan::ROUTER_BYTE,
        _ => 10 + u8::try_from(site.members_on(lan).count()).expect("a LAN has few hosts"),
    };
    PrivateAddress { lan, last_byte }
}

/// Lists the changes that affect the cluster's traffic. A likelier one appears several times.
fn possible_changes(site: &Site) -> Vec<Change> {
    let mut changes = Vec::new();
    for member in &site.members {
        let host = member.host;
        if model::accepts_udp(site, member) {
            changes.push(Change::PublicAddress { host });
        } else if member.role != Role::Hub {
            changes.push(Change::PrivateAddress { host });
        }
        if member.role == Role::Private && member.public.is_none() {
            changes.extend([Change::PublicLink { host }; 3]);
        }
    }

    for (lan, Lan { router, .. }) in site.lans.iter().enumerate() {
        if site.underlay == Underlay::Internet && matches!(router, Router::Nat { .. }) {
            changes.extend([Change::RouterAddress { lan }; 2]);
        }
    }
    changes
}

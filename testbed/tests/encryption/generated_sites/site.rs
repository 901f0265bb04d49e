//! The topology of a site: its members, their links and the routers between them.

use std::{fmt, net::Ipv4Addr};

/// A cluster's hosts and networks at one moment. Hosts are numbered from 1, as in the lab, and h1
/// creates the cluster.
#[derive(Clone, Debug)]
pub(super) struct Site {
    pub(super) underlay: Underlay,
    pub(super) members: Vec<Member>,
    pub(super) lans: Vec<Lan>,
    /// The number of public addresses that have been assigned. None is used twice.
    assigned: u8,
}

/// The links on which the operator wants the cluster's traffic.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Underlay {
    Internet,
    /// One LAN or VPN that all members share.
    Private,
}

#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) host: u8,
    pub(super) role: Role,
    /// The address of `eth0`, or the one that a cloud maps to the host.
    pub(super) public: Option<PublicAddress>,
    /// The address of `eth1`.
    pub(super) private: Option<PrivateAddress>,
    /// Whether the operator passes `--advertise eth1`.
    pub(super) advertises_lan: bool,
    pub(super) outage: Option<Outage>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Role {
    Public,
    /// Has a public default route, and a second link to a LAN.
    MultiHomed,
    /// Starts with only the LAN that the whole cluster shares.
    Private,
    /// Is in a cloud that maps a public address to it.
    OneToOne,
    /// Is behind a router that keeps source ports where it can.
    PortKeeping,
    /// Is behind a router that picks a random source port for each destination.
    PortChanging,
    /// Is public, and masquerades its guests, as a hypervisor does.
    Gateway,
    Guest,
    /// Is public, and routes between the spokes of a VPN.
    Hub,
    /// Is public, and reaches the other spokes through the hub.
    Spoke,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Outage {
    /// The host loses power, and with it its containers and kernel state.
    PowerOff,
    /// The host's links stay up, but lose every packet.
    Isolation,
    StoppedAgent,
}

/// A private /24, whose router has the first address.
#[derive(Clone, Debug)]
pub(super) struct Lan {
    pub(super) prefix: [u8; 3],
    pub(super) router: Router,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Router {
    Nat {
        ports: Ports,
        public: PublicAddress,
    },
    /// Maps a public address to each [`Role::OneToOne`] host.
    Cloud,
    /// A gateway or a hub.
    Member {
        host: u8,
    },
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Ports {
    Kept,
    Changed,
}

/// An address in a /30 of its own, so that every packet passes the provider's router.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) struct PublicAddress(u8);

#[derive(Clone, Copy, Debug)]
pub(super) struct PrivateAddress {
    /// The index in [`Site::lans`].
    pub(super) lan: usize,
    pub(super) last_byte: u8,
}

impl Site {
    pub(super) fn new(underlay: Underlay) -> Self {
        Self { underlay, members: Vec::new(), lans: Vec::new(), assigned: 0 }
    }

    pub(super) fn member(&self, host: u8) -> &Member {
        &self.members[usize::from(host) - 1]
    }

    pub(super) fn member_mut(&mut self, host: u8) -> &mut Member {
        &mut self.members[usize::from(host) - 1]
    }

    pub(super) fn members_on(&self, lan: usize) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(move |member| member.lan() == Some(lan))
    }

    /// Returns each pair of members once.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (&Member, &Member)> {
        self.members.iter().flat_map(|one| {
            self.members[usize::from(one.host)..].iter().map(move |other| (one, other))
        })
    }

    /// Returns the gateway or hub of the LAN that `member` is on, if it has one.
    pub(super) fn routing_member(&self, member: &Member) -> Option<&Member> {
        match self.lans[member.lan()?].router {
            Router::Member { host } => Some(self.member(host)),
            Router::Nat { .. } | Router::Cloud => None,
        }
    }

    pub(super) fn private_ip(&self, address: PrivateAddress) -> Ipv4Addr {
        self.lans[address.lan].ip(address.last_byte)
    }

    pub(super) fn new_public_address(&mut self) -> PublicAddress {
        self.assigned += 1;
        PublicAddress(self.assigned)
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "  underlay: {:?}", self.underlay)?;
        for member in &self.members {
            write!(f, "  h{}: {:?}", member.host, member.role)?;
            if let Some(public) = member.public {
                write!(f, ", {}", public.ip())?;
            }
            if let Some(private) = member.private {
                write!(f, ", {} on lan{}", self.private_ip(private), private.lan)?;
            }
            if member.advertises_lan {
                write!(f, ", --advertise eth1")?;
            }
            writeln!(f)?;
        }
        for (index, lan) in self.lans.iter().enumerate() {
            writeln!(f, "  router of lan{index}: {:?}", lan.router)?;
        }
        Ok(())
    }
}

impl Member {
    pub(super) fn lan(&self) -> Option<usize> {
        Some(self.private?.lan)
    }

    /// Returns the public address that is on the host's own interface.
    pub(super) fn local_public(&self) -> Option<PublicAddress> {
        self.public.filter(|_| self.role != Role::OneToOne)
    }
}

impl Lan {
    pub(super) const ROUTER_BYTE: u8 = 1;

    pub(super) fn ip(&self, last_byte: u8) -> Ipv4Addr {
        let [first, second, third] = self.prefix;
        Ipv4Addr::new(first, second, third, last_byte)
    }
}

impl PublicAddress {
    pub(super) fn ip(self) -> Ipv4Addr {
        Ipv4Addr::new(203, 0, 113, 4 * self.0 + 2)
    }

    pub(super) fn provider(self) -> Ipv4Addr {
        Ipv4Addr::new(203, 0, 113, 4 * self.0 + 1)
    }
}

impl fmt::Debug for PublicAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.ip())
    }
}

//! Lists, adds and deletes interface addresses.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::{
    RouteNetlinkMessage,
    address::{
        AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeaderFlags, AddressMessage,
    },
};
use rtnetlink::AddressMessageBuilder;
use weft_desired::Prefix;

use crate::sys::netlink::{AnyNetlink, NetlinkError, ignore_existing, ignore_missing};

#[derive(Clone, Copy, Debug)]
pub(crate) struct FlaggedAddress {
    pub(crate) link: u32,
    pub(crate) prefix: Prefix,
    flags: AddressHeaderFlags,
}

impl FlaggedAddress {
    /// Returns whether the address is neither temporary (RFC 8981), deprecated nor a duplicate.
    pub(crate) fn is_stable(&self) -> bool {
        // `IFA_F_TEMPORARY` is the same bit as IPv4's `IFA_F_SECONDARY`.
        let is_temporary =
            self.prefix.ip.is_ipv6() && self.flags.contains(AddressHeaderFlags::Secondary);
        let unusable = AddressHeaderFlags::Deprecated | AddressHeaderFlags::DadFailed;
        !is_temporary && !self.flags.intersects(unusable)
    }

    pub(crate) fn is_tentative(&self) -> bool {
        self.flags.contains(AddressHeaderFlags::Tentative)
    }
}

impl AnyNetlink {
    /// Returns the addresses of the link with `index`.
    pub(crate) fn addresses(&mut self, index: u32) -> Result<Vec<Prefix>, NetlinkError> {
        Ok(self.addresses_of(index)?.into_iter().map(|(_, prefix)| prefix).collect())
    }

    /// Returns the addresses of all links, each with its interface index.
    pub(crate) fn all_addresses(&mut self) -> Result<Vec<(u32, Prefix)>, NetlinkError> {
        self.addresses_of(EVERY_LINK)
    }

    /// Returns the addresses of all links, each with its interface index and flags.
    pub(crate) fn flagged_addresses(&mut self) -> Result<Vec<FlaggedAddress>, NetlinkError> {
        self.dump_addresses(EVERY_LINK)
    }

    fn addresses_of(&mut self, index: u32) -> Result<Vec<(u32, Prefix)>, NetlinkError> {
        Ok(self
            .dump_addresses(index)?
            .into_iter()
            .map(|address| (address.link, address.prefix))
            .collect())
    }

    fn dump_addresses(&mut self, index: u32) -> Result<Vec<FlaggedAddress>, NetlinkError> {
        let mut wanted = AddressMessage::default();
        wanted.header.index = index;
        let found = self.dump_matching(&RouteNetlinkMessage::GetAddress(wanted))?;
        let addresses = found.into_iter().filter_map(|message| match message {
            RouteNetlinkMessage::NewAddress(message) => Some(FlaggedAddress {
                link: message.header.index,
                prefix: prefix(&message)?,
                flags: message.header.flags,
            }),
            _ => None,
        });
        Ok(addresses.collect())
    }

    /// Adds an address, and succeeds if it already exists.
    ///
    /// Duplicate address detection is disabled: IPAM already guarantees uniqueness, and DAD would
    /// make the address unusable for a second.
    pub(crate) fn add_address(&mut self, index: u32, prefix: Prefix) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::NewAddress(address(index, prefix));
        ignore_existing(self.request(message, NLM_F_CREATE | NLM_F_EXCL))
    }

    /// Like [`add_address`](Self::add_address), but marks the address as deprecated so that it is
    /// not chosen as a source address (RFC 6724 §5, rule 3).
    pub(crate) fn add_virtual_address(
        &mut self,
        index: u32,
        prefix: Prefix,
    ) -> Result<(), NetlinkError> {
        let mut message = address(index, prefix);
        let mut lifetime = AddressCacheInfo::default();
        lifetime.ifa_valid = INFINITY_LIFE_TIME;
        message.attributes.push(AddressAttribute::CacheInfo(lifetime));
        let message = RouteNetlinkMessage::NewAddress(message);
        ignore_existing(self.request(message, NLM_F_CREATE | NLM_F_EXCL))
    }

    /// Deletes an address. Succeeds if the address does not exist.
    pub(crate) fn delete_address(
        &mut self,
        index: u32,
        prefix: Prefix,
    ) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::DelAddress(address(index, prefix));
        ignore_missing(self.request(message, 0))
    }
}

fn prefix(message: &AddressMessage) -> Option<Prefix> {
    // For IPv4, `Local` is the address and `Address` may be the peer's. IPv6 has no `Local`.
    let ip = message.attributes.iter().fold(None, |found, attribute| match *attribute {
        AddressAttribute::Local(ip) => Some(ip),
        AddressAttribute::Address(ip) => found.or(Some(ip)),
        _ => found,
    });
    Some(Prefix { ip: ip?, len: message.header.prefix_len })
}

fn address(index: u32, Prefix { ip, len }: Prefix) -> AddressMessage {
    let mut message =
        AddressMessageBuilder::<IpAddr>::new().ifindex(index).address(ip, len).build();
    if ip.is_ipv6() {
        message.header.flags = AddressHeaderFlags::NoDad;
        message.attributes.push(AddressAttribute::Flags(AddressFlags::NoDad));
    }
    message
}

/// The interface index that matches all links in a dump.
const EVERY_LINK: u32 = 0;
/// The lifetime of an address that never expires (`include/net/addrconf.h`).
const INFINITY_LIFE_TIME: u32 = u32::MAX;

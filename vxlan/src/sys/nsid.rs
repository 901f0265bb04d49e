//! Access to links in other namespaces by namespace id, or nsid (`net/core/net_namespace.c`).
//!
//! With an nsid, the kernel lets a caller read and delete links without a path to their namespace,
//! but not modify them.

use std::{collections::BTreeMap, os::fd::AsRawFd};

use netlink_packet_route::{
    RouteNetlinkMessage,
    link::LinkAttribute,
    nsid::{NsIdAttribute, NsIdMessage},
};

use crate::sys::{
    link::{self, Link},
    namespace::Namespace,
    netlink::{AnyNetlink, NetlinkError, ignore_existing, ignore_missing},
};

impl AnyNetlink {
    /// Returns all links in the namespace with id `nsid`.
    pub(crate) fn links_in(&mut self, nsid: i32) -> Result<BTreeMap<String, Link>, NetlinkError> {
        self.links_of(link::at(0, [LinkAttribute::IfNetNsId(nsid)]))
    }

    /// Returns the link with `index` in the namespace with id `nsid`, or in the socket's own
    /// namespace if `nsid` is `None`.
    pub(crate) fn link_in(&mut self, nsid: Option<i32>, index: u32) -> Result<Link, NetlinkError> {
        self.get(RouteNetlinkMessage::GetLink(link::at(index, nsid.map(LinkAttribute::IfNetNsId))))
    }

    /// Returns the id that the socket's namespace has assigned to `other`, if any.
    pub(crate) fn nsid(&mut self, other: &Namespace) -> Result<Option<i32>, NetlinkError> {
        let mut message = NsIdMessage::default();
        message.attributes.push(NsIdAttribute::Fd(other.file().as_raw_fd().cast_unsigned()));
        self.get(RouteNetlinkMessage::GetNsId(message)).map(assigned)
    }

    /// Returns the id of `other`, assigning one if needed. The id is stable while both namespaces
    /// exist.
    pub(crate) fn assign_nsid(&mut self, other: &Namespace) -> Result<i32, NetlinkError> {
        let mut message = NsIdMessage::default();
        // -1 requests any free id (`alloc_netid()`).
        message.attributes.push(NsIdAttribute::Id(-1));
        message.attributes.push(NsIdAttribute::Fd(other.file().as_raw_fd().cast_unsigned()));
        ignore_existing(self.request(RouteNetlinkMessage::NewNsId(message), 0))?;
        let nsid = self.nsid(other)?;
        nsid.ok_or_else(|| NetlinkError::NoInterface { name: other.path().display().to_string() })
    }

    /// Lists the ids that the socket's namespace has assigned to other namespaces.
    pub(crate) fn nsids(&mut self) -> Result<Vec<i32>, NetlinkError> {
        let all = RouteNetlinkMessage::GetNsId(NsIdMessage::default());
        Ok(self.dump(&all)?.into_iter().filter_map(assigned).collect())
    }

    /// Deletes the link with `index` in the namespace with id `nsid`. Succeeds if the link does not
    /// exist.
    pub(crate) fn delete_link_in(&mut self, nsid: i32, index: u32) -> Result<(), NetlinkError> {
        let message = link::at(index, [LinkAttribute::IfNetNsId(nsid)]);
        ignore_missing(self.request(RouteNetlinkMessage::DelLink(message), 0))
    }
}

fn assigned(response: RouteNetlinkMessage) -> Option<i32> {
    let RouteNetlinkMessage::NewNsId(response) = response else { return None };
    response.attributes.into_iter().find_map(|attribute| match attribute {
        NsIdAttribute::Id(nsid) if nsid >= 0 => Some(nsid),
        _ => None,
    })
}

//! Attaches programs with tc. The filters keep running when the agent stops.
//!
//! Each link of a network has a `clsact` qdisc, and all those qdiscs share two filter blocks (tc(8),
//! `ingress_block`). A new port therefore costs one request. The blocks and the priority are fixed,
//! so each agent replaces the programs of the one before it.

use std::{collections::BTreeMap, os::fd::AsRawFd as _};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::{
    RouteNetlinkMessage,
    tc::{TcAttribute, TcBpfFlags, TcFilterBpfOption, TcHandle, TcHeader, TcMessage, TcOption},
};
use nix::errno::Errno;
use weft_model::CollectTree as _;

use super::bpf::Program;
use crate::sys::netlink::{AnyNetlink, NetlinkError, ignore_missing};

/// A shared tc filter block. The discriminant is the block index.
#[derive(Clone, Copy, Debug)]
pub(super) enum Block {
    Ingress = 6790,
    Egress = 6791,
}

/// An attachment point for a tc filter: a shared block, or the ingress or egress of the interface
/// with the given index.
#[derive(Clone, Copy, Debug)]
pub(super) enum Hook {
    Block(Block),
    Ingress(u32),
    Egress(u32),
}

/// The qdisc that holds a link's ingress filters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Qdisc {
    /// Whether the qdisc is a `clsact` qdisc, which can also hold egress filters. The older
    /// `ingress` qdisc cannot.
    pub(super) is_clsact: bool,
    pub(super) has_blocks: bool,
}

/// The filter that has weft's priority.
#[derive(Clone, Debug, Default)]
pub(super) struct Filter {
    pub(super) program: u32,
    /// The program's name, if it is one of weft's.
    pub(super) name: Option<String>,
    /// The filter's class, which the program reads as the number of its network.
    pub(super) network: u16,
}

impl Block {
    fn attribute(self) -> TcAttribute {
        match self {
            Self::Ingress => TcAttribute::IngressBlock(self as u32),
            Self::Egress => TcAttribute::EgressBlock(self as u32),
        }
    }
}

impl Hook {
    /// Builds a message that identifies all filters of the hook.
    fn filters(self) -> TcMessage {
        let (index, parent) = match self {
            Self::Block(block) => (TcHeader::TCM_IFINDEX_MAGIC_BLOCK, block as u32),
            Self::Ingress(index) => (index.cast_signed(), CLSACT_INGRESS),
            Self::Egress(index) => (index.cast_signed(), CLSACT_EGRESS),
        };
        let mut message = TcMessage::with_index(index);
        message.header.parent = parent.into();
        message
    }

    /// Builds a message that identifies weft's filter.
    fn filter(self) -> TcMessage {
        let mut message = self.filters();
        message.header.handle = 1.into();
        message.header.info = PRIORITY << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
        message.attributes.push(TcAttribute::Kind("bpf".into()));
        message
    }
}

impl AnyNetlink {
    /// Returns the qdiscs with ingress filters, by the index of their link.
    pub(super) fn ingress_qdiscs(&mut self) -> Result<BTreeMap<u32, Qdisc>, NetlinkError> {
        let qdiscs = self.qdiscs()?.into_iter().filter_map(|qdisc| {
            let is_clsact = qdisc.attributes.contains(&TcAttribute::Kind("clsact".into()));
            let has_blocks = qdisc.attributes.contains(&Block::Ingress.attribute());
            let link = qdisc.header.index.cast_unsigned();
            (qdisc.header.parent == TcHandle::CLSACT)
                .then_some((link, Qdisc { is_clsact, has_blocks }))
        });
        Ok(qdiscs.collect_tree())
    }

    /// Returns the indexes of the links to which a root qdisc has been added, for example to limit
    /// bandwidth. The default qdisc is recognised by its handle of 0.
    pub(super) fn shaped_links(&mut self) -> Result<Vec<u32>, NetlinkError> {
        let headers = self.qdiscs()?.into_iter().map(|qdisc| qdisc.header);
        let added =
            headers.filter(|header| header.parent == TcHandle::ROOT && header.handle.major != 0);
        Ok(added.map(|header| header.index.cast_unsigned()).collect())
    }

    fn qdiscs(&mut self) -> Result<Vec<TcMessage>, NetlinkError> {
        let all = self.dump(&RouteNetlinkMessage::GetQdisc(TcMessage::default()))?;
        let qdiscs = all.into_iter().filter_map(|message| match message {
            RouteNetlinkMessage::NewQdisc(qdisc) => Some(qdisc),
            _ => None,
        });
        Ok(qdiscs.collect())
    }

    /// Adds a `clsact` qdisc with the shared `blocks` to a link, which briefly pauses its traffic.
    /// Succeeds if the link no longer exists.
    pub(super) fn add_qdisc(&mut self, link: u32, blocks: &[Block]) -> Result<(), NetlinkError> {
        let mut message = clsact(link);
        message.attributes.extend(blocks.iter().map(|block| block.attribute()));
        let message = RouteNetlinkMessage::NewQdisc(message);
        match self.request(message, NLM_F_CREATE | NLM_F_EXCL) {
            Err(error) if error.errno() == Some(Errno::ENODEV) => Ok(()),
            outcome => outcome,
        }
    }

    /// Deletes a link's `clsact` qdisc if it has no filters, because that qdisc prevents the
    /// operator from adding an `ingress` qdisc.
    pub(super) fn remove_unused_qdisc(&mut self, link: u32) -> Result<(), NetlinkError> {
        for hook in [Hook::Ingress(link), Hook::Egress(link)] {
            if !self.filters(hook.filters())?.is_empty() {
                return Ok(());
            }
        }
        ignore_missing(self.request(RouteNetlinkMessage::DelQdisc(clsact(link)), 0))
    }

    /// Reads the filter that has weft's priority on `hook`. It may belong to another program.
    pub(super) fn filter(&mut self, hook: Hook) -> Result<Option<Filter>, NetlinkError> {
        let mut selector = hook.filters();
        // The upper half of `info` selects a priority.
        selector.header.info = PRIORITY << 16;
        let messages = self.filters(selector)?;
        if messages.is_empty() {
            return Ok(None);
        }

        let attributes = messages.into_iter().flat_map(|message| message.attributes);
        let options = attributes.flat_map(|attribute| match attribute {
            TcAttribute::Options(options) => options,
            _ => Vec::new(),
        });

        let mut filter = Filter::default();
        for option in options {
            match option {
                TcOption::Bpf(TcFilterBpfOption::ProgId(id)) => filter.program = id,
                TcOption::Bpf(TcFilterBpfOption::ClassId(id)) => filter.network = id.minor,
                TcOption::Bpf(TcFilterBpfOption::ProgName(name)) => {
                    filter.name = name.starts_with("weft_").then_some(name);
                }
                _ => {}
            }
        }
        Ok(Some(filter))
    }

    fn filters(&mut self, selector: TcMessage) -> Result<Vec<TcMessage>, NetlinkError> {
        let all = self.dump(&RouteNetlinkMessage::GetFilter(selector))?;
        let filters = all.into_iter().filter_map(|message| match message {
            RouteNetlinkMessage::NewFilter(filter) => Some(filter),
            _ => None,
        });
        Ok(filters.collect())
    }

    /// Installs `program` for the `network` with that number, atomically replacing any previous one.
    pub(super) fn set_filter(
        &mut self,
        hook: Hook,
        program: &Program,
        network: u16,
    ) -> Result<(), NetlinkError> {
        if let Some(filter) = self.filter(hook)?
            && filter.program == program.id
            && filter.network == network
        {
            return Ok(());
        }

        let options = [
            TcFilterBpfOption::ProgFd(program.as_raw_fd().cast_unsigned()),
            TcFilterBpfOption::ProgName(program.name.into()),
            TcFilterBpfOption::ClassId(TcHandle::new(0, network)),
            TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
        ];
        let mut message = hook.filter();
        message.attributes.push(TcAttribute::Options(options.map(TcOption::Bpf).into()));
        self.request(RouteNetlinkMessage::NewFilter(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Deletes weft's filter. Succeeds if the filter does not exist.
    pub(super) fn remove_filter(&mut self, hook: Hook) -> Result<(), NetlinkError> {
        match self.filter(hook)? {
            Some(Filter { name: Some(_), .. }) => {
                self.request(RouteNetlinkMessage::DelFilter(hook.filter()), 0)
            }
            _ => Ok(()),
        }
    }
}

fn clsact(link: u32) -> TcMessage {
    let mut message = TcMessage::with_index(link.cast_signed());
    message.header.parent = TcHandle::CLSACT;
    message.attributes.push(TcAttribute::Kind("clsact".into()));
    message
}

/// The priority of weft's filters. They run after filters added without an explicit priority, to
/// which the kernel assigns lower numbers.
const PRIORITY: u32 = 50_000;
/// These constants are from `include/uapi/linux/pkt_sched.h`.
const CLSACT_INGRESS: u32 = 0xffff_fff2;
const CLSACT_EGRESS: u32 = 0xffff_fff3;

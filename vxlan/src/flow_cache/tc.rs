//! Attaches the flow cache programs with tc.
//!
//! Each link has a `clsact` qdisc, and all qdiscs share two filter blocks (tc(8), `ingress_block`).
//! A new port therefore costs one request, and the filters keep running when the agent stops.

use std::{collections::BTreeSet, os::fd::AsRawFd as _};

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::{
    RouteNetlinkMessage,
    tc::{TcAttribute, TcBpfFlags, TcFilterBpfOption, TcHandle, TcHeader, TcMessage, TcOption},
};
use nix::errno::Errno;

use super::bpf::Program;
use crate::sys::netlink::{Netlink, NetlinkError};

/// A shared tc filter block. The discriminant is the block index.
#[derive(Clone, Copy, Debug)]
pub(super) enum Block {
    Ingress = 6790,
    Egress = 6791,
}

impl Block {
    /// Returns the name of the function in `program.c` that the block runs.
    pub(super) fn program(self) -> &'static str {
        match self {
            Self::Ingress => "weft_forward",
            Self::Egress => "weft_learn",
        }
    }

    fn attribute(self) -> TcAttribute {
        let kind = match self {
            Self::Ingress => TCA_INGRESS_BLOCK,
            Self::Egress => TCA_EGRESS_BLOCK,
        };
        TcAttribute::Other(DefaultNla::new(kind, (self as u32).to_ne_bytes().into()))
    }

    /// Builds a message that identifies weft's filter in the block.
    fn filter(self) -> TcMessage {
        let mut message = TcMessage::with_index(TcHeader::TCM_IFINDEX_MAGIC_BLOCK.cast_signed());
        message.header.parent = (self as u32).into();
        message.header.handle = 1.into();
        message.header.info = PRIORITY << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
        message.attributes.push(TcAttribute::Kind("bpf".into()));
        message
    }
}

impl Netlink {
    /// Returns the indexes of the links that use the shared blocks.
    pub(super) fn links_with_blocks(&mut self) -> Result<BTreeSet<u32>, NetlinkError> {
        let all = self.dump(&RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default()))?;
        let ours = Block::Ingress.attribute();
        let links = all.into_iter().filter_map(|message| match message {
            RouteNetlinkMessage::NewQueueDiscipline(qdisc) if qdisc.attributes.contains(&ours) => {
                Some(qdisc.header.index.cast_unsigned())
            }
            _ => None,
        });
        Ok(links.collect())
    }

    /// Adds the shared blocks to a link, which briefly pauses its traffic. Succeeds if the link no
    /// longer exists.
    pub(super) fn add_blocks(&mut self, link: u32) -> Result<(), NetlinkError> {
        let mut message = TcMessage::with_index(link.cast_signed());
        message.header.parent = TcHandle::CLSACT;
        message.attributes = vec![
            TcAttribute::Kind("clsact".into()),
            Block::Ingress.attribute(),
            Block::Egress.attribute(),
        ];
        let message = RouteNetlinkMessage::NewQueueDiscipline(message);
        match self.request(message, NLM_F_CREATE | NLM_F_EXCL) {
            Err(error) if error.errno() == Some(Errno::ENODEV) => Ok(()),
            outcome => outcome,
        }
    }

    /// Returns the id of the program in weft's filter in `block`, if the filter exists.
    pub(super) fn filter(&mut self, block: Block) -> Result<Option<u32>, NetlinkError> {
        let all = self.dump(&RouteNetlinkMessage::GetTrafficFilter(block.filter()))?;
        let attributes = all.into_iter().flat_map(|message| match message {
            RouteNetlinkMessage::NewTrafficFilter(filter) => filter.attributes,
            _ => Vec::new(),
        });
        let mut options = attributes.flat_map(|attribute| match attribute {
            TcAttribute::Options(options) => options,
            _ => Vec::new(),
        });
        Ok(options.find_map(|option| match option {
            TcOption::Bpf(TcFilterBpfOption::ProgId(id)) => Some(id),
            _ => None,
        }))
    }

    /// Installs `program` in `block`, replacing any previous program.
    pub(super) fn set_filter(
        &mut self,
        block: Block,
        program: &Program,
    ) -> Result<(), NetlinkError> {
        if self.filter(block)? == Some(program.id) {
            return Ok(());
        }
        let options = [
            TcFilterBpfOption::ProgFd(program.as_raw_fd().cast_unsigned()),
            TcFilterBpfOption::ProgName(block.program().into()),
            TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
        ];
        let mut message = block.filter();
        message.attributes.push(TcAttribute::Options(options.map(TcOption::Bpf).into()));
        self.request(RouteNetlinkMessage::NewTrafficFilter(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Deletes weft's filter from `block`. Succeeds if the filter does not exist.
    pub(super) fn remove_filter(&mut self, block: Block) -> Result<(), NetlinkError> {
        match self.filter(block)? {
            Some(_) => self.request(RouteNetlinkMessage::DelTrafficFilter(block.filter()), 0),
            None => Ok(()),
        }
    }
}

/// Filter priority. Runs after filters added without an explicit priority, which get 49152 or less.
const PRIORITY: u32 = 50_000;
/// From `include/uapi/linux/rtnetlink.h`.
const TCA_INGRESS_BLOCK: u16 = 13;
const TCA_EGRESS_BLOCK: u16 = 14;

//! Limits what passes a port: a token bucket (tc-tbf(8)) at each of its ends holds back what leaves it
//! there.

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::{
    RouteNetlinkMessage,
    tc::{TcAttribute, TcHandle, TcMessage, TcOption},
};
use weft_model::EndpointId;

use crate::{
    Namespace,
    sys::netlink::{Netlink, NetlinkError},
    tables::ports,
};

/// How much may pass, and how much at once after a pause.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TokenBucket {
    pub bytes_per_second: u64,
    /// Bytes.
    pub burst: u32,
}

/// Limits what the sandbox of `endpoint` receives and sends by its port in `network`, where a limit is
/// given. Those that are there already are replaced.
///
/// # Errors
///
/// The port has gone, or the kernel has no token buckets (`sch_tbf`).
pub fn limit_port(
    network: &Namespace,
    endpoint: EndpointId,
    sandbox: &Namespace,
    received: Option<TokenBucket>,
    sent: Option<TokenBucket>,
) -> Result<(), NetlinkError> {
    let name = ports::host_name(endpoint);
    let mut near = Netlink::open(network)?;
    let link = near.link(&name)?;
    if let Some(bucket) = received {
        near.limit(link.index, bucket)?;
    }
    if let Some(bucket) = sent {
        let peer = link.peer.ok_or(NetlinkError::NoInterface { name })?;
        Netlink::open(sandbox)?.limit(peer, bucket)?;
    }
    Ok(())
}

impl Netlink {
    fn limit(&mut self, index: u32, bucket: TokenBucket) -> Result<(), NetlinkError> {
        let mut message = TcMessage::with_index(index.cast_signed());
        message.header.parent = TcHandle::ROOT;
        message.attributes = vec![
            TcAttribute::Kind("tbf".into()),
            TcAttribute::Options(bucket.options().map(TcOption::Other).into()),
        ];
        let message = RouteNetlinkMessage::NewQueueDiscipline(message);
        self.request(message, NLM_F_CREATE | NLM_F_REPLACE)
    }
}

impl TokenBucket {
    /// `struct tc_tbf_qopt` and what goes beyond its fields (`include/uapi/linux/pkt_sched.h`).
    fn options(self) -> [DefaultNla; 3] {
        let burst = self.burst.max(LEAST_BURST);
        let waiting = self.bytes_per_second / WAITING_SHARE;
        let limit = u32::try_from(waiting).unwrap_or(u32::MAX).saturating_add(burst);
        let rate = u32::try_from(self.bytes_per_second).unwrap_or(u32::MAX);
        let mut parameters = [0; 36];
        // Without a link layer the kernel wants a table of how long packets take.
        parameters[1] = LINK_LAYER_ETHERNET;
        parameters[8..12].copy_from_slice(&rate.to_ne_bytes());
        parameters[13] = LINK_LAYER_ETHERNET;
        parameters[24..28].copy_from_slice(&limit.to_ne_bytes());
        [
            DefaultNla::new(TCA_TBF_PARMS, parameters.into()),
            DefaultNla::new(TCA_TBF_RATE64, self.bytes_per_second.to_ne_bytes().into()),
            DefaultNla::new(TCA_TBF_BURST, burst.to_ne_bytes().into()),
        ]
    }
}

/// Bytes: what is larger than the bucket never passes, and a packet may have 9000.
const LEAST_BURST: u32 = 16 << 10;
/// What waits is dropped when it is more than passes in this part of a second.
const WAITING_SHARE: u64 = 20;
const LINK_LAYER_ETHERNET: u8 = 1;
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_TBF_BURST: u16 = 6;

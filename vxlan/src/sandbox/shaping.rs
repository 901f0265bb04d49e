//! Bandwidth limits for a port. A token bucket filter (tc-tbf(8)) on each end of the veth shapes
//! that end's egress.

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::{
    RouteNetlinkMessage,
    tc::{TcAttribute, TcHandle, TcMessage, TcOption},
};
use weft_model::EndpointId;

use crate::{
    Namespace,
    sys::netlink::{AnyNetlink, Netlink, NetlinkError},
    tables::ports,
};

/// A bandwidth limit: a sustained rate and a burst size.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TokenBucket {
    pub bytes_per_second: u64,
    /// Burst size in bytes.
    pub burst: u32,
}

/// Limits the rates at which `endpoint` receives and sends on its port in `network`. Each given
/// limit replaces the existing limit for that direction.
///
/// # Errors
///
/// Fails if the port no longer exists or the kernel lacks `sch_tbf`.
pub fn limit_port(
    network: &Namespace,
    endpoint: EndpointId,
    sandbox: &Namespace,
    received: Option<TokenBucket>,
    sent: Option<TokenBucket>,
) -> Result<(), NetlinkError> {
    let name = ports::host_name(endpoint);
    let mut netlink = Netlink::in_network(network)?;
    let link = netlink.link(&name)?;
    if let Some(bucket) = received {
        netlink.limit(link.index, bucket)?;
    }
    if let Some(bucket) = sent {
        let peer = link.peer.ok_or(NetlinkError::NoInterface { name })?;
        Netlink::in_sandbox(sandbox)?.limit(peer, bucket)?;
    }
    Ok(())
}

impl AnyNetlink {
    fn limit(&mut self, index: u32, bucket: TokenBucket) -> Result<(), NetlinkError> {
        let mut message = TcMessage::with_index(index.cast_signed());
        message.header.parent = TcHandle::ROOT;
        message.attributes = vec![
            TcAttribute::Kind("tbf".into()),
            TcAttribute::Options(bucket.options().map(TcOption::Other).into()),
        ];
        let message = RouteNetlinkMessage::NewQdisc(message);
        self.request(message, NLM_F_CREATE | NLM_F_REPLACE)
    }
}

impl TokenBucket {
    /// Encodes `struct tc_tbf_qopt` and the 64-bit rate and burst attributes
    /// (`include/uapi/linux/pkt_sched.h`).
    fn options(self) -> [DefaultNla; 3] {
        let burst = self.burst.max(MIN_BURST);
        let queued = self.bytes_per_second / QUEUE_LATENCY_DIVISOR;
        let limit = u32::try_from(queued).unwrap_or(u32::MAX).saturating_add(burst);
        let rate = u32::try_from(self.bytes_per_second).unwrap_or(u32::MAX);

        let mut parameters = [0; 36];
        // Fill in the rate (bytes 0 to 11), the peak rate (12 to 23) and the queue limit. Give both
        // rates a link layer type, or the kernel would require a rate table.
        parameters[1] = TC_LINKLAYER_ETHERNET;
        parameters[8..12].copy_from_slice(&rate.to_ne_bytes());
        parameters[13] = TC_LINKLAYER_ETHERNET;
        parameters[24..28].copy_from_slice(&limit.to_ne_bytes());

        [
            DefaultNla::new(TCA_TBF_PARMS, parameters.into()),
            DefaultNla::new(TCA_TBF_RATE64, self.bytes_per_second.to_ne_bytes().into()),
            DefaultNla::new(TCA_TBF_BURST, burst.to_ne_bytes().into()),
        ]
    }
}

/// Minimum burst in bytes. Packets larger than the bucket never pass, and jumbo frames have 9,000
/// bytes.
const MIN_BURST: u32 = 16 << 10;
/// The queue holds 1/20 s of traffic at the configured rate, plus the burst. Excess packets are
/// dropped.
const QUEUE_LATENCY_DIVISOR: u64 = 20;
const TC_LINKLAYER_ETHERNET: u8 = 1;
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_TBF_BURST: u16 = 6;

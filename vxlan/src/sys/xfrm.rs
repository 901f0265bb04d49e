//! Detects IPsec policies (`include/uapi/linux/xfrm.h`).

use libc::NETLINK_XFRM;
use netlink_packet_core::{EmitWriter, Emitable, EncodeError, NetlinkMessagePayload};
use nix::errno::Errno;

use crate::sys::{
    namespace::Namespace,
    netlink::{Message, NetlinkError, Socket, Subscription},
};

/// A request for all policies.
struct GetPolicies;

impl NetlinkMessagePayload for GetPolicies {
    fn message_type(&self) -> u16 {
        XFRM_MSG_GETPOLICY
    }
}

impl Emitable for GetPolicies {
    fn emit_value(&self, _: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        Ok(())
    }
}

/// Returns whether `namespace` has an IPsec policy, ignoring policies that apply to only one
/// socket.
pub(crate) fn has_policies(namespace: &Namespace) -> Result<bool, NetlinkError> {
    let mut socket = match namespace.run(|| Socket::open(NETLINK_XFRM)) {
        // A kernel without IPsec support has no policies.
        Err(NetlinkError::Socket(error))
            if error.raw_os_error() == Some(Errno::EPROTONOSUPPORT as i32) =>
        {
            return Ok(false);
        }
        opened => opened?,
    };
    socket.dump(&GetPolicies, |found: &mut bool, policy: Message<'_>| {
        let direction = policy.payload().get(DIRECTION);
        let is_for_one_socket = direction.is_some_and(|direction| *direction >= XFRM_POLICY_MAX);
        *found |= !is_for_one_socket;
    })
}

/// Subscribes to policy changes. Must be called inside a tokio runtime.
pub(crate) fn subscribe(namespace: &Namespace) -> Result<Subscription, NetlinkError> {
    Subscription::open(namespace, NETLINK_XFRM, &[XFRMNLGRP_POLICY])
}

const XFRM_MSG_GETPOLICY: u16 = 0x15;
const XFRMNLGRP_POLICY: u32 = 4;
/// The offset of `dir` in `struct xfrm_userpolicy_info`. A `dir` of `XFRM_POLICY_MAX` or more marks
/// a policy that applies to only one socket.
const DIRECTION: usize = 160;
const XFRM_POLICY_MAX: u8 = 3;

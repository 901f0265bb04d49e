//! Encodes nftables rule expressions (`include/uapi/linux/netfilter/nf_tables.h`), in forms that
//! `nft` can list.
//!
//! Service chains are named after a digest of these bytes, so changing the encoding replaces every
//! such chain on upgrade.

use std::ops::Range;

use weft_model::{Family, Protocol};

use super::{Writer, address_length, goto, nfproto, protocol_number, uapi::*};

const REGISTER_BYTES: usize = 16;

/// An nftables register: either 16 bytes wide, or a 4-byte register that aliases part of one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Register(u32);

impl Register {
    const VERDICT: Self = Self(NFT_REG_VERDICT);
    pub(crate) const ONE: Self = Self(NFT_REG_1);
    pub(crate) const TWO: Self = Self(NFT_REG_2);

    /// Returns the 4-byte register at offset `bytes` from this register.
    pub(crate) fn after(self, bytes: u32) -> Self {
        Self(NFT_REG32_00 + (self.0 - NFT_REG_1) * 4 + bytes / 4)
    }
}

/// The encoded expressions of one nftables rule.
#[derive(Debug, Default)]
pub(crate) struct Expressions(pub(crate) Writer);

impl Expressions {
    /// Matches packets of `family` and `protocol`.
    pub(crate) fn only(&mut self, family: Family, protocol: Protocol) -> &mut Self {
        self.family(family).l4proto(protocol_number(protocol))
    }

    /// Matches packets of `family`.
    pub(crate) fn family(&mut self, family: Family) -> &mut Self {
        self.meta(NFT_META_NFPROTO, Register::ONE).equals(Register::ONE, &[nfproto(family)])
    }

    /// Matches frames of the Ethernet type `ethertype`.
    pub(crate) fn ethertype(&mut self, ethertype: u16) -> &mut Self {
        self.meta(NFT_META_PROTOCOL, Register::ONE).equals(Register::ONE, &ethertype.to_be_bytes())
    }

    /// Matches packets with the IP protocol number `protocol`.
    pub(crate) fn l4proto(&mut self, protocol: u8) -> &mut Self {
        self.protocol(Register::ONE).equals(Register::ONE, &[protocol])
    }

    /// Matches packets that have `value` at byte `offset` of the `NFT_PAYLOAD_*` header `base`.
    pub(crate) fn field(&mut self, base: u32, offset: u32, value: &[u8]) -> &mut Self {
        self.payload(base, offset, value.len() as u32, Register::ONE).equals(Register::ONE, value)
    }

    /// Matches the packets that [`field`](Self::field) does not.
    pub(crate) fn field_is_not(&mut self, base: u32, offset: u32, value: &[u8]) -> &mut Self {
        self.payload(base, offset, value.len() as u32, Register::ONE).compare(
            NFT_CMP_NEQ,
            Register::ONE,
            value,
        )
    }

    /// Matches `text` at `offset` in the transport header, ignoring the case of ASCII letters.
    pub(crate) fn text(&mut self, offset: u32, text: &[u8]) -> &mut Self {
        for (at, part) in (offset..).step_by(REGISTER_BYTES).zip(text.chunks(REGISTER_BYTES)) {
            // Compare one register's worth of text at a time: load it, clear bit 0x20 wherever
            // `text` has a letter, which turns that letter into upper case, and compare the result
            // with the upper-case text.
            let mask: Vec<u8> = part
                .iter()
                .map(|byte| if byte.is_ascii_alphabetic() { !0x20 } else { 0xff })
                .collect();
            let length = part.len() as u32;

            self.payload(NFT_PAYLOAD_TRANSPORT_HEADER, at, length, Register::ONE);
            self.push("bitwise", |data| {
                data.number(NFTA_BITWISE_SREG, Register::ONE.0);
                data.number(NFTA_BITWISE_DREG, Register::ONE.0);
                data.number(NFTA_BITWISE_LEN, length);
                data.nest(NFTA_BITWISE_MASK, |data| data.bytes(NFTA_DATA_VALUE, &mask));
                data.nest(NFTA_BITWISE_XOR, |data| {
                    data.bytes(NFTA_DATA_VALUE, &vec![0; part.len()])
                });
            });
            self.equals(Register::ONE, &part.to_ascii_uppercase());
        }
        self
    }

    /// Matches packets whose destination port is not `port`.
    pub(crate) fn not_to_port(&mut self, port: u16) -> &mut Self {
        self.destination_port(Register::ONE).compare(
            NFT_CMP_NEQ,
            Register::ONE,
            &port.to_be_bytes(),
        )
    }

    /// Matches packets that have `mark`, and clears it.
    pub(crate) fn take_mark(&mut self, mark: u32) -> &mut Self {
        self.meta(NFT_META_MARK, Register::ONE).equals(Register::ONE, &mark.to_ne_bytes());
        self.value(Register::ONE, &[0; 4]).push("meta", |data| {
            data.number(NFTA_META_KEY, NFT_META_MARK);
            data.number(NFTA_META_SREG, Register::ONE.0);
        })
    }

    /// Matches the client's packets in a connection whose destination port was `port` before NAT.
    pub(crate) fn originally_to_port(&mut self, port: u16) -> &mut Self {
        self.push("ct", |data| {
            data.number(NFTA_CT_DREG, Register::ONE.0);
            data.number(NFTA_CT_KEY, NFT_CT_DIRECTION);
        });
        self.equals(Register::ONE, &[IP_CT_DIR_ORIGINAL]).push("ct", |data| {
            data.number(NFTA_CT_DREG, Register::ONE.0);
            data.number(NFTA_CT_KEY, NFT_CT_PROTO_DST);
            data.bytes(NFTA_CT_DIRECTION, &[IP_CT_DIR_ORIGINAL]);
        });
        self.equals(Register::ONE, &port.to_be_bytes())
    }

    /// Matches packets for which a local socket without `IP_TRANSPARENT` exists.
    pub(crate) fn has_socket(&mut self) -> &mut Self {
        self.push("socket", |data| {
            data.number(NFTA_SOCKET_KEY, NFT_SOCKET_TRANSPARENT);
            data.number(NFTA_SOCKET_DREG, Register::ONE.0);
        });
        self.equals(Register::ONE, &[0])
    }

    pub(crate) fn source_address(&mut self, family: Family, to: Register) -> &mut Self {
        let offset = if family == Family::V4 { 12 } else { 8 };
        self.payload(NFT_PAYLOAD_NETWORK_HEADER, offset, address_length(family), to)
    }

    pub(crate) fn destination_address(&mut self, family: Family, to: Register) -> &mut Self {
        let offset = if family == Family::V4 { 16 } else { 24 };
        self.payload(NFT_PAYLOAD_NETWORK_HEADER, offset, address_length(family), to)
    }

    pub(crate) fn protocol(&mut self, to: Register) -> &mut Self {
        self.meta(NFT_META_L4PROTO, to)
    }

    pub(crate) fn source_port(&mut self, to: Register) -> &mut Self {
        self.payload(NFT_PAYLOAD_TRANSPORT_HEADER, 0, 2, to)
    }

    pub(crate) fn destination_port(&mut self, to: Register) -> &mut Self {
        self.payload(NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2, to)
    }

    /// Stores the Jenkins hash of `length` bytes at `from`, scaled to `range`, in `to`.
    pub(crate) fn hash(
        &mut self,
        (from, length): (Register, u32),
        to: Register,
        range: Range<u32>,
        seed: u32,
    ) -> &mut Self {
        self.push("hash", |data| {
            data.number(NFTA_HASH_SREG, from.0);
            data.number(NFTA_HASH_DREG, to.0);
            data.number(NFTA_HASH_LEN, length);
            data.number(NFTA_HASH_MODULUS, range.end - range.start);
            data.number(NFTA_HASH_SEED, seed);
            data.number(NFTA_HASH_TYPE, NFT_HASH_JENKINS);
            if range.start > 0 {
                data.number(NFTA_HASH_OFFSET, range.start);
            }
        })
    }

    /// Stores a random number from `range` in `to`.
    pub(crate) fn random(&mut self, to: Register, range: Range<u32>) -> &mut Self {
        self.push("numgen", |data| {
            data.number(NFTA_NG_DREG, to.0);
            data.number(NFTA_NG_MODULUS, range.end - range.start);
            data.number(NFTA_NG_TYPE, NFT_NG_RANDOM);
            if range.start > 0 {
                data.number(NFTA_NG_OFFSET, range.start);
            }
        })
    }

    /// Matches if `set` contains the value in register `key`.
    pub(crate) fn contained(&mut self, set: &str, key: Register) -> &mut Self {
        self.push("lookup", |data| {
            data.text(NFTA_LOOKUP_SET, set);
            data.number(NFTA_LOOKUP_SREG, key.0);
        })
    }

    /// Adds register `key` to `set`, or refreshes its timeout. A map also takes register `value`.
    pub(crate) fn remember(
        &mut self,
        set: &str,
        key: Register,
        value: Option<Register>,
    ) -> &mut Self {
        self.push("dynset", |data| {
            data.text(NFTA_DYNSET_SET_NAME, set);
            data.number(NFTA_DYNSET_OP, NFT_DYNSET_OP_UPDATE);
            data.number(NFTA_DYNSET_SREG_KEY, key.0);
            if let Some(value) = value {
                data.number(NFTA_DYNSET_SREG_DATA, value.0);
            }
        })
    }

    /// Looks up register `key` in the verdict map `map` and applies the verdict, if any.
    pub(crate) fn dispatched(&mut self, map: &str, key: Register) -> &mut Self {
        self.mapped(map, key, Register::VERDICT)
    }

    /// Matches if `map` contains register `key`, and stores the value in `to`.
    pub(crate) fn mapped(&mut self, map: &str, key: Register, to: Register) -> &mut Self {
        self.push("lookup", |data| {
            data.text(NFTA_LOOKUP_SET, map);
            data.number(NFTA_LOOKUP_SREG, key.0);
            data.number(NFTA_LOOKUP_DREG, to.0);
        })
    }

    /// Appends a `goto chain` verdict.
    pub(crate) fn goto(&mut self, chain: &str) -> &mut Self {
        self.push("immediate", |data| {
            data.number(NFTA_IMMEDIATE_DREG, Register::VERDICT.0);
            data.nest(NFTA_IMMEDIATE_DATA, |data| goto(data, chain));
        })
    }

    /// Appends the verdict `NF_ACCEPT` or `NF_DROP`.
    pub(crate) fn verdict(&mut self, code: u32) -> &mut Self {
        self.push("immediate", |data| {
            data.number(NFTA_IMMEDIATE_DREG, Register::VERDICT.0);
            data.nest(NFTA_IMMEDIATE_DATA, |data| {
                data.nest(NFTA_DATA_VERDICT, |verdict| verdict.number(NFTA_VERDICT_CODE, code));
            });
        })
    }

    pub(crate) fn value(&mut self, to: Register, value: &[u8]) -> &mut Self {
        self.push("immediate", |data| {
            data.number(NFTA_IMMEDIATE_DREG, to.0);
            data.nest(NFTA_IMMEDIATE_DATA, |data| data.bytes(NFTA_DATA_VALUE, value));
        })
    }

    /// Appends a DNAT to the address and port in the given registers. This ends rule evaluation.
    pub(crate) fn destination(
        &mut self,
        family: Family,
        address: Register,
        port: Option<Register>,
    ) -> &mut Self {
        self.push("nat", |data| {
            data.number(NFTA_NAT_TYPE, NFT_NAT_DNAT);
            data.number(NFTA_NAT_FAMILY, nfproto(family).into());
            data.number(NFTA_NAT_REG_ADDR_MIN, address.0);
            if let Some(port) = port {
                data.number(NFTA_NAT_REG_PROTO_MIN, port.0);
            }
        })
    }

    /// Writes `port` at byte `offset` of the transport header, and updates the checksum.
    pub(crate) fn set_port(&mut self, protocol: Protocol, offset: u32, port: u16) -> &mut Self {
        self.value(Register::ONE, &port.to_be_bytes()).set_port_from(
            protocol,
            offset,
            Register::ONE,
        )
    }

    /// Like [`set_port`](Self::set_port), but takes the port from the register `port`.
    pub(crate) fn set_port_from(
        &mut self,
        protocol: Protocol,
        offset: u32,
        port: Register,
    ) -> &mut Self {
        let checksum_offset = match protocol {
            Protocol::Tcp => 16,
            Protocol::Udp => 6,
        };
        self.push("payload", |data| {
            data.number(NFTA_PAYLOAD_SREG, port.0);
            data.number(NFTA_PAYLOAD_BASE, NFT_PAYLOAD_TRANSPORT_HEADER);
            data.number(NFTA_PAYLOAD_OFFSET, offset);
            data.number(NFTA_PAYLOAD_LEN, 2);
            data.number(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
            data.number(NFTA_PAYLOAD_CSUM_OFFSET, checksum_offset);
        })
    }

    fn meta(&mut self, key: u32, to: Register) -> &mut Self {
        self.push("meta", |data| {
            data.number(NFTA_META_DREG, to.0);
            data.number(NFTA_META_KEY, key);
        })
    }

    fn equals(&mut self, register: Register, value: &[u8]) -> &mut Self {
        self.compare(NFT_CMP_EQ, register, value)
    }

    fn compare(&mut self, operator: u32, register: Register, value: &[u8]) -> &mut Self {
        self.push("cmp", |data| {
            data.number(NFTA_CMP_SREG, register.0);
            data.number(NFTA_CMP_OP, operator);
            data.nest(NFTA_CMP_DATA, |data| data.bytes(NFTA_DATA_VALUE, value));
        })
    }

    fn payload(&mut self, base: u32, offset: u32, length: u32, to: Register) -> &mut Self {
        self.push("payload", |data| {
            data.number(NFTA_PAYLOAD_DREG, to.0);
            data.number(NFTA_PAYLOAD_BASE, base);
            data.number(NFTA_PAYLOAD_OFFSET, offset);
            data.number(NFTA_PAYLOAD_LEN, length);
        })
    }

    fn push(&mut self, name: &str, data: impl FnOnce(&mut Writer)) -> &mut Self {
        self.0.nest(NFTA_LIST_ELEM, |expression| {
            expression.text(NFTA_EXPR_NAME, name);
            expression.nest(NFTA_EXPR_DATA, data);
        });
        self
    }
}

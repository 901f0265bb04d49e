//! The choice of subnets and NAT ranges, and the rules for reused addresses.
//!
//! `weft-ipam` allocates addresses within a subnet, and `controller/address_space.rs` runs it.

pub(crate) mod gateways;
pub(crate) mod nat_addresses;
pub mod plan;
pub mod reuse;

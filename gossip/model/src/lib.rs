//! The data model of weft: ids, addresses, names and the records that nodes replicate.
//!
//! Each node publishes [`Record`]s under [`Key`]s. Gossip collects the records of all nodes into a
//! [`ClusterView`], from which the controller derives the desired kernel state.
//!
//! This crate has no async code or I/O. Constructors and deserialisation share the same validation,
//! so data from the network or from disk cannot bypass it. The serde representations are wire and
//! storage formats and must stay compatible between releases.

mod capability;
mod endpoint;
mod error_chain;
mod id;
mod ipam;
mod key;
mod mac;
mod macvlan;
mod name;
mod network;
mod node;
mod policy;
mod record;
mod revision;
mod service;
mod subnet;
mod view;
mod vni;
mod vtep;

pub use capability::{Capabilities, Capability};
pub use endpoint::{AddressGrant, Endpoint, InvalidEndpoint, SandboxId, floating_addresses};
pub use error_chain::Chain;
pub use id::{ClusterId, EndpointId, InvalidId, NetworkId, NodeId};
pub use ipam::{BlockIndex, Family, Hold, HoldRecord, Loan, LoanRecord, Unit, WantRecord};
pub use key::{Bucket, Key, UnknownKey};
pub use mac::{InvalidMac, MacAddr};
pub use macvlan::{InterfaceName, InvalidInterfaceName, Macvlan, MacvlanMode};
pub use name::{DnsName, InvalidName, Label};
pub use network::{
    Driver, InvalidNetwork, InvalidPool, Network, NetworkOptions, NetworkRecord, Pool,
};
pub use node::{Node, NodeState, Sealing, Suite, UnknownSuite};
pub use policy::{Policy, PolicyAction, PolicyPort, PolicyRecord, Selector};
pub use record::{ReadRecord, Record};
pub use revision::{Revised, Revision};
pub use service::{
    Check, Condition, HttpProbe, Probe, Protocol, Publication, PublishMode, RESET_AFTER, Service,
    ServicePort, ServiceRecord, ServiceState, Source, Spread, UnknownProtocol, Verdict, VipLease,
};
pub use subnet::{InvalidSubnet, Subnet};
pub use view::{ClusterView, Liveness, Member};
pub use vni::{InvalidVni, Vni};
pub use vtep::VtepAddr;

/// Free-form key-value metadata that users attach to objects, as in Docker.
pub type Labels = std::collections::BTreeMap<String, String>;

//! The data model of weft: ids, addresses, names and the records that nodes replicate.
//!
//! Each node publishes [`Record`]s under [`Key`]s. Gossip collects the records of all nodes into a
//! [`ClusterView`], from which the controller derives the desired kernel state.
//!
//! This crate has no async code or I/O. Constructors and deserialisation share the same validation,
//! so data from the network or from disk cannot bypass it. The serde representations are wire and
//! storage formats and must stay compatible between releases.

mod differences;
mod error_chain;
mod id;
mod json;
mod recovery;
mod text;
mod stored;
pub mod project_list;
mod view;
mod record;
mod key;
mod listing;
mod node;
mod public_address;
mod vtep;
mod policy;
mod identity;
mod project;
mod endpoint;
mod mac;
mod network;
mod macvlan;
mod service;
mod condition;
mod cidr;
pub mod parse;
mod protocol;
mod revision;
mod name;
mod subnet;
mod ipam;
mod vni;
mod collect;

pub use cidr::{AllowFrom, Cidr, InvalidCidr, TooManyRanges};
pub use collect::{CollectTree, Tree};
pub use condition::{
    CheckResult, Condition, DrainCause, EngineCheck, Health, LocalConditions, Successors,
};
pub use differences::{changed_keys, differences};
pub use endpoint::{Endpoint, InvalidEndpoint, SandboxId, floating_addresses};
pub use error_chain::Chain;
pub use id::{ClusterId, EndpointId, InvalidId, NetworkId, NodeId};
pub use identity::SharedIdentity;
pub use identity::{
    DeclaredServices, Identity, Match, OMITTED_LABEL, PENDING_LABEL, Pending, fit_labels,
};
pub use ipam::{
    AddressGrant, BlockIndex, Family, Hold, HoldRecord, Loan, LoanRecord, Unit, WantRecord,
};
pub use json::indent_json;
pub use key::{Bucket, Key, Table, UnknownKey};
pub use listing::ListingPart;
pub use mac::{InvalidMac, MacAddr};
pub use macvlan::{InterfaceName, InvalidInterfaceName, Macvlan, MacvlanMode};
pub use name::{DnsName, InvalidName, Label};
pub use network::DockerMode;
pub use network::{
    Driver, InvalidNetwork, InvalidPool, Network, NetworkOptions, NetworkRecord, NetworkSettings,
    Pool, PortRange,
};
pub use node::{Node, NodeState, Routes, Sealing, SharedSettings, Suite, UnknownSuite};
pub use policy::{
    Domain, Egress, InvalidDomain, PolicyPorts, PolicyTarget, Resolvable, is_admissible,
};
pub use policy::{InvalidSelector, Policy, PolicyAction, PolicyPort, PolicyRecord, Selector};
pub use project::{
    QualifiedName, dependencies, one_off_label, project_labels, project_name, project_of,
};
pub use protocol::{Protocol, UnknownProtocol};
pub use public_address::is_public;
pub use record::{ReadRecord, Record};
pub use recovery::{is_recovering, recover};
pub use revision::{FieldWrite, History};
pub use revision::{Revised, Revision};
pub use service::{
    Check, HttpProbe, PortSpan, Prefer, Probe, Publication, PublishMode, RESET_AFTER, Service,
    ServicePort, ServiceRecord, ServiceState, Source, Spread, VipLease,
};
pub use stored::is_reserved_label;
pub use subnet::{InvalidSubnet, Subnet};
pub use view::AgentLiveness;
pub use view::{ClusterView, Liveness, Member};
pub use vni::{InvalidVni, Vni};
pub use vtep::VtepAddr;

/// Free-form key-value metadata that users attach to objects, as in Docker.
pub type Labels = std::collections::BTreeMap<String, String>;
pub use identity::NO_PROJECT;

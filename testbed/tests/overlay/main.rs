//! Networks and addressing: overlay, bridge and macvlan drivers, and policies.

mod addresses;
mod connectivity;
mod denials;
mod domains;
mod floating;
mod flows;
mod local_networks;
mod macvlan;
mod macvlan_lifecycle;
mod macvlan_limits;
mod policy;
mod verdicts;

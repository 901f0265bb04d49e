//! Services and published ports, with real traffic.

mod pair;
mod site;
mod traffic;

mod nat_addresses;
mod cached_flows;
mod changes;
mod direct;
mod east_west;
mod exposed;
mod fast_path;
mod forwarders;
mod ingress;
mod own_ports;
mod ports;
mod publications;
mod repair;
mod unpublished;

//! Calls `weft-cni` as a container runtime would, against real agents.

mod attach;
mod call;
mod chain;
mod containerd;
mod leftovers;
mod lxc;
mod networks;
mod nomad;
mod nomad_clients;
mod ports;
mod virtual_machine;

use std::time::Duration;

const TIMEOUT: Duration = Duration::from_mins(1);

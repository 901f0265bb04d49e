//! `weft-cni` called as a container runtime calls it, with a real agent behind it.

mod attach;
mod call;
mod chain;
mod containerd;
mod leftovers;
mod lxc;
mod networks;
mod nomad;
mod ports;

use std::time::Duration;

const SOON: Duration = Duration::from_secs(20);

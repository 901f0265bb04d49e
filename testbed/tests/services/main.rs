//! Services: VIPs, published ports, health checks and draining.

mod drain;
mod examples;
mod health;
mod ingress;
mod soak;
mod vips;

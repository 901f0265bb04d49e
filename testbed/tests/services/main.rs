//! Services: VIPs, published ports, health checks and draining.

mod allow_from;
mod bare_names;
mod conflicts;
mod docker_api;
mod drain;
mod examples;
mod getting_started;
mod health;
mod ingress;
mod labels;
mod monitoring;
mod network_metrics;
mod profiles;
mod prometheus;
mod ranges;
mod reachability;
mod recipes;
mod replica_names;
mod traefik;
mod tutorial;
mod vips;

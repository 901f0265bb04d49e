//! Encrypted networks: confidentiality, rekeying, path selection and fail-closed behaviour.

mod confidentiality;
mod data_port;
mod drops;
mod flows;
mod generated_sites;
mod large_packets;
mod overload;
mod paths;
mod refusals;
mod sites;
mod switch;

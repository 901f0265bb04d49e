//! Encrypted networks.

mod confidentiality;
mod data_port;
mod flows;
mod paths;
mod refusals;

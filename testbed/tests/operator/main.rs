//! Operating weft: installation, CLI, findings, dashboard and documented commands.

mod alerts;
mod apply;
mod bad_links;
mod cluster_status;
mod commands;
mod dashboard;
mod demo;
mod documentation;
mod failed_requests;
mod findings;
mod firewalls;
mod host_settings;
mod install;
mod json_output;
mod lan_relay;
mod limits;
mod network_move;
mod ports;
mod silent_faults;
mod strict_api;
mod systemd;
mod troubleshooting;
mod user_text;

//! Operating weft: installation, CLI, findings, dashboard and documented commands.

mod commands;
mod dashboard;
mod documentation;
mod findings;
mod install;
mod network_move;
mod troubleshooting;

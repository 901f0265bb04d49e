//! The `weft` binary. It acts as the CLI and agent, or as a CNI or netavark plugin, depending on the
//! name that it is called by.

use std::process::ExitCode;

use clap::Parser;
use weft_agent::{
    cli::Cli,
    engines::{Role, cni, podman},
};

fn main() -> ExitCode {
    weft_agent::set_commit(weft_commit::commit!());
    match Role::of(std::env::args_os().next().as_deref()) {
        Role::Weft => Cli::parse().execute(),
        Role::Cni => cni::run(),
        Role::Netavark => podman::run(),
    }
}

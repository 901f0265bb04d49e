//! The commands that install weft and start its agent.

pub(crate) mod agent;
pub(crate) mod up;
pub(crate) mod init;
pub(crate) mod install;
pub(crate) mod completion;
pub(crate) mod join;
pub(crate) mod over_ssh;
pub(crate) mod redundancy;
pub(crate) mod version;
mod monitoring_stack;

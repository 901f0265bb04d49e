//! Reads a project, the files that weft has generated for it, and the state of its hosts.

pub(super) mod files;
pub(super) mod own_file;
pub(super) mod record;
pub(super) mod yaml;
pub(super) mod host_state;
mod docker;
pub(super) mod hosts;
pub(super) mod mounts;
pub(super) mod git;
pub(super) mod declarations;
pub(crate) use weft_executor::paths;
pub(super) mod program;
pub(super) mod project;

//! The commands with which an operator applies a placement without `weft compose deploy`.

pub(super) mod directory_copy;
pub(super) mod steps;
pub(super) mod leftovers;
pub(super) mod guards;
mod copies;
mod holders;
pub(super) mod plan;

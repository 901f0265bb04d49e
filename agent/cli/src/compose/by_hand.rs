//! The commands with which an operator applies a placement without `weft compose deploy`.
//!
//! None of them copies data. If [`data_moves`] finds data that must move, the only printed command
//! is `weft compose deploy`.

pub(super) mod directory_copy;
pub(super) mod steps;
pub(super) mod guards;
pub(super) mod data_moves;
pub(super) mod plan;

//! The TOML file of `weft apply` and `weft export`, which declares networks, services and policies.
//!
//! The keys of a table are the long options of the command that creates the object, so the file
//! needs no parsers of its own.

mod current;
mod read;
mod send;

pub(crate) use super::manifest_writer::{overridden_denies, write};

#[cfg(test)]
mod tests;
mod warnings;

pub(crate) use self::{
    current::fetch,
    read::read,
    send::{next_request, send},
    warnings::warnings,
};

//! The TOML file of `weft apply` and `weft export`, which declares networks, services and policies.
//!
//! The keys of a table are the long options of the command that creates the object, so the file
//! needs no parsers of its own.

mod current;
mod read;
mod send;
#[cfg(test)]
mod tests;
mod warnings;
mod write;

pub(super) use self::{
    current::fetch,
    read::read,
    send::send,
    warnings::warnings,
    write::{table, write},
};

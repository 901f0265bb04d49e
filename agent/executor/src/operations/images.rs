//! Reads, pulls, transfers and builds images. Only `TagImage` gives a user's tag another image.

mod build;
mod pull;
mod transfer;
mod proof;
mod archive;
mod store;
mod scratch;

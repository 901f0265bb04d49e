//! `weft compose deploy`, over real SSH and as a user who is not root.

mod builds;
mod costs;
mod data;
mod edits;
mod executors;
mod files;
mod guide;
mod hazards;
mod images;
mod interruptions;
mod keys;
mod lifecycle;
mod operations;
mod outage;
mod pulls;
mod recordings;
mod releases;
mod settings;
pub(crate) mod site;
mod source_guide;
mod store_guide;
mod staging;
mod updates;
mod upgrade;

//! `weft compose deploy`, over real SSH and as a user who is not root.

mod data;
mod edits;
mod files;
mod guide;
mod images;
mod interruptions;
pub(crate) mod site;
mod store_guide;
mod updates;

//! `weft compose deploy`, over real SSH and as a user who is not root.

mod data;
mod guide;
mod interruptions;
pub(crate) mod site;
mod store_guide;
mod updates;

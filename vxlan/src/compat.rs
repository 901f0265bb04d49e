//! Public paths from earlier releases, re-exported from their current locations.

pub use weft_model::Chain;

//! Name resolution and service discovery.

mod discovery;
mod names;

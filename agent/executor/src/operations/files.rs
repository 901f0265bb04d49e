//! Carries out the [files requests](crate::protocol::files).

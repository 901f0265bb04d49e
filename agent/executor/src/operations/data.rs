//! Carries out the [data requests](crate::protocol::data).

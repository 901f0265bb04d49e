//! Carries out the [compose requests](crate::protocol::compose).

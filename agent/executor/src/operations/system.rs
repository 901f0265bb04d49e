//! Carries out the [system requests](crate::protocol::system).

//! Carries out the [images requests](crate::protocol::images).

//! Carries out the [docker requests](crate::protocol::docker).

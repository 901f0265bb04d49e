//! Podman, through its CNI and netavark backends.

mod basics;
mod health;
mod netavark;
mod quadlet;

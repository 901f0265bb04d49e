//! Podman, through its CNI and netavark backends.

mod basics;
mod health;
mod labels;
mod netavark;
mod quadlet;

//! Podman, through its CNI and netavark backends.

mod basics;
mod guide;
mod health;
mod labels;
mod netavark;
mod quadlet;

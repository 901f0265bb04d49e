//! Applies the desired state to the kernel and reports the result.
//!
//! The [`supervisor`] receives the desired state from the agent. It runs one [`network_task`] per
//! network and one [`host_task`]. Each task wakes on a state change, a kernel event or the resync
//! timer of its [`schedule`], reconciles its [`tables`](crate::tables), and publishes the outcome
//! through [`status`].

pub(crate) mod events;
pub(crate) mod flow_reading;
pub(crate) mod host_task;
pub(crate) mod network;
pub(crate) mod network_task;
pub(crate) mod pass;
pub(crate) mod schedule;
pub(crate) mod status;
pub(crate) mod supervisor;
pub(crate) mod tunnel_shortcut;
mod vni_guard;

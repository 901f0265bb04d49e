//! Network policies.
//!
//! `definition` validates a policy, and `effect` refuses a deny that would not hold. `projection`
//! compiles a network's policies into verdicts. The request handlers are in `controller/policies.rs`.

pub mod effect;
pub(crate) mod host_access;
pub(crate) mod projection;
pub(crate) mod definition;

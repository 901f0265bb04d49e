//! Plans whole deployments from recorded facts, without root or Docker.
//!
//! The [`recording`]s come from a real site. [`plans`] has what each of them prints and does. The
//! other tests edit one in a few lines, and [`coverage`] fails unless they show every refusal and
//! every reason for consent.

mod coverage;
mod consents;
mod plans;
mod refusals;
mod recording;

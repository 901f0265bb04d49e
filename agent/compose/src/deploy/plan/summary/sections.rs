//! The sentences of a plan, in the order in which the operator reads them.

#[derive(Default)]
pub(crate) struct Sections {
    /// The effects on the hosts.
    pub(crate) changes: Vec<String>,
    /// The effects that every deployment has, such as running a job.
    pub(crate) routine: Vec<String>,
    /// The services that stop serving for a while.
    pub(crate) interruptions: Vec<String>,
    /// Anything else that can go wrong, or that stays different, with its remedy.
    pub(crate) risks: Vec<String>,
}

//! Every refusal of the plan, with the smallest edit of the facts that causes it.

mod data;
mod hosts;
mod placement;
mod release;

//! Every refusal of the plan, with the smallest edit of the facts that causes it.

mod data;
mod declarations;
mod hosts;
mod names;
mod placement;
mod release;

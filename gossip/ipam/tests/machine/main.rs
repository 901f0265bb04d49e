//! Integration tests for the IPAM state machine: on one node, in a simulated cluster and under a
//! model checker.

#[cfg(test)]
mod allocation;
#[cfg(test)]
mod cluster;
#[cfg(test)]
mod crowd;
#[cfg(test)]
mod model;
#[cfg(test)]
mod previous;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod transfers;

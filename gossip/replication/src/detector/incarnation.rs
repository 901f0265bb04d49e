//! Tracks which incarnation of a peer's agent is running.
//!
//! A peer counts as alive from its first packet. Other members may then still relay the records
//! that it wrote before a reboot, and those look complete. Only the number of the running
//! incarnation shows that they are outdated.

use super::{Beat, REVIVING_BEATS};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum RunningIncarnation {
    /// The agent has timed out or restarted, and has not identified itself since.
    Unknown,
    /// Another member has relayed this heartbeat, which may be the last of an earlier incarnation.
    Relayed(Beat),
    Confirmed(u64),
}

impl RunningIncarnation {
    /// Returns the state after another member has relayed `beat`. An incarnation is confirmed once
    /// its heartbeat has advanced as far as it must to revive a suspect.
    pub(super) fn after_relayed(self, beat: Beat) -> Self {
        let (number, count) = beat;
        match self {
            Self::Confirmed(_) => self,
            Self::Relayed((first_number, first_count)) if first_number == number => {
                let is_beating = count.saturating_sub(first_count) >= REVIVING_BEATS;
                if is_beating { Self::Confirmed(number) } else { self }
            }
            Self::Relayed(_) | Self::Unknown => Self::Relayed(beat),
        }
    }

    pub(super) fn number(self) -> Option<u64> {
        match self {
            Self::Confirmed(number) => Some(number),
            Self::Relayed(_) | Self::Unknown => None,
        }
    }
}

use weft_gossip::quic::LastFailure;
use weft_model::{Family, Node};

/// The state of the TLS session with a peer. The tunnel's keys are derived from this session.
pub(super) struct SessionState<'a> {
    /// The peer's node record.
    pub(super) peer: &'a Node,
    /// The address family of this node's VTEP.
    pub(super) family: Family,
    /// Whether an unexpired root key is shared with the peer.
    pub(super) has_root: bool,
    /// Whether the last root key shared with the peer has expired.
    pub(super) expired: bool,
    /// The last connection failure to the peer's address, unless a connection has succeeded since.
    pub(super) failure: Option<&'a LastFailure>,
}

impl SessionState<'_> {
    /// Returns the reason why there is no session with the peer, or `None` if keys are available.
    pub(super) fn fault(&self) -> Option<String> {
        let peer = self.peer;
        let theirs = Family::of(peer.vtep.ip());
        if theirs != self.family {
            return Some(format!(
                "its address {} is {theirs}, but this node uses {}; advertise addresses of \
                 one family on all nodes",
                peer.vtep, self.family
            ));
        }

        if self.has_root {
            return None;
        }
        if self.expired {
            return Some(format!(
                "the certificate of this node or of {} has expired; run `weft status` on both nodes",
                peer.name
            ));
        }
        match self.failure {
            Some(last) => Some(format!(
                "cannot connect to its agent at {}: {}",
                peer.address, last.failure.text
            )),
            None => Some("no connection has been established yet".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use time::OffsetDateTime;
    use weft_gossip::quic::{Failure, FailureReason};

    use super::*;
    use weft_control::fixture::{Builder, node_id};

    #[test]
    fn fault_reports_permanent_causes_first() {
        let view = Builder::default().node(2).view();
        let peer = view.members[&node_id(2)].node.as_ref().unwrap();
        let text = "no answer within 3.0 s".to_owned();
        let failure = Failure { reason: FailureReason::Timeout, text };
        let last = LastFailure { failure, at: OffsetDateTime::UNIX_EPOCH, count: 1 };
        let fault = |family, has_root, expired, failure| {
            SessionState { peer, family, has_root, expired, failure }.fault()
        };
        let v4 = Family::V4;
        assert_eq!(fault(v4, true, false, None), None);
        // An earlier failure is irrelevant while a key is available.
        assert_eq!(fault(v4, true, true, Some(&last)), None);
        for (found, words) in [
            (fault(Family::V6, true, false, None), ["192.0.2.2", "one family"]),
            (fault(v4, false, true, Some(&last)), ["h2 has expired", "weft status"]),
            (fault(v4, false, false, Some(&last)), ["192.0.2.2:6790", "no answer"]),
            (fault(v4, false, false, None), ["no connection", "yet"]),
        ] {
            let found = found.unwrap();
            assert!(words.iter().all(|word| found.contains(word)), "{found}");
        }
    }
}

use std::collections::BTreeSet;

use async_trait::async_trait;
use serde_json::json;
use tokio::time::{self, Instant};
use weft_api::{
    client::ClientError,
    types::{DrainStatus, EndpointStatus, WaitedFor},
};
use weft_control::fixture::node_id;
use weft_model::{EndpointId, NodeId};

use super::{Drain, MAX_DURATION, MIN_DURATION};
use crate::deploy::{agent::Agent, facts::Traffic};

#[tokio::test(start_paused = true)]
async fn finished_drain_names_its_unasked_hosts() {
    let own = EndpointId::from([1; 16]);
    let unrelated = EndpointId::from([2; 16]);

    // An open connection holds the drain until its time limit.
    for (connections, duration) in [(0, MIN_DURATION), (1, MAX_DURATION)] {
        let agent = FixedDrains(vec![status(own, connections, 3), status(unrelated, 0, 4)]);
        let drain = Drain { host: node_id(1), endpoints: [own].into(), began: Instant::now() };
        let mut unasked = BTreeSet::new();

        time::advance(duration * 3 / 4).await;
        assert!(!drain.is_finished(&agent, &mut unasked).await);
        assert!(unasked.is_empty());

        time::advance(duration / 4).await;
        assert!(drain.is_finished(&agent, &mut unasked).await);
        assert_eq!(unasked, BTreeSet::from(["h3".to_owned()]));
    }
}

#[tokio::test(start_paused = true)]
async fn overdue_drain_names_a_host_whose_agent_is_stopped() {
    let own = EndpointId::from([1; 16]);
    let waits_for = vec![WaitedFor { node: "h2".into(), node_id: node_id(2) }];
    let agent = FixedDrains(vec![DrainStatus { waits_for, ..status(own, 0, 3) }]);
    let drain = Drain { host: node_id(1), endpoints: [own].into(), began: Instant::now() };
    let mut unasked = BTreeSet::new();

    time::advance(MIN_DURATION).await;
    assert!(!drain.is_finished(&agent, &mut unasked).await);

    time::advance(MAX_DURATION).await;
    assert!(drain.is_finished(&agent, &mut unasked).await);
    assert_eq!(unasked, BTreeSet::from(["h2".to_owned(), "h3".to_owned()]));
}

fn status(id: EndpointId, connections: usize, unasked: u8) -> DrainStatus {
    let node = format!("h{unasked}");
    let status = json!({
        "id": id, "name": "web", "network": "app", "connections": connections, "waits_for": [],
        "unasked": [{"node": node, "node_id": node_id(unasked), "reason": "it is unreachable"}],
    });
    serde_json::from_value(status).unwrap()
}

/// An agent whose drains make no progress.
struct FixedDrains(Vec<DrainStatus>);

#[async_trait]
impl Agent for FixedDrains {
    async fn traffic(&self) -> Result<Traffic, ClientError> {
        Ok(Traffic { endpoints: Vec::new(), services: Vec::new() })
    }

    async fn endpoints(&self) -> Result<Vec<EndpointStatus>, ClientError> {
        Ok(Vec::new())
    }

    async fn drains(&self, _: NodeId) -> Result<Vec<DrainStatus>, ClientError> {
        Ok(self.0.clone())
    }

    async fn drain(&self, _: NodeId, _: EndpointId) -> Result<(), ClientError> {
        Ok(())
    }

    async fn undo_drain(&self, _: NodeId, _: EndpointId) -> Result<(), ClientError> {
        Ok(())
    }
}

//! Per-member quotas on published records. The replica checks each write against the quota, and the
//! agent reports members that exceed it as findings.

use std::fmt;

use weft_model::{Member, NodeId, Record};

/// Per-member quota. Bounds the memory and CPU time that one member can consume on other nodes.
const BUDGET: Usage = Usage {
    records: Member::MAX_RECORDS,
    bytes: Member::MAX_BYTES,
    endpoints: Member::MAX_ENDPOINTS,
};

/// Resource usage of one member's records.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Usage {
    pub(crate) records: usize,
    /// Total size of the keys and encoded values.
    pub(crate) bytes: usize,
    pub(crate) endpoints: usize,
}

impl Usage {
    pub(crate) fn of(key: &str, value: &str, record: Option<&Record>) -> Self {
        let endpoints = match record {
            Some(Record::Endpoints(endpoints)) => endpoints.len(),
            Some(_) | None => 0,
        };
        Self { records: 1, bytes: key.len() + value.len(), endpoints }
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.endpoints += other.endpoints;
    }

    pub(crate) fn remove(&mut self, other: Self) {
        self.records -= other.records;
        self.bytes -= other.bytes;
        self.endpoints -= other.endpoints;
    }

    /// Returns the first resource whose quota is exceeded, if any.
    pub(crate) fn exceeded(&self) -> Option<Resource> {
        if self.records > BUDGET.records {
            Some(Resource::Records)
        } else if self.bytes > BUDGET.bytes {
            Some(Resource::Bytes)
        } else if self.endpoints > BUDGET.endpoints {
            Some(Resource::Endpoints)
        } else {
            None
        }
    }
}

/// A resource with a per-member quota.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Resource {
    Records,
    Bytes,
    Endpoints,
}

impl Resource {
    /// Returns the maximum amount of this resource that one member may publish.
    pub fn limit(self) -> usize {
        match self {
            Self::Records => BUDGET.records,
            Self::Bytes => BUDGET.bytes,
            Self::Endpoints => BUDGET.endpoints,
        }
    }
}

/// A member that has exceeded its quota. The local replica rejects the excess writes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct OverBudget {
    pub node: NodeId,
    pub resource: Resource,
    /// Number of writes rejected so far.
    pub refused: u64,
}

impl fmt::Display for OverBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, resource, refused } = self;
        let what = match resource {
            Resource::Records => "records",
            Resource::Bytes => "bytes of records",
            Resource::Endpoints => "endpoints",
        };
        let limit = resource.limit();
        write!(
            f,
            "node {node} exceeded its limit of {limit} {what}: {refused} writes were rejected"
        )
    }
}

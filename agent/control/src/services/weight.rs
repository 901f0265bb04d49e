//! Reads an endpoint's load-balancing weight.

use weft_model::Endpoint;

/// The label that sets an endpoint's load-balancing weight.
const WEIGHT_LABEL: &str = "weft.weight";

/// Returns the weight of an endpoint, which is 1 by default.
pub fn weight(endpoint: &Endpoint) -> u16 {
    endpoint.labels.get(WEIGHT_LABEL).and_then(|text| text.parse().ok()).unwrap_or(1)
}

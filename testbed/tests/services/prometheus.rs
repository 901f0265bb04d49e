//! Queries the monitoring project's Prometheus as Grafana does: from its container, and at the URL
//! of its data source.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Tutorial, eventually, pace};

pub(super) const IN_GRAFANA: &str = "docker exec monitoring-grafana-1";
const TIMEOUT: Duration = Duration::from_secs(150);

pub(super) struct Prometheus<'a> {
    site: &'a Tutorial,
    host: u8,
    url: String,
}

impl<'a> Prometheus<'a> {
    pub(super) fn of_grafana(site: &'a Tutorial, host: u8) -> anyhow::Result<Self> {
        let read = format!(
            "{IN_GRAFANA} sed -n 's/^ *url: //p' /etc/grafana/provisioning/datasources/weft.yml"
        );
        let url = eventually(TIMEOUT, "Grafana runs", || site.sh(host, &read))?;
        Ok(Self { site, host, url })
    }

    /// Waits until `query` returns `expected`, which lists the sorted series with commas. Each has the
    /// values of its `labels`, and then its own value.
    pub(super) fn wait_for(
        &self,
        query: &str,
        labels: &[&str],
        expected: &str,
    ) -> anyhow::Result<()> {
        eventually(TIMEOUT, &format!("{query} returns {expected:?}"), || {
            pace(Duration::from_secs(1));
            let mut rows: Vec<_> =
                self.query(query)?.iter().map(|series| row(series, labels)).collect();
            rows.sort();
            ensure!(rows.join(", ") == expected, "{rows:?}");
            Ok(())
        })
    }

    fn query(&self, query: &str) -> anyhow::Result<Vec<Value>> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let request = format!("{IN_GRAFANA} wget -qO- '{}/api/v1/query?query={encoded}'", self.url);

        let response: Value = serde_json::from_str(&self.site.sh(self.host, &request)?)?;
        response["data"]["result"].as_array().cloned().with_context(|| response.to_string())
    }
}

fn row(series: &Value, labels: &[&str]) -> String {
    let cells = labels.iter().map(|label| &series["metric"][label]).chain([&series["value"][1]]);
    cells.map(|cell| cell.as_str().unwrap_or("-")).collect::<Vec<_>>().join(" ")
}

//! Opens the cluster ports again at startup, if the operator has passed `--open-firewall`.

use std::{net::IpAddr, time::Duration};

use tokio::{task::spawn_blocking, time};
use weft_api::types::FindingId;
use weft_host::{config::Config, open_ports};
use weft_shell::command;

use crate::findings::{Found, Reporter, found};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Opens the ports that are closed to all `members`. Retries until that succeeds, because the
/// underlay interface may appear after the agent has started.
pub(crate) async fn reopen(config: Config, members: Vec<IpAddr>, findings: Reporter) {
    loop {
        let attempt = spawn_blocking({
            let config = config.clone();
            let members = members.clone();
            move || open_ports::reopen(&config, &members)
        });

        // The task itself fails only at shutdown.
        let Ok(Err(error)) = attempt.await else { return };
        findings.set([not_opened(&config, &error)]);
        time::sleep(RETRY_INTERVAL).await;
    }
}

fn not_opened(config: &Config, error: &anyhow::Error) -> Found {
    found(
        FindingId::KernelTable,
        "firewall of this host",
        format!("cannot open the cluster's ports: {error:#}"),
        format!(
            "the agent keeps retrying; to manage the ports yourself, run `{}`",
            command!("rm {}", open_ports::marker(&config.state_dir).display())
        ),
    )
}

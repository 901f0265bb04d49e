//! Keeps the queries of containers under domain policies from Docker's DNS server during a restart.
//!
//! That server answers while no agent is running, but its answers admit no address. A rule in the
//! sandbox therefore drops the first queries, which the client repeats to the restarted agent. If no
//! agent returns, Docker's server takes over.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{sync::watch, time};
use weft_gossip::identity::off_worker;
use weft_model::Chain;
use weft_vxlan::{Namespace, load_rules};

/// The mark of the agent's UDP socket in a Docker sandbox. Its bits avoid those that VPN clients use.
pub(crate) const LISTENER_MARK: u32 = 0x0100_0035;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// An nft script that deletes the table, whether or not it exists.
const DELETE_TABLE: &str = "add table ip weft_dns_wait\ndelete table ip weft_dns_wait\n";

/// The mark identifies the agent's socket. The chain follows that of the redirect, and the
/// timeout is below the 2.5 s after which musl sends its only retry.
const TABLE: &str = "table ip weft_dns_wait {
  set missed { type ipv4_addr; flags dynamic; size 8; }
  set held { type ipv4_addr; flags dynamic, timeout; timeout 2s; size 8; }
  chain query {
    socket mark MARK delete @missed { ip daddr } accept
    ip daddr != @missed add @missed { ip daddr } add @held { ip daddr }
    ip daddr @held drop
  }
  chain input {
    type filter hook input priority 220
    ip daddr 127.0.0.11 meta l4proto udp ct direction original ct original proto-dst 53 jump query
  }
}
";

/// Keeps the rules in the `wanted` sandboxes until the sender is dropped. They outlive the agent.
pub(super) async fn follow(mut wanted: watch::Receiver<BTreeSet<PathBuf>>) {
    let mut loaded = BTreeSet::new();
    loop {
        let sandboxes = wanted.borrow_and_update().clone();
        for path in &loaded ^ &sandboxes {
            let (is_wanted, sandbox) = (sandboxes.contains(&path), path.clone());
            let exists = off_worker(move || load(&sandbox, is_wanted)).await;
            if !is_wanted {
                loaded.remove(&path);
            } else if exists {
                loaded.insert(path);
            }
        }
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            () = time::sleep(RETRY_INTERVAL), if loaded != sandboxes => {}
        }
    }
}

/// Loads or deletes the rules. Returns whether the sandbox exists, which Docker creates late. Blocks.
fn load(path: &Path, is_wanted: bool) -> bool {
    let Ok(sandbox) = Namespace::open(path) else { return false };
    let table =
        if is_wanted { TABLE.replace("MARK", &LISTENER_MARK.to_string()) } else { String::new() };
    // A kernel without `nft_socket` refuses the rules. Docker's server then answers at once.
    if let Err(error) = load_rules(&sandbox, &[DELETE_TABLE, &table].concat()) {
        let (sandbox, error) = (path.display(), Chain(&error));
        tracing::debug!(%sandbox, %error, "failed to update the rules that hold DNS queries during an agent restart");
    }
    true
}

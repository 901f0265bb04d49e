//! Names the networks whose encryption would change if the other release created them again.

use weft_api::types::DefaultEncryption;
use weft_model::Network;
use weft_shell::command;
use weft_terminal::{output, underlay::default_encryption};

use crate::Client;

pub(super) async fn announce_upgrade(agent: &Client) -> anyhow::Result<()> {
    if default_encryption(agent).await? == DefaultEncryption::Off {
        return Ok(());
    }

    let networks = agent.networks().await?;
    networks.iter().filter_map(|status| upgrade_warning(&status.network)).for_each(output::warn);
    Ok(())
}

pub(super) async fn announce_rollback(agent: &Client) -> anyhow::Result<()> {
    let networks = agent.networks().await?;
    networks.iter().filter_map(|status| rollback_warning(&status.network)).for_each(output::warn);
    Ok(())
}

/// Returns the warning for `network`, if a container engine can create it again without a choice.
fn upgrade_warning(network: &Network) -> Option<String> {
    if !network.options.transient || !network.lacks_encryption_choice() {
        return None;
    }

    let name = &network.name;
    Some(format!(
        "network {name} stays plain, but returns encrypted if `docker compose down` or another \
         command removes it, unless its options have encrypted=false; allow UDP ports 6791 to 6794 \
         between the hosts, or run `{}` after the upgrade",
        command!("weft network update {} --encrypted=false", name)
    ))
}

/// Returns the warning for `network`, if a container engine can create it again in clear text.
fn rollback_warning(network: &Network) -> Option<String> {
    (network.options.transient && network.encrypted).then(|| {
        format!(
            "network {} stays encrypted, but returns plain if `docker compose down` or another \
             command removes it, unless its options have encrypted=true",
            network.name
        )
    })
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::network;

    use super::*;

    #[test]
    fn only_transient_networks_without_a_choice_are_named() {
        let lasting = network(1, "shop_default");
        let mut transient = lasting.clone();
        transient.options.transient = true;

        assert!(upgrade_warning(&transient).unwrap().starts_with("network shop_default "));
        assert_eq!(upgrade_warning(&lasting), None);
        assert_eq!(upgrade_warning(&Network { encrypted: true, ..transient.clone() }), None);
        assert_eq!(upgrade_warning(&Network { clear_text: true, ..transient }), None);
    }

    #[test]
    fn rollback_names_only_transient_networks_with_encryption() {
        let lasting = Network { encrypted: true, ..network(1, "shop_default") };
        let mut transient = lasting.clone();
        transient.options.transient = true;

        assert!(rollback_warning(&transient).unwrap().starts_with("network shop_default "));
        assert_eq!(rollback_warning(&lasting), None);
        assert_eq!(rollback_warning(&Network { encrypted: false, ..transient }), None);
    }
}

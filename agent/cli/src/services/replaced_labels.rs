//! Asks before a command declares a service that container labels define, because the service then
//! ignores those labels.

use weft_api::types::{CreateService, ReplacedLabels};
use weft_control::{
    apply::{Change, of_service},
    cluster::LabelSetting,
};
use weft_shell::command;
use weft_terminal::consent;

use crate::Client;

const REMEDY: &str = "change the labels instead, or repeat the command with --force";

/// Requires consent if `change` would override labels or close one of their ports.
///
/// `stated` has the settings from the command line. `port_remedy` is the remedy for a change that
/// only takes another service's port.
pub(super) async fn confirm(
    agent: &Client,
    force: bool,
    change: Change,
    stated: CreateService,
    port_remedy: &str,
) -> anyhow::Result<()> {
    if force {
        return Ok(());
    }
    let Some(outcome) = consent::try_change(agent, change).await? else { return Ok(()) };
    let Some(effect) = consent::side_effects(&outcome) else { return Ok(()) };

    let remedy = match outcome.replaced_labels.first() {
        Some(replaced) => remedy(agent, with_settings(stated, replaced)).await?,
        None => port_remedy.to_owned(),
    };
    consent::require(force, &effect, &remedy)
}

/// Suggests the command that declares `complete`, if that command would succeed without a question.
/// It would not if the replicas have different checks, for example.
async fn remedy(agent: &Client, complete: CreateService) -> anyhow::Result<String> {
    let name = complete.name.as_service();
    let create = command!("weft service create {} --network {}", name, complete.network);
    let create = of_service(&complete).appended_to(create);

    let outcome = consent::try_change(agent, Change::CreateService(complete)).await?;
    if outcome.is_some_and(|outcome| consent::side_effects(&outcome).is_none()) {
        Ok(format!("declare the service with the labels' settings, as in `{create}`, {REMEDY}"))
    } else {
        Ok(REMEDY.to_owned())
    }
}

/// Returns `stated` for the service in `replaced`, with the labels' settings in place of any that
/// contradict them.
fn with_settings(stated: CreateService, replaced: &ReplacedLabels) -> CreateService {
    let mut service = CreateService {
        name: replaced.service.clone(),
        network: replaced.network.to_string(),
        ..stated
    };
    for setting in &replaced.settings {
        match setting {
            LabelSetting::Publish(port) => {
                service.published.retain(|other| !other.listens_like(port));
                service.published.push(**port);
            }
            LabelSetting::Check(check) => service.check = Some(*check.clone()),
            LabelSetting::Prefer(prefer) => service.prefer = service.prefer.max(*prefer),
        }
    }
    service
}

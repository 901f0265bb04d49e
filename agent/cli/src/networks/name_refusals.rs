//! Handles policy changes after which DNS refuses every external name that no policy lists.
//!
//! The commands warn of such a change. They also add `--resolve` policies for the names that
//! containers have already used, so that those names keep resolving.

use std::{collections::BTreeSet, slice};

use weft_api::{
    client::ClientError,
    text::first_names,
    types::{DryRun, DryRunOutcome, NameRefusal, PolicyStatus},
};
use weft_control::apply::{Change, Manifest};
use weft_model::NO_PROJECT;
use weft_shell::command;
use weft_terminal::output;

use crate::Client;

/// Prepares for the removal of the policies in `removed`. If DNS would afterwards refuse names that
/// containers are using, adds `--resolve` policies for those names. Returns the refusals, for the
/// caller to pass to `warn`.
pub(crate) async fn before_removal(
    agent: &Client,
    removed: &[&PolicyStatus],
) -> Result<Vec<NameRefusal>, ClientError> {
    if !removed.iter().any(|status| status.policy.to_policy().may_prevent_refusal()) {
        return Ok(Vec::new());
    }

    let changes = removed.iter().map(|status| Change::RemovePolicy {
        network: status.network.clone(),
        name: status.name.clone(),
    });
    let request = DryRun { changes: changes.collect(), flows: false };
    let outcome = match agent.dry_run(&request).await {
        // Leave the decision to the real request, or the policy could never be removed.
        Err(error) if error.is_rejected() => return Ok(Vec::new()),
        outcome => outcome?,
    };

    let mut refusals = outcome.name_refusals;
    for refusal in &mut refusals {
        match keep_names(agent, slice::from_ref(&*refusal)).await {
            // Only warn, or a network at its limit of policies could never lose this one.
            Err(error) if error.is_rejected() => refusal.policies.clear(),
            kept => kept?,
        }
    }
    Ok(refusals)
}

/// Returns whether `manifest` has its own list of names for the source of `refusal`.
pub(crate) fn is_declared(refusal: &NameRefusal, manifest: &Manifest) -> bool {
    for entry in &manifest.networks {
        for (_, policy) in &entry.policies {
            let covers_network = policy.from.is_any() && entry.request.name == refusal.network;
            // A source outside any project is listed under its bare name.
            let mut from = policy.from.clone();
            from.labels.retain(|key, value| (key.as_str(), value.as_str()) != NO_PROJECT);
            if policy.to_policy().is_lookup()
                && (covers_network || from.to_string() == refusal.source)
            {
                return true;
            }
        }
    }
    false
}

/// Repeats the dry run of `request` with the `--resolve` policies added first, and updates the
/// broken flows in `outcome`. Fails if the agent refuses the combination, for example because it
/// exceeds a limit.
pub(crate) async fn check_with_kept(
    agent: &Client,
    request: &DryRun,
    outcome: &mut DryRunOutcome,
) -> anyhow::Result<()> {
    let kept: Vec<_> = outcome.name_refusals.iter().flat_map(NameRefusal::changes).collect();
    if kept.is_empty() {
        return Ok(());
    }

    let with_kept =
        DryRun { changes: [kept, request.changes.clone()].concat(), flows: request.flows };
    let combined = agent.dry_run(&with_kept).await?;
    if let Some(refused) = combined.refused {
        anyhow::bail!("cannot keep the used names resolving: {}", refused.error);
    }
    outcome.broken = combined.broken;
    Ok(())
}

/// Adds the `--resolve` policies that keep the names in use resolving. The policies have no owner,
/// so that a plain `weft apply --prune` does not remove them.
pub(crate) async fn keep_names(
    agent: &Client,
    refusals: &[NameRefusal],
) -> Result<(), ClientError> {
    for NameRefusal { network, policies, .. } in refusals {
        for policy in policies {
            agent.add_policy(network, None, policy).await?;
        }
    }
    Ok(())
}

/// Warns that DNS will refuse unlisted names, and explains what happens to the names in use.
pub(crate) fn warn(refusals: &[NameRefusal]) {
    for NameRefusal { network, source, used, policies, .. } in refusals {
        if used.is_empty() {
            continue;
        }

        let names = first_names(used);
        if policies.is_empty() {
            output::warn(format_args!(
                "{source} has resolved {names}, which DNS will refuse; allow the names that it needs"
            ));
        } else {
            output::warn(format_args!(
                "{source} has resolved {names}, so weft adds a --resolve policy for those names; \
                 review it with `{}`",
                command!("weft policy ls {}", network)
            ));
        }
    }

    for gap in BTreeSet::from_iter(refusals.iter().flat_map(|refusal| &refusal.gaps)) {
        output::warn(format_args!(
            "DNS may refuse names that are in use, because {gap}; find them with `weft flows --denied`"
        ));
    }

    let mut sources: Vec<_> = refusals.iter().map(|refusal| refusal.source.clone()).collect();
    sources.sort();
    sources.dedup();
    if let Some(NameRefusal { network, source, .. }) = refusals.first() {
        output::warn(format_args!(
            "DNS will refuse new external names to {}, to block DNS tunnels; to opt out, run \
             `{}`",
            first_names(&sources),
            command!("weft policy allow {} --from {} --resolve '*'", network, source)
        ));
    }
}

use std::{
    collections::BTreeSet,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow};
use clap::Args;
use serde_json::json;
use weft_api::{
    client::ClientError,
    types::{DryRun, DryRunOutcome, FlowReport, RefusedChange},
};
use weft_control::apply::{
    Audit, Change, Failure, Next, Options, Plan, Problem, RETRY_DELAY, Run, Step,
};
use weft_model::{CollectTree as _, Label};
use weft_terminal::{
    consent,
    findings::Changed,
    output::{self, Output},
};

use super::{broken_flows, encryption, host_access, manifest, name_refusals, selectors};
use crate::{Client, read_input};

/// Create and update networks, services and policies from a file
///
/// The file is TOML, as `weft export` prints it. Its keys are the options of `weft network create`,
/// `weft service create` and `weft policy deny`. The agent checks all changes before the command
/// makes the first. Several hosts can apply the same file at once.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft apply -f shop.toml --dry-run
  weft apply -f shop.toml --prune
  weft apply -f cluster.toml --adopt")]
pub(crate) struct Apply {
    /// File to apply, or - for standard input
    #[arg(long, short, value_name = "FILE")]
    file: PathBuf,
    /// Print the changes and the observed flows that they would break, without making them
    #[arg(long)]
    dry_run: bool,
    /// Remove the objects that `weft apply` created for the same owner and that the file no longer
    /// declares. The file must have an owner
    #[arg(long)]
    prune: bool,
    /// Take over the services and policies that other commands created on the file's networks, so
    /// that --prune also removes them, and those of the owner "default" that the file declares
    #[arg(long)]
    adopt: bool,
    /// Do not ask before closing a port that container labels publish, or overriding a service's
    /// labels.
    /// Without a terminal, the command refuses that unless you pass this option
    #[arg(long)]
    force: bool,
}

/// Print the networks, services and policies as a file for `weft apply`
///
/// The file includes this host's local networks, and omits services that come from labels.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft export > cluster.toml")]
pub(crate) struct Export;

impl Apply {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let Self { file, dry_run, prune, adopt, force } = self;
        let text = read_input(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let mut manifest = manifest::read(&text).map_err(|problems| {
            anyhow!("cannot apply the file; nothing was changed\n{}", list(&file, problems))
        })?;

        // The key `ends` lists audit policies to remove when the file is applied. Ignore those that
        // are no longer running.
        manifest.ends = running_audits(agent, manifest.ends).await?;

        let run = Run::new(manifest, Options { prune, adopt });
        let mut applier = Applier {
            run,
            agent,
            file: &file,
            may_add_resolve_policies: !(prune && adopt),
            force,
            error: None,
            unanswered: Vec::new(),
            broken: None,
        };
        let Plan { steps, undeclared } = match applier.finish(dry_run).await {
            Ok(plan) => plan,
            Err(error) => return Err(applier.explain(error)),
        };

        let ended = ended_audits(&applier.run.manifest().ends, &steps);
        if !dry_run {
            for Audit { network, name, .. } in &ended {
                // Tell the agent that the audit has ended. Ignore a failure, because the file is
                // already applied, and the notice affects only a later `weft policy rm`.
                let _ = agent.end_audit(network, name).await;
            }
        }

        let mut result = json!({"dry_run": dry_run, "changes": steps, "undeclared": undeclared});
        if let Some(broken) = &applier.broken {
            result["broken"] = json!(broken);
        }
        out.show(&result, |out| {
            show_changes(&steps, &ended, applier.broken.as_ref(), dry_run, out)
        })?;

        if !dry_run && !steps.is_empty() {
            changed(agent, &steps).await.warn_of_findings(agent).await;
        }
        Ok(())
    }
}

/// Prints the steps, the audits that they end, and the flows that they would break.
fn show_changes(
    steps: &[Step],
    ended: &[&Audit],
    broken: Option<&FlowReport>,
    dry_run: bool,
    out: &mut Output<'_>,
) -> io::Result<()> {
    steps.iter().try_for_each(|step| writeln!(out, "{step}"))?;
    for Audit { network, name, .. } in ended {
        let kind = if weft_model::Policy::expiry(name).is_some() { "learning" } else { "audit" };
        writeln!(out, "this ends the {kind} {name} on {network}")?;
    }
    if let Some(broken) = broken {
        broken_flows::show(broken, out)?;
    }

    match (steps.len(), dry_run) {
        (0, _) => writeln!(out, "no changes"),
        (_, true) => writeln!(out, "dry run: nothing was changed"),
        (_, false) => Ok(()),
    }
}

/// Returns the audits that end because one of `steps` removes their policy.
fn ended_audits<'a>(audits: &'a [Audit], steps: &[Step]) -> Vec<&'a Audit> {
    let removed = steps.iter().filter_map(|step| match &step.change {
        Change::RemovePolicy { name, .. } => Some(name),
        _ => None,
    });
    audits.iter().filter(|audit| removed.clone().any(|name| *name == audit.name)).collect()
}

/// Returns those `audits` that still exist with the same revision. This excludes any audit that has
/// been removed or restarted since the file was written.
async fn running_audits(agent: &Client, audits: Vec<Audit>) -> anyhow::Result<Vec<Audit>> {
    let mut running = Vec::new();
    for audit in audits {
        let revisions = match agent.audits(&audit.network).await {
            // There is no audit to end if the network does not exist yet.
            Err(error) if error.is_missing() => continue,
            revisions => revisions?,
        };
        if revisions.get(&audit.name) == Some(&audit.revision) {
            running.push(audit);
        }
    }
    Ok(running)
}

/// Returns the networks that `steps` have touched, and the published ports in them.
async fn changed(agent: &Client, steps: &[Step]) -> Changed {
    let networks: BTreeSet<&Label> = steps.iter().map(|step| &step.network).collect_tree();
    let services = agent.services(None).await.unwrap_or_default();
    let services = services.iter().filter(|service| networks.contains(&service.network));

    let mut changed = Changed::default();
    for service in services {
        changed = changed.ports(service);
    }
    networks.into_iter().fold(changed, Changed::network)
}

/// Executes the decisions of a [`Run`].
struct Applier<'a> {
    run: Run,
    agent: &'a Client,
    file: &'a Path,
    /// Whether to add `--resolve` policies for the names that containers use. This is off with
    /// `--prune --adopt`, which would remove them again.
    may_add_resolve_policies: bool,
    force: bool,
    /// The error of the step that failed last.
    error: Option<anyhow::Error>,
    /// The steps that the agent may have accepted, because its response was lost.
    unanswered: Vec<Step>,
    /// The observed flows that the changes of a dry run would break.
    broken: Option<FlowReport>,
}

/// The reason why a run ended early.
enum Stop {
    Failure(Failure),
    Agent(anyhow::Error),
}

impl Applier<'_> {
    /// Reads the cluster's state, plans, checks and sends changes, and repeats that until the file
    /// is applied. Returns the applied steps, or with `dry_run` the planned ones.
    async fn finish(&mut self, dry_run: bool) -> Result<Plan, Stop> {
        loop {
            let current = manifest::fetch(self.agent, &self.run.manifest().ends)
                .await
                .map_err(Stop::Agent)?;
            let error = match self.run.next(&current).map_err(Stop::Failure)? {
                Next::Check(plan) => {
                    let refusal = self.check(&plan, dry_run).await.map_err(Stop::Agent)?;
                    if dry_run && refusal.is_none() {
                        return Ok(plan);
                    }
                    refusal
                }
                Next::Send(steps) => self.send(steps).await,
                Next::Done(plan) => return Ok(plan),
            };

            self.error = error;
            if self.error.is_some() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Tries `plan` in the agent's dry run. Returns `Some` with the reason if the agent refuses a
    /// step.
    ///
    /// Otherwise prints the warnings and returns `None`. Unless `dry_run` is set, it also asks
    /// before closing ports or overriding labels. If the new policies would make DNS refuse names that containers are
    /// using, it adds `--resolve` policies that keep those names working.
    async fn check(&mut self, plan: &Plan, dry_run: bool) -> anyhow::Result<Option<anyhow::Error>> {
        let changes = plan.steps.iter().map(|step| step.change.clone()).collect();
        let request = DryRun { changes, flows: dry_run };
        let mut outcome = self.agent.dry_run(&request).await?;
        if let Some(RefusedChange { index, error }) = outcome.refused {
            let step = plan.steps.get(index).context("the agent refused an unknown change")?;
            let may_retry = true;
            self.run.failed(step.clone(), may_retry);
            return Ok(Some(anyhow!(error)));
        }

        let created = request.changes.iter().filter_map(|change| match change {
            Change::CreateNetwork(network) => Some(network),
            _ => None,
        });
        let created: Vec<_> = created.collect();
        encryption::check_default(self.agent, &created, "`encrypted = false`").await?;

        // Predict the effects again, with the `--resolve` policies that will be added.
        self.drop_unwanted_resolve_policies(&mut outcome);
        name_refusals::check_with_kept(self.agent, &request, &mut outcome).await?;

        self.warn_of_file(plan, &outcome).await?;
        if let Some(broken) = &outcome.broken {
            broken_flows::warn(broken, &request.changes);
        }

        if dry_run {
            if let Some(effect) = consent::side_effects(&outcome) {
                output::warn(format_args!("applying the file would {effect}"));
            }
        } else {
            if let Some(effect) = consent::side_effects(&outcome) {
                let remedy = "make the file's services and label-ports agree with the labels, or \
                              repeat the command with --force";
                consent::require(self.force, &effect, remedy)?;
            }
            name_refusals::keep_names(self.agent, &outcome.name_refusals).await?;
        }
        name_refusals::warn(&outcome.name_refusals);
        host_access::warn(&outcome.closed_to_hosts);

        self.broken = outcome.broken;
        self.run.checked();
        Ok(None)
    }

    /// Removes the `--resolve` policies that the agent proposes in `outcome`, but that must not be
    /// added. That includes those for a source whose names the file lists itself, because the
    /// operator may have deleted names from that list on purpose.
    fn drop_unwanted_resolve_policies(&self, outcome: &mut DryRunOutcome) {
        for refusal in &mut outcome.name_refusals {
            if !self.may_add_resolve_policies
                || name_refusals::is_declared(refusal, self.run.manifest())
            {
                refusal.policies.clear();
            }
        }
    }

    /// Prints the warnings that refer to lines of the file.
    async fn warn_of_file(&self, plan: &Plan, outcome: &DryRunOutcome) -> anyhow::Result<()> {
        let mut warnings = manifest::warnings(self.run.manifest(), plan, outcome);
        warnings.extend(self.selector_warnings().await?);
        list(self.file, warnings).lines().for_each(output::warn);
        Ok(())
    }

    async fn selector_warnings(&self) -> anyhow::Result<Vec<Problem>> {
        let networks = &self.run.manifest().networks;
        let mut problems = Vec::new();
        if networks.iter().all(|entry| entry.policies.is_empty()) {
            return Ok(problems);
        }

        let endpoints = self.agent.endpoints().await?;
        for entry in networks {
            for (place, policy) in &entry.policies {
                let warnings = selectors::warnings(policy, &entry.request.name, &endpoints);
                problems.extend(warnings.into_iter().map(|(key, text)| place.problem(key, text)));
            }
        }
        Ok(problems)
    }

    /// Sends `steps` in order, and returns the error of the first that fails.
    async fn send(&mut self, steps: Vec<Step>) -> Option<anyhow::Error> {
        let changes: Vec<_> = steps.iter().map(|step| step.change.clone()).collect();
        let mut next = 0;
        while next < steps.len() {
            let request = manifest::next_request(&changes[next..]);
            let batch = &steps[next..next + request.len()];
            match manifest::send(&changes[next..], self.agent).await {
                Ok(count) => {
                    for step in &batch[..count] {
                        self.run.sent(step.clone());
                    }
                    next += count;
                }
                Err(error) => {
                    self.record_failure(batch, &error);
                    return Some(error);
                }
            }
        }
        None
    }

    /// Records that the request for the steps in `batch` has failed.
    fn record_failure(&mut self, batch: &[Step], error: &anyhow::Error) {
        let cause = error.downcast_ref::<ClientError>();
        let is_response_lost =
            cause.is_some_and(|cause| !cause.is_unreachable() && cause.refusal().is_none());
        if is_response_lost {
            self.unanswered = batch.to_vec();
        }

        // Another client may have changed the object meanwhile, so a new plan can succeed.
        let may_retry = cause.is_some_and(|cause| cause.is_conflict() || cause.is_missing());
        self.run.failed(batch[0].clone(), may_retry);
    }

    /// Returns the error of a run that ended early, and reports the changes that it has made.
    fn explain(self, stop: Stop) -> anyhow::Error {
        for step in self.run.done() {
            output::report(format_args!("applied: {step}"));
        }
        for step in &self.unanswered {
            output::report(format_args!("possibly applied: {step}"));
        }

        let outcome = if self.run.done().is_empty() && self.unanswered.is_empty() {
            "cannot apply the file; nothing was changed"
        } else {
            "cannot apply the file; it was partly applied, so fix the error and apply it again"
        };
        let describe_problems = |problems| format!("{outcome}\n{}", list(self.file, problems));
        let describe_step = |step: &Step| {
            describe_problems(vec![Problem { line: step.line, message: format!("cannot {step}") }])
        };

        match stop {
            Stop::Agent(error) => error.context(outcome),
            Stop::Failure(Failure::Problems(problems)) => anyhow!(describe_problems(problems)),
            Stop::Failure(Failure::Refused(step)) => {
                self.error.expect("a failed step has an error").context(describe_step(&step))
            }
            Stop::Failure(Failure::Contested(step)) => {
                anyhow!("another client keeps changing it").context(describe_step(&step))
            }
        }
    }
}

/// Formats problems as compilers do, one `FILE:LINE: MESSAGE` on each line.
fn list(file: &Path, mut problems: Vec<Problem>) -> String {
    problems.sort();
    let lines = problems.into_iter().map(|Problem { line, message }| match line {
        Some(line) => format!("{}:{line}: {message}", file.display()),
        None => format!("{}: {message}", file.display()),
    });
    lines.collect::<Vec<_>>().join("\n")
}

impl Export {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let current = manifest::fetch(agent, &[]).await?;
        let text = manifest::write(&current);
        for existing in &current.0 {
            for name in manifest::overridden_denies(existing) {
                output::warn(format_args!(
                    "policy {name} of network {} blocks no container, because it lies wholly within \
                     an allow, so the file has it only as a comment, which keeps no host out",
                    existing.network.name
                ));
            }
        }

        // Warn if the output does not parse, because the API accepts a few values that the file's
        // syntax cannot express.
        if let Err(problems) = manifest::read(&text) {
            let problems = list(Path::new("output"), problems);
            output::warn(format_args!("edit these lines before you apply the file:\n{problems}"));
        }
        let table: toml::Table = text.parse()?;
        Ok(out.show(&table, |out| out.verbatim().write_all(text.as_bytes()))?)
    }
}

//! Carries out the planner's steps, which move data between hosts.
//!
//! An item is a volume or a path with data, and its place is the path at which containers mount it.
//! A move has these phases:
//!
//! 1. Stop the item's services, and copy the data to the destination's store, which is a directory
//!    for copies that are not in use.
//! 2. Fence the services: install an override that lets no host start them.
//! 3. Hand over: the source records that the destination's copy is now the current one. This
//!    commits the move.
//! 4. Retire the source's data, by moving it to the source's store.
//!
//! Each kind of step runs for all items before the next kind, so the items of a service are all
//! copied before any of them is handed over.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
};

use anyhow::{Context as _, bail, ensure};
use weft_executor::paths::dotted;
use weft_executor::protocol::{
    data::{
        Content, DigestData, OutlineData, ProbePaths, ReceiveData, RemovePlaceholder, Retire,
        SendData, VerifyCopy,
    },
    docker::{ContainerVerb, CreateVolume, RemoveVolume},
};
use weft_host::container::{naming::PROJECT, volumes::PLACEHOLDER};
use weft_model::NodeId;
use weft_terminal::{
    interrupt::{self, Shield},
    output::{self, join_with_and},
};

use super::{
    attachment::{create_parent, repair_volume},
    install,
    session::{LiveHost, Session, step},
};
use crate::deploy::{
    facts::{
        container::Container,
        records::{Copies, Incoming, Item, Slot},
    },
    plan::{
        data::{Transfer, inventory::Use, planner::Action, survey::Surveyed},
        deployment::Deployment,
        overrides::Phase,
        staging::Installation,
    },
    progress::{self, failed, report},
};

/// Copies each volume's or path's current data to its new hosts, and clears the destination paths.
/// If a step fails before any move may have been committed, restarts the stopped services on their
/// old hosts.
pub(crate) fn transfer(
    deployment: &Deployment<'_>,
    session: &mut Session<'_>,
) -> anyhow::Result<()> {
    let mut mover = Mover { deployment, outlines: BTreeMap::new(), has_committed: false };
    let (copying, committing): (Vec<_>, Vec<_>) = item_steps(deployment)
        .into_iter()
        .partition(|item_step| item_step.action < Action::HandOver(Slot::Place));

    mover.run_all(&copying, session).inspect_err(|_| restart_sources(deployment, session))?;

    let result = fence(deployment, session).and_then(|()| mover.run_all(&committing, session));
    if result.is_err() && !mover.has_committed && deployment.installation != Installation::Staged {
        let _shield = Shield::new();
        restart_sources(deployment, session);
        for host in session.hosts.values() {
            // Let the services start on their old hosts again. Ignore errors, because leaving them
            // blocked is safe, and the next deployment unblocks them.
            let _ = host.install_override(deployment.overrides.texts(Phase::Present));
        }
    }
    result
}

/// Installs the fenced override, so that a plain `up` cannot start the moving services on any host.
///
/// This host is fenced first. Otherwise, copying its directory by hand would lift the fence on
/// another host.
fn fence(deployment: &Deployment<'_>, session: &Session<'_>) -> anyhow::Result<()> {
    if deployment.release.data.items.iter().any(|surveyed| surveyed.plan.needs_fence()) {
        for id in session.fleet.ids() {
            let host = &session.hosts[&id];
            host.install_override(deployment.overrides.texts(Phase::Fenced))
                .with_context(|| failed(&host.name, "updating the override"))?;
        }
    }
    Ok(())
}

/// A step of one item's plan. Steps run in their sort order: by action, then by host.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct ItemStep {
    action: Action,
    host: NodeId,
    /// The index in the data plan's items.
    item: usize,
}

fn item_steps(deployment: &Deployment<'_>) -> BTreeSet<ItemStep> {
    let mut item_steps = BTreeSet::new();
    for (item, surveyed) in deployment.release.data.items.iter().enumerate() {
        item_steps.extend(surveyed.plan.steps.iter().map(|step| ItemStep {
            action: step.action,
            host: step.host,
            item,
        }));
    }
    item_steps
}

/// Identifies one item's volume or path on one host.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct PlaceId {
    item: usize,
    host: NodeId,
}

struct Mover<'a> {
    deployment: &'a Deployment<'a>,
    /// The outline of each item's data on a host, taken before it was copied or rejected. A
    /// later mismatch reveals writes that the move would lose.
    outlines: BTreeMap<PlaceId, String>,
    /// Whether a move may have been committed. Services must then not restart on their old hosts.
    has_committed: bool,
}

impl Mover<'_> {
    /// Runs `item_steps` in order. A host's record is saved once for each batch of steps with the same
    /// action.
    fn run_all(
        &mut self,
        item_steps: &[ItemStep],
        session: &mut Session<'_>,
    ) -> anyhow::Result<()> {
        for batch in item_steps.chunk_by(|a, b| a.action == b.action && a.host == b.host) {
            for item_step in batch {
                self.run(*item_step, session)?;
            }

            interrupt::check()?;
            let _shield = Shield::new();

            // Set this before saving, because a write that reports an error may still have happened.
            self.has_committed |= batch[0].action >= Action::HandOver(Slot::Place);
            let host = session.host_mut(batch[0].host);
            host.save_copies()
                .with_context(|| failed(&host.name, "recording where the data is"))?;
        }
        Ok(())
    }

    /// Carries out one step. The caller then saves the host's record.
    fn run(&mut self, item_step: ItemStep, session: &mut Session<'_>) -> anyhow::Result<()> {
        let deployment = self.deployment;
        let surveyed = &deployment.release.data.items[item_step.item];
        let item = &surveyed.item;
        let host = session.host_mut(item_step.host);

        match item_step.action {
            Action::Block => step(host, &format!("creating a placeholder for {item}"), |host| {
                block(deployment, host, item_step.item)
            })?,
            Action::Adopt(slot) => adopt(host, surveyed, slot),
            Action::Stop => stop(host, &surveyed.usage)?,
            Action::Reject(slot) => step(host, &format!("marking {item} as old"), |host| {
                self.give_up(host, item_step, slot)
            })?,
            Action::Receive { .. } => {
                let mut transfers = deployment.release.data.transfers().into_iter();
                let transfer = transfers.find(|transfer| {
                    transfer.to == item_step.host && transfer.item == item_step.item
                });
                self.receive(&transfer.expect("each such step has a transfer"), session)?;
            }
            Action::HandOver(slot) => {
                step(host, &format!("handing over {item}"), |host| {
                    self.give_up(host, item_step, slot)
                })?;
                host.copies_mut(item).handover = Some(deployment.release.facts.id.clone());
            }
            Action::Accept => host.copies_mut(item).adopt(Slot::Incoming),
            Action::Forget => host.copies_mut(item).current = false,
            Action::Retire => step(host, &format!("retiring {item}"), |host| {
                retire(deployment, host, item_step.item)
            })?,
            Action::Unblock => {
                step(host, &format!("removing the placeholder of {item}"), |host| {
                    unblock(host, surveyed)
                })?
            }
            Action::Open => {
                // A directory that weft has not retired may be missing with the current data.
                if host.copies_mut(item).outdated.is_some() {
                    repair_volume(host, surveyed)?;
                }
                host.copies_mut(item).adopt(Slot::Place);
                host.copies_mut(item).volume = None;
                host.copies_mut(item).filled = false;
            }
            // Attaching needs the new network, so `attach_all` does it later.
            Action::Attach => {}
        }
        Ok(())
    }

    /// Copies an item into the destination's store, verifies its checksum, and records it as
    /// incoming.
    fn receive(&mut self, transfer: &Transfer, session: &mut Session<'_>) -> anyhow::Result<()> {
        let surveyed = &self.deployment.release.data.items[transfer.item];
        let item = &surveyed.item;
        let source = &session.hosts[&transfer.from];
        let destination = &session.hosts[&transfer.to];
        let store = &surveyed.places[&transfer.to].probe.store;

        let activity = format!("copying {item} from {}", source.name);
        report(&destination.name, &activity);
        let mut meter = progress::meter(destination.name.clone(), transfer.bytes(session.fleet)?);
        let omitted = self
            .check_unchanged(source, transfer.item)
            .and_then(|_| {
                let send = SendData { path: transfer.path.clone() };
                source.connection.relay(
                    send,
                    destination.connection,
                    ReceiveData { store: store.clone() },
                    &mut meter,
                )
            })
            .with_context(|| failed(&destination.name, &activity))?;

        let activity = format!("verifying {item}");
        report(&destination.name, &activity);
        let path = self.deployment.store_path(transfer.item, transfer.to, "received");
        // The destination reads the source's digest only after computing its own, so both hosts
        // work at the same time.
        let mut send_digest = |input: &mut dyn Write| {
            let digest = source.call(DigestData { path: transfer.path.clone() });
            let digest = digest.with_context(|| failed(&source.name, &activity))?;
            Ok(writeln!(input, "{digest}")?)
        };
        destination
            .connection
            .call_with_input(
                VerifyCopy { store: store.clone(), copy: path.clone() },
                &mut send_digest,
            )
            .with_context(|| failed(&destination.name, &activity))?;
        if !omitted.is_empty() {
            output::warn(format_args!(
                "the copy of {item} on {} lacks attributes that its file system has rejected:\n{omitted}",
                destination.name
            ));
        }

        if let Item::ProjectPath(inside) = item {
            install::record_copied_data(
                self.deployment.release.facts,
                transfer,
                &dotted(inside),
                session,
            )?;
        }

        // Record the copy on the destination. It becomes current only with the source's handover.
        let Copies { file, filled, .. } = session.hosts[&transfer.from].copies[item];
        let copies = session.host_mut(transfer.to).copies_mut(item);
        copies.receive(Incoming {
            from: transfer.from,
            deployment: self.deployment.release.facts.id.clone(),
            path,
        });
        copies.file = file;
        copies.filled = filled;
        Ok(())
    }

    /// Marks the host's copy in `slot` as old. Fails if one of the item's services is running again
    /// or the data has changed since it was copied, because the new writes would be lost.
    fn give_up(
        &mut self,
        host: &mut LiveHost<'_>,
        item_step: ItemStep,
        slot: Slot,
    ) -> anyhow::Result<()> {
        let surveyed = &self.deployment.release.data.items[item_step.item];
        host.refresh()?;
        if let Some(container) =
            host.own_containers().find(|container| is_running_member(&surveyed.usage, container))
        {
            bail!(
                "something has started {} again; stop any unit or job that runs Compose there",
                container.name()
            );
        }

        let outline = self.check_unchanged(host, item_step.item)?;
        host.copies_mut(&surveyed.item).give_up(slot, outline);
        record_volume(host, surveyed);
        Ok(())
    }

    /// Returns the outline of the item's data on `host`. Fails if it has changed since the
    /// first call for that item and host.
    fn check_unchanged(&mut self, host: &LiveHost<'_>, item: usize) -> anyhow::Result<String> {
        let path = &self.deployment.release.data.items[item].places[&host.id].path;
        let outline = host.call(OutlineData { path: path.clone() })?;
        let first =
            self.outlines.entry(PlaceId { item, host: host.id }).or_insert_with(|| outline.clone());
        ensure!(
            *first == outline,
            "{path} has changed since it was copied; stop the program that writes it"
        );
        Ok(outline)
    }
}

/// Records the copy in `slot` as the host's current one.
fn adopt(host: &mut LiveHost<'_>, surveyed: &Surveyed, slot: Slot) {
    let item = &surveyed.item;
    host.copies_mut(item).adopt(slot);

    // Remember whether a data path has content, so that a later deployment notices if it is gone.
    if slot == Slot::Place && item.is_path() && surveyed.usage.is_essential {
        let is_filled = surveyed.situation.hosts[&host.id].content == Content::Filled;
        host.copies_mut(item).filled = is_filled;
    }
    record_volume(host, surveyed);
}

/// Records the name of an anonymous volume, so that it can be found once its container is removed.
fn record_volume(host: &mut LiveHost<'_>, surveyed: &Surveyed) {
    if matches!(surveyed.item, Item::Anonymous { .. }) {
        let volume = surveyed.places[&host.id].volume.clone();
        host.copies_mut(&surveyed.item).volume = volume;
    }
}

fn is_running_member(usage: &Use, container: &Container) -> bool {
    container.is_running() && usage.group.contains(container.service())
}

/// Stops the host's running containers of the services in the item's group.
fn stop(host: &mut LiveHost<'_>, usage: &Use) -> anyhow::Result<()> {
    let is_affected = |container: &Container| is_running_member(usage, container);
    let services = host.services_where(is_affected);
    if services.is_empty() {
        return Ok(());
    }
    step(host, &format!("stopping {}", join_with_and(&services)), |host| host.stop(&is_affected))?;

    for service in &host.services_where(Container::was_killed) & &services {
        output::warn(format_args!(
            "Docker has killed {service} on {}, because it did not stop in time, so it may not have \
             saved its data; give it a longer stop_grace_period",
            host.name
        ));
    }
    Ok(())
}

/// Starts the stopped services whose data is still current and in its place.
fn restart_sources(deployment: &Deployment<'_>, session: &mut Session<'_>) {
    let _shield = Shield::new();
    for host in session.hosts.values_mut() {
        let mut services = BTreeSet::new();
        for Surveyed { usage, plan, .. } in &deployment.release.data.items {
            if plan.has(host.id, |action| action == Action::Stop) {
                services.extend(
                    usage
                        .group
                        .intersection(&deployment.release.baseline.running)
                        .map(String::as_str),
                );
            }
        }
        services.retain(|service| deployment.overrides.present[*service].contains(&host.id));
        if services.is_empty() {
            continue;
        }

        let is_stopped =
            |container: &Container| services.contains(container.service()) && container.has_run();
        let restarted =
            step(host, &format!("starting {} again", join_with_and(&services)), |host| {
                host.recover()?;
                host.refresh()?;

                // Try twice. A container that joins another container's network namespace fails
                // to start until that other container is running.
                host.start(&is_stopped).or_else(|_| host.start(&is_stopped))
            });
        if let Err(error) = restarted {
            output::warn(format_args!("{error:#}"));
        }
    }
}

/// Moves the old data of the item at `index` from its place to the store. If the services leave the
/// host, a placeholder is left where possible, so that they cannot start there without their data.
fn retire(
    deployment: &Deployment<'_>,
    host: &mut LiveHost<'_>,
    index: usize,
) -> anyhow::Result<()> {
    let surveyed = &deployment.release.data.items[index];
    let place = &surveyed.places[&host.id];
    let observation = &surveyed.situation.hosts[&host.id];
    let needs_placeholder = observation.can_block && !surveyed.usage.after.contains(&host.id);
    remove_containers(host, surveyed)?;

    let path = deployment.store_path(index, host.id, "retired");
    host.copies_mut(&surveyed.item).retired.push(path.clone());
    host.save_copies()?;

    let leaves_placeholder = needs_placeholder && surveyed.item.is_path();
    host.call(Retire { place: place.path.clone(), copy: path.clone(), leaves_placeholder })?;
    if observation.content == Content::Filled {
        report(&host.name, &format!("the old copy is {path}"));
    }

    if let Some(volume) = &place.volume {
        host.call(RemoveVolume { name: volume.clone() })?;
    }
    if needs_placeholder && let Item::Volume(name) = &surveyed.item {
        create_placeholder(deployment, host, name)?;
    }
    Ok(())
}

/// Replaces the missing or empty volume or directory of the item at `index` with a placeholder.
fn block(deployment: &Deployment<'_>, host: &LiveHost<'_>, index: usize) -> anyhow::Result<()> {
    let surveyed = &deployment.release.data.items[index];
    let place = &surveyed.places[&host.id];

    // Look again, because the builds may have taken minutes. Docker itself refuses to remove a volume
    // that has got a container meanwhile.
    let paths = vec![place.path.clone()];
    let probes = host.call(ProbePaths { directory: host.directory.clone(), paths })?;
    let is_filled = probes.iter().any(|probe| probe.content == Content::Filled);
    ensure!(!is_filled, "something has written to it since the plan was made");

    let Item::Volume(name) = &surveyed.item else {
        create_parent(host, surveyed)?;
        let copy = deployment.store_path(index, host.id, "retired");
        return host.call(Retire { place: place.path.clone(), copy, leaves_placeholder: true });
    };
    if place.volume.is_some() {
        host.call(RemoveVolume { name: name.clone() })?;
    }
    create_placeholder(deployment, host, name)
}

/// Creates a volume named `name` that Docker cannot mount. It gets Compose's labels, so that `up`
/// accepts it without a warning.
fn create_placeholder(
    deployment: &Deployment<'_>,
    host: &LiveHost<'_>,
    name: &str,
) -> anyhow::Result<()> {
    let project = deployment.release.placement.layout.project;
    let (key, _) = project
        .volumes
        .iter()
        .find(|(_, volume)| volume.name == name)
        .context("the project lacks the volume")?;

    let labels = [(PROJECT, &project.name), ("com.docker.compose.volume", key)];
    let options = [("type", "none"), ("o", "bind"), ("device", PLACEHOLDER)];
    host.call(CreateVolume {
        name: name.into(),
        labels: labels.map(|(key, value)| (key.into(), value.clone())).into(),
        options: options.map(|(key, value)| (key.into(), value.into())).into(),
    })
}

/// Removes an item's placeholder, and the containers that mount it.
fn unblock(host: &mut LiveHost<'_>, surveyed: &Surveyed) -> anyhow::Result<()> {
    remove_containers(host, surveyed)?;
    let place = &surveyed.places[&host.id];
    match &place.volume {
        Some(volume) => host.call(RemoveVolume { name: volume.clone() }),
        None => host.call(RemovePlaceholder { place: place.path.clone() }),
    }
}

/// Removes the project's containers that mount the item, but not their anonymous volumes. Fails if
/// one of the containers is running.
fn remove_containers(host: &mut LiveHost<'_>, surveyed: &Surveyed) -> anyhow::Result<()> {
    let id = host.id;
    host.control(ContainerVerb::Remove, &|container| surveyed.is_mounted_by(id, container))
}

//! The hosts while a command changes them, each with its connection and its present state.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Deref, DerefMut},
    time::Duration,
};

use anyhow::{Context as _, bail};
use serde::Serialize;
use weft_executor::{
    Connection,
    protocol::{
        Call,
        compose::{ControlServices, Dependencies, Invocation, Recreate, ServiceVerb, Up},
        data::{ReadRecords, WriteRecord},
        docker::{ContainerVerb, ControlContainers, ListContainers},
        files::{FileText, Patch, PatchRecord, WriteFiles},
        system::{Lock, LockResult, Ping},
    },
};
use weft_model::NodeId;

use crate::deploy::{
    connections::{Connections, in_parallel},
    facts::{
        container::Container,
        fleet::Fleet,
        host::Host,
        records::{
            self, Built, DataRecord, DeploymentRecord, FilesRecord, KeptRecord, MountsRecord,
        },
        workspace::Workspace,
    },
    plan::overrides::Texts,
    progress::{failed, report},
};

/// The time for which a lost login waits for its lock, whose own lease may have to expire first.
const RECOVERY_LOCK_WAIT: Duration = Duration::from_secs(100);

pub(crate) struct Session<'a> {
    /// The hosts as they were observed.
    pub(crate) fleet: &'a Fleet,
    pub(crate) hosts: BTreeMap<NodeId, LiveHost<'a>>,
}

/// A host whose containers and records follow the command's changes.
pub(crate) struct LiveHost<'a> {
    state: Host,
    pub(crate) connection: &'a Connection,
    pub(crate) workspace: &'a Workspace,
}

impl<'a> Session<'a> {
    pub(crate) fn new(fleet: &'a Fleet, connections: &'a Connections) -> Self {
        let mut hosts = BTreeMap::new();
        for (&id, host) in &fleet.hosts {
            hosts.insert(
                id,
                LiveHost {
                    state: host.clone(),
                    connection: connections.to(id),
                    workspace: &fleet.workspace,
                },
            );
        }
        Self { fleet, hosts }
    }

    pub(crate) fn host_mut(&mut self, id: NodeId) -> &mut LiveHost<'a> {
        self.hosts.get_mut(&id).expect("steps name only connected hosts")
    }

    /// Runs a step on all hosts at the same time, and returns the first error.
    pub(crate) fn on_each(
        &mut self,
        run: impl Fn(&mut LiveHost<'a>) -> anyhow::Result<()> + Sync,
    ) -> anyhow::Result<()> {
        in_parallel(self.hosts.values_mut(), run).into_iter().collect()
    }

    /// Like [`Self::on_each`], but leaves out this host.
    pub(crate) fn on_others(
        &mut self,
        run: impl Fn(&mut LiveHost<'a>) -> anyhow::Result<()> + Sync,
    ) -> anyhow::Result<()> {
        let here = self.fleet.here;
        self.on_each(|host| if host.id == here { Ok(()) } else { run(host) })
    }

    /// Reads the project's containers on every host again.
    pub(crate) fn refresh(&mut self) -> anyhow::Result<()> {
        self.on_each(|host| {
            host.refresh().with_context(|| format!("cannot list the containers on {}", host.name))
        })
    }
}

impl LiveHost<'_> {
    pub(crate) fn call<C: Call>(&self, call: C) -> anyhow::Result<C::Response> {
        self.connection.call(call)
    }

    /// Reads the project's containers again.
    pub(crate) fn refresh(&mut self) -> anyhow::Result<()> {
        let present = Container::parse_all(
            self.call(ListContainers { project: Some(self.project.clone()) })?,
        )?;
        let Host { containers, project, .. } = &mut self.state;
        containers.retain(|container| container.project() != project);
        containers.extend(present);
        Ok(())
    }

    /// Logs in again if the connection is lost, in order to clean up. Fails, and changes nothing on
    /// the host from then on, if another deployment has begun while the lock was free.
    pub(crate) fn recover(&self) -> anyhow::Result<()> {
        if self.call(Ping).is_ok() {
            return Ok(());
        }

        self.connection.reopen()?;
        if !self.take_lock_again().unwrap_or(false) {
            self.connection.close();
            bail!("the lock was lost, and another deployment may have changed the host");
        }
        Ok(())
    }

    /// Stops those of the project's containers that pass `test`. Compose stops the services with hooks,
    /// which Docker knows nothing of.
    pub(crate) fn stop(&mut self, test: &dyn Fn(&Container) -> bool) -> anyhow::Result<()> {
        let is_selected = |container: &Container| container.is_running() && test(container);
        let hooked = self.hooked_services(&is_selected);
        if !hooked.is_empty() {
            self.control_services(ServiceVerb::Stop, hooked)?;
            self.refresh()?;
        }
        self.control(ContainerVerb::Stop, &is_selected)
    }

    /// Starts those of the project's containers that pass `test`.
    pub(crate) fn start(&mut self, test: &dyn Fn(&Container) -> bool) -> anyhow::Result<()> {
        let is_selected = |container: &Container| !container.is_running() && test(container);
        let hooked = self.hooked_services(&is_selected);
        self.control(ContainerVerb::Start, &is_selected)?;

        // Only a restart runs the hooks and nothing else. Compose's `start` would wait for the
        // dependencies on other hosts, and its `up` could replace a network.
        if !hooked.is_empty() {
            self.control_services(ServiceVerb::Restart, hooked)?;
        }
        Ok(())
    }

    /// Stops and removes those of the project's containers that pass `test`. Their volumes stay.
    pub(crate) fn remove(&mut self, test: &dyn Fn(&Container) -> bool) -> anyhow::Result<()> {
        self.refresh()?;
        self.stop(test)?;
        self.control(ContainerVerb::Remove, test)
    }

    /// Runs a Compose command on the containers that `services` already have.
    pub(crate) fn control_services(
        &self,
        verb: ServiceVerb,
        services: Vec<String>,
    ) -> anyhow::Result<()> {
        let invocation =
            Invocation { files: self.workspace.originals.clone(), ..self.plain_invocation() };
        self.call(ControlServices { invocation, verb, services })
    }

    /// Selects the project as the operator would in its directory.
    pub(crate) fn plain_invocation(&self) -> Invocation {
        self.invocation(self.workspace)
    }

    /// Selects the project's own files, followed by the override `name`.
    pub(crate) fn invocation_with(&self, name: &str) -> Invocation {
        Invocation { files: self.workspace.files_with(name), ..self.plain_invocation() }
    }

    /// Creates the containers of `services` without starting them.
    pub(crate) fn create(
        &mut self,
        invocation: Invocation,
        services: &BTreeSet<String>,
        recreate: Recreate,
    ) -> anyhow::Result<()> {
        let services = services.iter().cloned().collect();
        self.call(Up {
            invocation,
            services,
            dependencies: Dependencies::Omitted,
            recreate,
            starts: false,
            is_quiet: false,
        })?;
        self.refresh()
    }

    /// Installs the override's two files. The included one comes first, so that the other always loads.
    pub(crate) fn install_override(&self, texts: &Texts) -> anyhow::Result<()> {
        let files = vec![
            FileText {
                path: self.path(&self.workspace.selection_name),
                text: texts.selection.clone(),
            },
            FileText {
                path: self.path(&self.workspace.override_name),
                text: texts.override_file.clone(),
            },
        ];
        self.call(WriteFiles { files })
    }

    /// Writes the data record if it has changed.
    pub(crate) fn save_copies(&mut self) -> anyhow::Result<()> {
        let record = DataRecord::new(&self.copies);
        if record != self.recorded_copies {
            self.write_record(records::DATA, &record)?;
            self.recorded_copies = record;
        }
        Ok(())
    }

    /// Applies `change` to the deployment record, and writes it if it differs.
    pub(crate) fn update_deployment(
        &mut self,
        change: impl FnOnce(&mut DeploymentRecord),
    ) -> anyhow::Result<()> {
        let mut record = self.deployment.clone();
        change(&mut record);
        if record != self.deployment {
            self.write_record(records::DEPLOYMENT, &record)?;
            self.deployment = record;
        }
        Ok(())
    }

    pub(crate) fn save_files(&mut self, files: FilesRecord) -> anyhow::Result<()> {
        if files == self.files {
            return Ok(());
        }

        // A patch does not fit a record that another release has written in another form.
        let old = serde_json::to_string(&self.files)?;
        let json = serde_json::to_string(&files)?;
        let is_patched = old.len() > FilesRecord::SMALL_BYTES
            && self.call(PatchRecord { patch: Patch::between(&old, &json) })?;
        if !is_patched {
            self.call(WriteRecord { name: records::FILES.into(), json })?;
        }
        self.files = files;
        Ok(())
    }

    pub(crate) fn save_built(&mut self, tag: &str, built: Built) -> anyhow::Result<()> {
        if self.images.built.insert(tag.into(), built.clone()) != Some(built) {
            self.write_record(records::IMAGES, &self.images)?;
        }
        Ok(())
    }

    pub(crate) fn save_kept(&mut self, kept: KeptRecord) -> anyhow::Result<()> {
        if kept != self.kept {
            self.write_record(records::KEPT, &kept)?;
            self.kept = kept;
        }
        Ok(())
    }

    pub(crate) fn save_mounts(&mut self, mounts: MountsRecord) -> anyhow::Result<()> {
        if mounts != self.mounts {
            self.write_record(records::MOUNTS, &mounts)?;
            self.mounts = mounts;
        }
        Ok(())
    }

    fn write_record(&self, name: &str, record: &impl Serialize) -> anyhow::Result<()> {
        self.call(WriteRecord { name: name.into(), json: serde_json::to_string(record)? })
    }

    /// Returns whether the new login has the lock, and no other deployment has begun.
    fn take_lock_again(&self) -> anyhow::Result<bool> {
        if !matches!(self.call(Lock { wait: RECOVERY_LOCK_WAIT })?, LockResult::Acquired) {
            return Ok(false);
        }
        let text =
            self.call(ReadRecords { names: vec![records::DEPLOYMENT.into()] })?.pop().flatten();
        let stored: DeploymentRecord =
            serde_json::from_str(&text.context("the record is missing")?)?;
        Ok(stored.revision == self.deployment.revision)
    }

    fn hooked_services(&self, test: &dyn Fn(&Container) -> bool) -> Vec<String> {
        self.services_where(test).intersection(&self.workspace.hooked_services).cloned().collect()
    }

    /// Applies `verb` to the project's containers that pass `test`. Removing one fails while it runs,
    /// and keeps its volumes.
    pub(super) fn control(
        &mut self,
        verb: ContainerVerb,
        test: &dyn Fn(&Container) -> bool,
    ) -> anyhow::Result<()> {
        let selected = self.own_containers().filter(|container| test(container));
        let names: Vec<_> = selected.map(|container| container.name().into()).collect();
        if !names.is_empty() {
            self.call(ControlContainers { verb, names })?;
            self.refresh()?;
        }
        Ok(())
    }
}

impl Deref for LiveHost<'_> {
    type Target = Host;

    fn deref(&self) -> &Host {
        &self.state
    }
}

impl DerefMut for LiveHost<'_> {
    fn deref_mut(&mut self) -> &mut Host {
        &mut self.state
    }
}

/// Runs one step on a host. `activity` reads like "stopping db".
pub(crate) fn step<'a, T>(
    host: &mut LiveHost<'a>,
    activity: &str,
    run: impl FnOnce(&mut LiveHost<'a>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    report(&host.name, activity);
    run(host).with_context(|| failed(&host.name, activity))
}

//! Locates the services' data on the hosts.
//!
//! An item is a volume or a path with data, and its place is the path at which containers mount it.

mod sharing;

use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt as _, path::Path};

use anyhow::Context as _;
use weft_executor::{
    Connection,
    paths::dotted,
    protocol::data::{Content, MeasureData, OutlineData, ProbePaths},
    tree::{self, Visit},
};

use crate::{
    deploy::{
        connections::Connections,
        facts::{
            container::Container,
            data::{DataFacts, DataPath},
            fleet::Fleet,
            host::{Host, Readings},
            records::Item,
        },
        plan::data::{
            DataPlan, Transfer, choices,
            classes::Classes,
            inventory,
            survey::{self, Surveyed},
        },
    },
    place::placement::Placement,
    read::{git::Git, own_file::file_name, record::Nodes},
};

pub(super) struct Locator<'a> {
    pub(super) placement: &'a Placement<'a>,
    pub(super) git: Option<&'a Git>,
    pub(super) is_dry_run: bool,
}

impl Locator<'_> {
    /// Adds the probes of all items to the hosts, and returns the other facts about the data.
    pub(super) fn locate(
        &self,
        fleet: &mut Fleet,
        connections: &Connections,
    ) -> anyhow::Result<DataFacts> {
        let mut facts = DataFacts {
            answers: read_answers(&fleet.workspace.directory)?,
            lacks_git: self.git.is_none(),
            ..DataFacts::default()
        };
        if let Some(git) = self.git {
            let classes = Classes::new(self.placement.layout, &fleet.workspace)?;
            facts.tracked = classes.undeclared.iter().flat_map(|path| git.files_in(path)).collect();
        }

        let items: Vec<_> = inventory::list(self.placement, fleet)?.into_keys().collect();
        let readings = connections.read_each(
            fleet.hosts.values(),
            "the state of the data",
            |host, connection| read_items(fleet, host, connection, &items),
        )?;
        fleet.set_readings(readings);
        for host in fleet.hosts.values_mut() {
            items.iter().try_for_each(|item| survey::reconcile(host, item))?;
        }

        for surveyed in survey::survey(self.placement, fleet, &facts)? {
            if surveyed.item.is_path() {
                facts
                    .paths
                    .insert(surveyed.item.clone(), self.read_path(&surveyed, fleet, connections)?);
            }
        }
        Ok(facts)
    }

    fn read_path(
        &self,
        surveyed: &Surveyed,
        fleet: &Fleet,
        connections: &Connections,
    ) -> anyhow::Result<DataPath> {
        let item = &surveyed.item;
        let test = if self.is_dry_run {
            sharing::hosts_with_same_inode
        } else {
            sharing::hosts_that_see_marker
        };
        Ok(DataPath {
            shared_by: sharing::find(surveyed, connections, test)
                .with_context(|| format!("cannot test whether hosts share {item}"))?,
            clean_checkouts: self.clean_checkouts(item, fleet)?,
            other_checkout: other_checkout(item, fleet.local()),
        })
    }

    /// Returns this host if `item` has exactly Git's files here, such as a `.gitkeep`.
    fn clean_checkouts(&self, item: &Item, fleet: &Fleet) -> anyhow::Result<Nodes> {
        let Item::ProjectPath(path) = item else { return Ok(Nodes::new()) };
        let Some(git) = self.git else { return Ok(Nodes::new()) };

        let path = dotted(path);
        let root = &fleet.workspace.directory;
        let mut is_clean =
            git.tracks(&path) && git.clean_files(&path)? == git.files_in(&path).collect();

        // Git cannot track an empty directory, and Docker creates one for each nested mount.
        tree::walk(root, &path, &mut |entry| {
            is_clean &= git.tracks(entry) || root.join(entry).read_dir().is_ok();
            if is_clean { Visit::Include } else { Visit::Skip }
        })?;
        Ok(if is_clean { [fleet.here].into() } else { Nodes::new() })
    }
}

/// Adds the probes of those `paths` that `readings` lacks.
pub(super) fn probe(
    host: &Host,
    connection: &Connection,
    mut paths: Vec<String>,
    readings: &mut Readings,
) -> anyhow::Result<()> {
    paths.retain(|path| !readings.probes.contains_key(path));
    paths.sort();
    paths.dedup();
    if !paths.is_empty() {
        let probes = connection
            .call(ProbePaths { directory: host.directory.clone(), paths: paths.clone() })?;
        readings.probes.extend(paths.into_iter().zip(probes));
    }
    Ok(())
}

/// Returns the size of each path whose data `host` sends.
pub(super) fn measure(
    data: &DataPlan,
    host: &Host,
    connection: &Connection,
) -> anyhow::Result<BTreeMap<String, u64>> {
    let mut sizes = BTreeMap::new();
    for Transfer { path, .. } in
        data.transfers().into_iter().filter(|transfer| transfer.from == host.id)
    {
        let bytes = connection
            .call(MeasureData { path: path.clone() })
            .with_context(|| format!("cannot measure {path}"))?;
        sizes.insert(path, bytes);
    }
    Ok(sizes)
}

fn read_items(
    fleet: &Fleet,
    host: &Host,
    connection: &Connection,
    items: &[Item],
) -> anyhow::Result<Readings> {
    let mut paths = vec![host.directory.clone()];
    paths.extend(items.iter().flat_map(|item| survey::paths_of(host, item)));
    // A path that was data on any host may be missing here.
    if host.id == fleet.here {
        for item in fleet.hosts.values().flat_map(|other| other.copies.keys()) {
            if let Item::ProjectPath(path) = item {
                paths.push(host.path(path));
            }
        }
    }
    let mut readings = host.readings.clone();
    probe(host, connection, paths, &mut readings)?;

    for item in items {
        let path = survey::locate(host, item).path;
        let was_given_up = host.copies.get(item).is_some_and(|copies| copies.outdated.is_some());
        if was_given_up && readings.probes[&path].content == Content::Filled {
            let outline = connection.call(OutlineData { path: path.clone() })?;
            readings.outlines.insert(path, outline);
        }
    }
    Ok(readings)
}

fn read_answers(directory: &Path) -> anyhow::Result<BTreeMap<String, i64>> {
    let mut answers = BTreeMap::new();
    for entry in
        fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?
    {
        let entry = entry?;
        let name = file_name(&entry.path());
        if name.starts_with(choices::PREFIX) {
            let metadata = entry.metadata()?;
            answers.insert(name, metadata.mtime() * 1_000_000_000 + metadata.mtime_nsec());
        }
    }
    Ok(answers)
}

/// Returns another directory on this host that the project uses, and that has its own `item`.
fn other_checkout(item: &Item, here: &Host) -> Option<String> {
    let Item::ProjectPath(path) = item else { return None };
    let own = Path::new(&here.path(path)).canonicalize().ok();

    let in_use = here.own_containers().map(Container::directory);
    let mut directories = in_use.chain(here.deployment.directory.as_deref());
    let has_own_copy = |directory: &&str| {
        Path::new(directory).join(path).canonicalize().is_ok_and(|other| Some(other) != own)
    };
    directories.find(has_own_copy).map(Into::into)
}

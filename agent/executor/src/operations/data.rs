//! Carries out the [data requests](crate::protocol::data), all as root.

mod archive;
mod marker;
mod places;
mod probe;
mod checksums;
mod records;
mod attributes;
mod directories;
mod mounts;
mod entries;

use std::path::{Path, PathBuf};

use self::probe::Stores;
use super::{Account, Operation, step::Step};
use crate::protocol::data::{
    Attach, DigestData, Marker, MeasureData, OutlineData, PeekRecord, Probe, ProbePaths, ReadInode,
    ReadRecords, ReceiveData, RemovePlaceholder, RepairVolume, Retire, SendData, VerifyCopy,
    WriteRecord,
};

/// Returns the project's store for `path`: a directory that only root may enter, and to which the
/// path can be renamed. Neither has to exist.
pub(super) fn store_for(project: &str, path: &Path) -> anyhow::Result<PathBuf> {
    let store = Stores::read(project)?.store_for(path)?;
    directories::refuse_linked_store(&store)?;
    Ok(store)
}

impl Operation for ReadRecords {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Vec<Option<String>>> {
        let directory = records::directory(&step.host.project);
        self.names.iter().map(|name| records::read(&directory, name)).collect()
    }
}

impl Operation for PeekRecord {
    const ACCOUNT: Account<'static> = Account::ConcurrentRoot;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Option<String>> {
        records::read(&records::directory(&step.host.project), &self.name)
    }
}

impl Operation for WriteRecord {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        records::write(&records::directory(&step.host.project), &self.name, &self.json)
    }
}

impl Operation for ProbePaths {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Vec<Probe>> {
        let stores = Stores::read(&step.host.project)?;
        let directory = Path::new(&self.directory);
        self.paths.iter().map(|path| stores.probe(directory, Path::new(path))).collect()
    }
}

impl Operation for MeasureData {
    const ACCOUNT: Account<'static> = Account::Root;
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<u64> {
        probe::measure(step.host, Path::new(&self.path))
    }
}

impl Operation for OutlineData {
    const ACCOUNT: Account<'static> = Account::Root;
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<String> {
        checksums::outline(step.host, Path::new(&self.path))
    }
}

impl Operation for DigestData {
    const ACCOUNT: Account<'static> = Account::Root;
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<String> {
        checksums::digest(step.host, Path::new(&self.path))
    }
}

impl Operation for SendData {
    const ACCOUNT: Account<'static> = Account::Root;
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        archive::send(step.host, Path::new(&self.path), step.output)
    }
}

impl Operation for ReceiveData {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<String> {
        archive::receive(step.host, Path::new(&self.store), step.input)
    }
}

impl Operation for VerifyCopy {
    const ACCOUNT: Account<'static> = Account::Root;
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        archive::verify(step.host, Path::new(&self.store), Path::new(&self.copy), step.input)
    }
}

impl Operation for Retire {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        let place = Path::new(&self.place);
        places::retire(place, Path::new(&self.copy))?;
        if self.leaves_placeholder {
            places::put_placeholder(step.host, place)?;
        }
        Ok(())
    }
}

impl Operation for RemovePlaceholder {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<()> {
        places::remove_placeholder(Path::new(&self.place))
    }
}

impl Operation for RepairVolume {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<()> {
        places::repair_volume(Path::new(&self.place))
    }
}

impl Operation for Attach {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        let place = Path::new(&self.place);
        let copy = Path::new(&self.copy);
        let real = mounts::resolve(place)?;
        crate::ancestors::create(directories::parent_of(&real)?, &self.parent_modes)?;

        match &self.aside {
            Some(aside) => places::attach_volume(step.host, place, copy, Path::new(aside)),
            None => places::attach(step.host, place, copy),
        }
    }
}

impl Operation for ReadInode {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<String> {
        marker::inode(Path::new(&self.path))
    }
}

impl Operation for Marker {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<bool> {
        marker::apply(self.verb, Path::new(&self.place), &self.name)
    }
}

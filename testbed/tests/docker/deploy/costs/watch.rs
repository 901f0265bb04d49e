//! Watches directories with inotify. Unlike the counters of a process, that also sees the containers
//! and daemons that act for it, and the files that it maps into memory.

use std::{
    collections::BTreeMap,
    fs,
    mem::MaybeUninit,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use anyhow::ensure;
use rustix::{
    fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags},
    io::Errno,
};

/// Returns a file below `roots` for each time that it was opened during `action`.
pub(super) fn opened_files(
    roots: &[PathBuf],
    action: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Vec<PathBuf>> {
    // Watch closes too, because inotify merges identical consecutive events.
    let watch = Watch::start(roots, WatchFlags::OPEN | WatchFlags::CLOSE_NOWRITE)?;
    action()?;

    let mut events = watch.events()?;
    events.retain(|event| event.flags == ReadFlags::OPEN);
    Ok(events.into_iter().map(|event| event.path).collect())
}

/// Returns the paths below `roots` that were created, changed or removed during `action`.
pub(super) fn written_paths(
    roots: &[PathBuf],
    action: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Vec<PathBuf>> {
    let writes = WatchFlags::CREATE | WatchFlags::MODIFY | WatchFlags::MOVE | WatchFlags::DELETE;
    let watch = Watch::start(roots, writes)?;
    action()?;

    let mut paths: Vec<_> = watch.events()?.into_iter().map(|event| event.path).collect();
    paths.sort();
    paths.dedup();
    Ok(paths)
}

struct Watch {
    inotify: OwnedFd,
    /// The directory of each watch descriptor.
    directories: BTreeMap<i32, PathBuf>,
}

struct Event {
    path: PathBuf,
    flags: ReadFlags,
}

impl Watch {
    fn start(roots: &[PathBuf], flags: WatchFlags) -> anyhow::Result<Self> {
        let inotify = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        let mut watch = Self { inotify, directories: BTreeMap::new() };
        roots.iter().try_for_each(|root| watch.add_tree(root, flags))?;
        Ok(watch)
    }

    fn add_tree(&mut self, directory: &Path, flags: WatchFlags) -> anyhow::Result<()> {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                self.add_tree(&entry.path(), flags)?;
            }
        }

        let descriptor = inotify::add_watch(&self.inotify, directory, flags)?;
        self.directories.insert(descriptor, directory.into());
        Ok(())
    }

    fn events(&self) -> anyhow::Result<Vec<Event>> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);

        let mut events = Vec::new();
        loop {
            let event = match reader.next() {
                Err(Errno::AGAIN) => return Ok(events),
                result => result?,
            };
            let flags = event.events();
            ensure!(!flags.contains(ReadFlags::QUEUE_OVERFLOW), "inotify has lost events");

            if let Some(name) = event.file_name() {
                let path = self.directories[&event.wd()].join(name.to_str()?);
                events.push(Event { path, flags });
            }
        }
    }
}

//! The project's files on a modelled host.

use std::{
    fs::{self, Permissions},
    io::Read as _,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use weft_executor::{
    paths::{Paths, dotted, normalise, text_checksum},
    protocol::{
        Request,
        files::{
            Abridged, DescribeFiles, Description, InstallFiles, InstallStep, ListFiles, RECORD,
            Stamp, TextFile, Versions,
        },
    },
    tree::{Content, Entry, Owner, Tree},
};

use super::{Exchange, Extent, Host, LOGIN, Response, SECOND, STORE, data::Data, respond};
use crate::deploy::facts::records::FilesRecord;

const FILE_MODE: u32 = 0o644;
const DIRECTORY_MODE: u32 = 0o755;

#[derive(Clone, Debug)]
pub(crate) struct File {
    /// `None` for a directory.
    pub(crate) text: Option<String>,
    pub(crate) mode: u32,
    owner: Owner,
    created: i64,
    pub(crate) changed: i64,
}

impl Host {
    pub(super) fn read_files(&self, request: &Request) -> Option<Response> {
        Some(match request {
            Request::FindDirectory(request) => respond(request.candidates.first()),
            Request::ReadFiles(request) => {
                respond(Vec::from_iter(request.paths.iter().map(|path| self.text_file(path))))
            }
            Request::DescribeFiles(request) => self.describe(request).and_then(respond),
            Request::ListFiles(request) => respond(self.list(request)),
            Request::StampFiles(request) => {
                respond(Vec::from_iter(request.paths.iter().map(|path| self.stamp(path))))
            }
            // The index only saves time.
            Request::SaveIndex(_) => respond(()),
            _ => return None,
        })
    }

    pub(super) fn change_files(
        &mut self,
        request: &Request,
        exchange: &Exchange<'_>,
    ) -> Option<Response> {
        match request {
            Request::WriteFiles(request) => {
                let count = if exchange.extent == Extent::Part { 1 } else { usize::MAX };
                for file in request.files.iter().take(count) {
                    if self.text(&file.path) != Some(&file.text) {
                        self.replace_file(&file.path, &file.text);
                    }
                }
            }
            Request::RemoveFiles(request) => {
                request.paths.iter().for_each(|path| self.remove_file(path));
            }
            Request::CreateDirectory(request) => self.create_directory(Path::new(&request.path)),
            Request::InstallFiles(request) => {
                return Some(self.install(request, exchange).and_then(respond));
            }
            _ => return None,
        }
        Some(respond(()))
    }

    /// Returns a file or directory. A relative `path` is in the project's directory.
    pub(crate) fn file(&self, path: impl AsRef<Path>) -> Option<&File> {
        self.files.get(&self.directory.join(path))
    }

    pub(crate) fn text(&self, path: impl AsRef<Path>) -> Option<&String> {
        self.file(path)?.text.as_ref()
    }

    /// Writes a file as an editor does that keeps the inode.
    pub(crate) fn overwrite_file(&mut self, path: &Path, text: &str) {
        let created = self.file(path).map_or(self.now, |file| file.created);
        self.replace_file(path, text).created = created;
    }

    pub(crate) fn replace_file(&mut self, path: impl AsRef<Path>, text: &str) -> &mut File {
        let path = normalise(&self.directory.join(path));
        self.create_directory(path.parent().unwrap());

        let file = File { text: Some(text.into()), mode: FILE_MODE, ..self.new_directory() };
        self.write_to_disk(&path, &file);
        self.files.entry(path).insert_entry(file).into_mut()
    }

    /// Makes the directory on disk equal to the modelled one.
    pub(crate) fn restore_disk(&self) {
        fs::remove_dir_all(&self.directory).unwrap();
        for (path, file) in &self.files {
            self.write_to_disk(path, file);
        }
    }

    fn create_directory(&mut self, path: &Path) {
        if path.starts_with(&self.directory) && !self.files.contains_key(path) {
            self.create_directory(path.parent().unwrap());
            let directory = self.new_directory();
            self.write_to_disk(path, &directory);
            self.files.insert(path.into(), directory);
        }
    }

    fn new_directory(&self) -> File {
        File {
            text: None,
            mode: DIRECTORY_MODE,
            owner: LOGIN,
            created: self.now,
            changed: self.now,
        }
    }

    pub(crate) fn remove_file(&mut self, path: impl AsRef<Path>) {
        let path = self.directory.join(path);
        if self.files.remove(&path).is_some() && self.is_on_disk {
            fs::remove_file(path).unwrap();
        }
    }

    fn write_to_disk(&self, path: &Path, file: &File) {
        if self.is_on_disk {
            match &file.text {
                Some(text) => fs::write(path, text).unwrap(),
                None => fs::create_dir_all(path).unwrap(),
            }
            fs::set_permissions(path, Permissions::from_mode(file.mode)).unwrap();
        }
    }

    fn text_file(&self, path: &str) -> Option<TextFile> {
        let file = self.file(path)?;
        Some(TextFile { modified: file.changed / SECOND, text: file.text.clone()? })
    }

    fn stamp(&self, path: &Path) -> Option<Stamp> {
        let File { text, created, changed, .. } = self.file(path)?;
        Some(Stamp {
            checksum: text_checksum(text.as_ref()?),
            created: *created,
            changed: *changed,
        })
    }

    fn describe(&self, request: &DescribeFiles) -> anyhow::Result<Description> {
        let mut recorded = Versions::new();
        if request.recorded.is_some() {
            recorded = serde_json::from_str::<FilesRecord>(&self.records[RECORD])?.versions;
        }
        let paths: Paths = request.paths.iter().chain(recorded.keys()).collect();

        let mut tree = Tree::new();
        for path in &paths {
            tree.extend(self.entry(path).map(|entry| (path.clone(), entry)));
        }

        Ok(Description { entries: Abridged::new(tree, &recorded), store: STORE.into() })
    }

    fn list(&self, request: &ListFiles) -> Paths {
        let files = self.files.iter().filter(|(_, file)| file.text.is_some());
        let inside = files.filter_map(|(path, _)| path.strip_prefix(&self.directory).ok());
        let mut paths: Paths = inside.map(dotted).collect();
        paths.retain(|path| request.paths.covers(path) && !request.skipped.covers(path));
        paths
    }

    fn entry(&self, path: &Path) -> Option<Entry> {
        if self.data_in_project(path).is_some_and(|data| *data != Data::Placeholder) {
            return Some(Entry { mode: DIRECTORY_MODE, ..Entry::default() });
        }

        let File { text, mode, owner, changed, .. } = self.file(path)?;
        Some(Entry {
            content: text.as_deref().map(text_checksum).map_or(Content::Directory, Content::File),
            mode: *mode,
            owner: *owner,
            modified: changed / SECOND,
            bytes: text.as_ref().map_or(0, String::len) as u64,
            ..Entry::default()
        })
    }

    fn data_in_project(&self, path: &Path) -> Option<&Data> {
        self.data.get(normalise(&self.directory.join(path)).to_str()?)
    }

    fn install(&mut self, request: &InstallFiles, exchange: &Exchange<'_>) -> anyhow::Result<()> {
        for step in &request.steps {
            let path = normalise(&self.directory.join(step.path()));
            match step {
                InstallStep::CreateDirectory { mode, owner, .. }
                | InstallStep::Adjust { mode, owner, .. } => {
                    self.create_directory(&path);
                    let file = self.files.get_mut(&path).context("the file is missing")?;
                    file.mode = *mode;
                    file.owner = *owner;
                }
                InstallStep::Remove(_) => self.remove_file(path),
                // The model has no store.
                InstallStep::Preserve(_) => {}
                _ => panic!("add this step to simulation/host/files.rs: {step:?}"),
            }
        }

        let count = if exchange.extent == Extent::Part { 1 } else { usize::MAX };
        for member in tar::Archive::new(exchange.input).entries()?.take(count) {
            let mut member = member?;
            let mut text = String::new();
            member.read_to_string(&mut text)?;

            let header = member.header();
            let file = self.replace_file(PathBuf::from(member.path()?), &text);
            file.mode = header.mode()?;
            file.owner = Owner { uid: header.uid()?.try_into()?, gid: header.gid()?.try_into()? };
        }
        Ok(())
    }
}

//! Decides from the project's declarations alone which of its paths are files, and which are data.
//!
//! | A mounted path | Is |
//! |---|---|
//! | That no service can write, or that Compose reads | Files |
//! | Under `files` in `x-weft` | Files, without what Git ignores |
//! | Under `data`, or any other that a service can write | Data, with everything below it |
//!
//! The project's directory and its parents are never data.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use weft_executor::paths::{Paths, dotted};

use crate::{
    deploy::facts::{views::mounted_path, workspace::Workspace},
    place::layout::Layout,
    read::declarations::Declarations,
};

/// The paths in the project's directory that services can write. Any other path is files.
#[derive(Default)]
pub(crate) struct Classes {
    /// The mounted paths that are declared as files.
    pub(crate) files: Paths,
    /// The paths with data, also by the names that their symbolic links give them.
    pub(crate) data: Paths,
    pub(crate) declared_data: Paths,
    /// The declared data that services reach only through a mount of a directory above it. The
    /// mounts of dormant services do not count.
    pub(crate) inner_data: Paths,
    /// The mounted paths that are data only because they lack a declaration.
    pub(crate) undeclared: Paths,
    /// The writable paths without a declaration that Compose reads.
    pub(crate) writable_inputs: Paths,
}

impl Classes {
    /// Fails if a declaration would have no effect.
    pub(crate) fn new(layout: &Layout<'_>, workspace: &Workspace) -> anyhow::Result<Self> {
        let declarations = Declarations::read(layout.project, &workspace.directory)?;
        let declared_data = inside(&declarations.data, workspace)?;
        let mut classes = Self {
            files: inside(&declarations.files, workspace)?,
            data: declared_data.clone(),
            declared_data,
            ..Self::default()
        };

        let mut inputs = workspace.inputs.clone();
        inputs.extend(workspace.compose_inputs().map(dotted));
        if let Some(input) = inputs.iter().find(|input| classes.declared_data.covers(input)) {
            bail!(
                "every host needs {}, which Compose reads, but x-weft declares it as data; move that \
                 file out of the data, or list the mount under files instead",
                input.display()
            );
        }

        let mut writable = Paths::default();
        for source in layout.project.writable_paths() {
            if workspace.is_enclosed_by(Path::new(source)) {
                writable.insert(dotted(""));
                continue;
            }

            let path = workspace.inside(Path::new(source));
            writable.extend(path.clone());
            match path {
                Some(path) if classes.files.contains(&path) => continue,
                Some(path) if inputs.contains(&path) => {
                    classes.writable_inputs.insert(path);
                    continue;
                }
                Some(path) if !classes.declared_data.covers(&path) => {
                    classes.undeclared.insert(path);
                }
                Some(_) | None => {}
            }
            let names = layout.state.names_of(source);
            classes.data.extend(names.filter_map(|name| workspace.inside(name)));
        }

        let direct = written_by_active(layout, workspace);
        let is_inner = |path: &&PathBuf| {
            !direct.contains(path) && path.parent().is_some_and(|parent| writable.covers(parent))
        };
        classes.inner_data = classes.declared_data.iter().filter(is_inner).collect();

        classes.check_files(layout, workspace)?;
        if let Some(path) = classes.declared_data.iter().find(|path| !writable.covers(path)) {
            bail!(
                "x-weft lists {} under data, but no service can write it; list the path that a \
                 service mounts without :ro, or remove the entry",
                path.display()
            );
        }
        Ok(classes)
    }

    fn check_files(&self, layout: &Layout<'_>, workspace: &Workspace) -> anyhow::Result<()> {
        let project = layout.project;
        let mounts = project.services.values().flat_map(|service| &service.volumes);
        let mounted: Paths =
            mounts.filter_map(|mount| workspace.inside(mounted_path(project, mount)?)).collect();

        for path in &self.files {
            ensure!(
                mounted.contains(path),
                "x-weft lists {} under files, but no service mounts it; list the path that a service \
                 mounts, or remove the entry",
                path.display()
            );
            if let Some(data) = path.ancestors().find(|ancestor| self.data.contains(ancestor)) {
                bail!(
                    "x-weft lists {} under files, but all of {} is data; list that only under files, \
                     or remove the entry",
                    path.display(),
                    data.display()
                );
            }
        }
        Ok(())
    }
}

/// Returns the paths in the project that a service mounts without `:ro`, unless it is dormant.
fn written_by_active(layout: &Layout<'_>, workspace: &Workspace) -> Paths {
    let project = layout.project;
    let dormant = layout.state.dormant(project);
    let active = project.services().filter(|(name, _)| !dormant.contains(name));
    let mounts = active.flat_map(|(_, service)| service.writable_mounts());
    mounts.filter_map(|mount| workspace.inside(mounted_path(project, mount)?)).collect()
}

/// Returns the declared `paths` in the form `./PATH`.
fn inside(paths: &Paths, workspace: &Workspace) -> anyhow::Result<Paths> {
    let below = |path: &Path| {
        let inside = workspace.inside(path).filter(|inside| inside != Path::new("."));
        inside.with_context(|| {
            format!(
                "x-weft lists {}, which is not below the project's directory; remove the entry",
                path.display()
            )
        })
    };
    paths.iter().map(|path| below(path)).collect()
}

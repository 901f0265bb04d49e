//! Carries the modes of the directories above a path to another host.
//!
//! A file with the mode 644 is often private only because a directory above it is, such as a home
//! directory. A missing directory therefore gets the mode of its counterpart on the source. The
//! counterparts are matched from the innermost, because a project can have another path on each host.

use std::{
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::Path,
};

use anyhow::Context as _;

/// The mode of a directory without a counterpart.
const DEFAULT_MODE: u32 = 0o755;
/// The access that the new owner needs to create the next directory.
const OWNER_ACCESS: u32 = 0o700;

/// Returns the modes of an absolute `directory` and of its ancestors, innermost first.
pub fn modes(directory: &Path) -> io::Result<Vec<u32>> {
    directory.ancestors().map(|ancestor| Ok(ancestor.metadata()?.mode() & 0o7777)).collect()
}

/// Creates an absolute `directory` and its missing ancestors, with the [`modes`] of another host.
pub(crate) fn create(directory: &Path, modes: &[u32]) -> anyhow::Result<()> {
    let missing: Vec<_> = directory.ancestors().take_while(|ancestor| !ancestor.is_dir()).collect();
    for (level, path) in missing.into_iter().enumerate().rev() {
        let mode = modes.get(level).unwrap_or(&DEFAULT_MODE) | OWNER_ACCESS;

        // Set the mode again, because the umask has narrowed it.
        let created = DirBuilder::new().recursive(true).mode(mode).create(path);
        created
            .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
            .with_context(|| format!("cannot create {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_directories_get_the_sources_modes() {
        let scratch = tempfile::tempdir().unwrap();
        fs::set_permissions(scratch.path(), Permissions::from_mode(0o711)).unwrap();
        let directory = scratch.path().join("private/read-only/shop");

        create(&directory, &[0o775, 0o555, 0o750, 0o777]).unwrap();

        assert_eq!(modes(&directory).unwrap()[..4], [0o775, 0o755, 0o750, 0o711]);
    }
}

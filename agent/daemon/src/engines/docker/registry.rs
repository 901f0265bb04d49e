//! Persists the driver's registry in `docker.json`.

use std::{
    io,
    path::{Path, PathBuf},
};

use weft_docker::registry::RegistryState;
use weft_storage::{FileError, LoadError, StateFile};

pub(super) type RegistryFile = StateFile<RegistryState>;

/// Opens the registry in `state_dir`, or starts empty if the file does not exist.
///
/// # Errors
///
/// Fails if the file is unreadable, corrupt or in an unsupported format.
pub(super) fn open(state_dir: &Path) -> Result<(RegistryFile, RegistryState), RegistryError> {
    let file = StateFile::new(state_dir.join("docker.json")).versioned(VERSION);
    let known = file.load().map_err(|error| match error {
        LoadError::Unreadable(error) => {
            let source = io::Error::new(error.kind(), error);
            RegistryError::Unreadable { path: file.path().into(), source }
        }
        LoadError::Corrupt { path, source } => RegistryError::Invalid { path, source },
        LoadError::Version { path, version } => RegistryError::Version { path, version },
    })?;
    Ok((file, known.unwrap_or_default()))
}

const VERSION: u32 = 1;

#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("cannot read {}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error(
        "{} is corrupt (restore it from a backup, or delete it and recreate the Docker networks)",
        path.display()
    )]
    Invalid { path: PathBuf, source: serde_json::Error },
    #[error("{} has format version {version}, but this agent supports version {VERSION}; install the \
     weft version that wrote it", path.display())]
    Version { path: PathBuf, version: u32 },
    #[error("cannot write {} (check free disk space and directory permissions)", path.display())]
    Unwritable { path: PathBuf, source: FileError },
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, fs};

    use weft_docker::{desired::DesiredNetwork, protocol::EngineId, registry::DockerNetwork};

    use super::*;

    #[test]
    fn registry_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let id: EngineId = "4d4a39a0dace".to_owned().try_into().unwrap();
        let (file, mut known) = open(dir.path()).unwrap();
        let network = DockerNetwork { wanted: DesiredNetwork::default(), network: None, since: 0 };
        known.networks.insert(id, network);
        file.write(&known).unwrap();
        assert_eq!(open(dir.path()).unwrap().1, known);

        let path = dir.path().join("docker.json");
        let flipped = fs::read_to_string(&path).unwrap().replace("4d4a", "4d4c");
        for damaged in [&flipped, "{\"version\":1,\"netw"] {
            fs::write(&path, damaged).unwrap();
            assert_matches!(open(dir.path()), Err(RegistryError::Invalid { .. }));
        }
    }
}

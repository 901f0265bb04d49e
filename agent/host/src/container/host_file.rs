//! The file from which Compose learns the identity of its host.
//!
//! The override file that `weft compose check --place` writes refers to this file's path and
//! variables, so they must never change. The file is outside the state directory, because every
//! user of Docker must be able to read it, and because it must remain after the host leaves the
//! cluster.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use weft_model::{ClusterId, NodeId};

/// The directory of the file. It is also the build context for the services of other hosts.
pub const DIRECTORY: &str = "/var/lib/weft-compose";
pub const FILE: &str = "host.env";
/// The value of every variable.
pub const VALUE: &str = "here";

const DOCKERFILE: &str = "FROM scratch\nCMD [\"none\"]\n";

/// Returns the variable that is set only on `node`.
pub fn node_variable(node: NodeId) -> String {
    format!("WEFT_NODE_{node}")
}

/// Returns the variable that is set on each member that has never had another node ID.
///
/// A placement assigns Compose services to node IDs. If it does not list such a member, the member
/// can safely run none of them, because they cannot be assigned to an older ID of the same host.
pub fn first_id_variable(cluster: ClusterId) -> String {
    format!("WEFT_FIRST_ID_IN_{cluster}")
}

/// Returns whether the file in `directory` belongs to `node`.
pub fn names(directory: &Path, node: NodeId) -> bool {
    fs::read_to_string(directory.join(FILE))
        .is_ok_and(|text| text.contains(&line(node_variable(node))))
}

/// Writes the files unless they are current, and makes them readable by all.
///
/// # Errors
///
/// Fails if `directory` cannot be created or written.
pub fn write(directory: &Path, cluster: ClusterId, node: NodeId) -> anyhow::Result<()> {
    let file = directory.join(FILE);
    let dockerfile = directory.join("Dockerfile");
    fs::create_dir_all(directory)?;
    if !dockerfile.try_exists()? {
        weft_storage::write_atomic(&dockerfile, DOCKERFILE.as_bytes())?;
    }

    if !names(directory, node) {
        let mut text = line(node_variable(node));
        // An existing file names another node, so this is not the host's first node ID.
        if !file.try_exists()? {
            text.push_str(&line(first_id_variable(cluster)));
        }
        weft_storage::write_atomic(&file, text.as_bytes())?;
    }

    for (path, mode) in [(directory, 0o755), (&file, 0o644), (&dockerfile, 0o644)] {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    Ok(())
}

fn line(variable: String) -> String {
    format!("{variable}={VALUE}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_id_is_marked() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(FILE);
        let start = |node| {
            write(directory.path(), [0xcc; 16].into(), [node; 16].into()).unwrap();
            fs::read_to_string(&file).unwrap()
        };
        let [a, b, c] = ["a", "b", "c"].map(|it| it.repeat(32));
        let first = format!("WEFT_NODE_{a}=here\nWEFT_FIRST_ID_IN_{c}=here\n");
        let second = format!("WEFT_NODE_{b}=here\n");
        assert_eq!([0xaa, 0xaa, 0xbb, 0xbb].map(start), [&*first, &first, &second, &second]);
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o644);
    }
}

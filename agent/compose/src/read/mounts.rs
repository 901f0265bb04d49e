//! Classifies a service's mounts by their content and their storage. Performs no I/O.

use std::path::Path;

use weft_host::container::volumes::{is_shared_file_system, may_hold_data};

use super::project::{Mount, Project, Volume};

/// Tests whether a path is a directory on this host's own storage.
pub(crate) type IsLocal<'a> = &'a dyn Fn(&Path) -> bool;

/// The paths that the host provides, with everything below them.
const HOST_TREES: &str = "/dev /etc/localtime /etc/ssl/certs /etc/timezone /lib /proc \
    /run/containerd /run/dbus /run/docker /run/log /run/podman /run/systemd /run/udev /run/user \
    /run/weft /sys /tmp/.X11-unix /usr/lib /usr/share";
/// The paths that the host provides. Their subdirectories can still belong to a project.
const HOST_PATHS: [&str; 4] = ["/", "/etc", "/run", "/run/docker.sock"];
/// The parts of [`HOST_TREES`] in which projects store their own files.
const PROJECT_STORAGE: [&str; 2] = ["/dev/shm/", "/usr/share/"];

/// Docker's directory. It is often the large disk, so operators keep their own directories in it.
const DOCKER_ROOT: &str = "/var/lib/docker";
/// The entries that Docker itself creates there, apart from `volumes`.
const DOCKER_ENTRIES: &str = "aufs btrfs builder buildkit containerd containers devicemapper \
    engine-id fuse-overlayfs image network overlay overlay2 plugins rootfs runtimes swarm tmp trust \
    vfs zfs";

/// Further system paths. Services can exchange files there, but the paths are never copied when a
/// service moves.
const SYSTEM_PATHS: &str = "/boot /etc/group /etc/hostname /etc/hosts /etc/machine-id \
    /etc/os-release /etc/passwd /etc/pki /etc/resolv.conf /etc/shadow /etc/ssl /tmp /usr /var \
    /var/cache /var/lib /var/log /var/tmp";
/// The directories that are treated like [`SYSTEM_PATHS`], with everything below them.
const SYSTEM_TREES: &str = "/bin /run/lock /sbin /usr/bin /usr/sbin /var/log/journal";

/// Returns whether the mount point suggests data, rather than settings, logs or a cache.
pub(crate) fn holds_data(mount: &Mount) -> bool {
    may_hold_data(Path::new(&mount.target), mount.is_bind())
}

/// Returns whether a mount exposes the host's own files, such as `/proc`. Services that share such
/// a mount do not exchange data through it.
pub(crate) fn is_of_host(mount: &Mount) -> bool {
    // `/var/run` is a link to `/run`, and the lists name only the latter.
    let source = mount.source.replacen("/var/run", "/run", 1);

    // Projects keep files in a few of the host's trees. Within those, only the time zone data
    // counts as the host's own.
    let is_storage = PROJECT_STORAGE.iter().any(|prefix| source.starts_with(prefix));
    if is_storage && !source.starts_with("/usr/share/zoneinfo") {
        return false;
    }

    HOST_PATHS.contains(&source.as_str())
        || HOST_TREES.split(' ').any(|tree| Path::new(&source).starts_with(tree))
        || Path::new(&source).strip_prefix(DOCKER_ROOT).is_ok_and(is_dockers_own)
}

/// Returns whether a path relative to [`DOCKER_ROOT`] is Docker's own, and not one volume's data.
fn is_dockers_own(path: &Path) -> bool {
    let mut names = path.iter().map(|name| name.to_string_lossy());
    let Some(first) = names.next() else { return true };

    // With `userns-remap`, Docker keeps the same entries in a directory named `UID.GID`.
    let is_mapping = first.contains('.') && first.split('.').all(|id| id.parse::<u32>().is_ok());
    match &*first {
        "volumes" => names.next().is_none(),
        _ if is_mapping => path.strip_prefix(&*first).is_ok_and(is_dockers_own),
        name => DOCKER_ENTRIES.split(' ').any(|entry| entry == name),
    }
}

/// Returns whether a bind mount's files must never be copied to another host.
pub(crate) fn stays_on_host(mount: &Mount) -> bool {
    let source = Path::new(&mount.source);
    let is_runtime_state =
        (source.starts_with("/run") || source.starts_with("/var/run")) && !holds_data(mount);

    is_of_host(mount)
        || is_runtime_state
        || SYSTEM_PATHS.split(' ').any(|path| source == Path::new(path))
        || SYSTEM_TREES.split(' ').any(|tree| source.starts_with(tree))
}

/// Returns whether every host has its own `path`, such as `/etc/localtime`.
pub(crate) fn is_provided_by_host(path: &Path) -> bool {
    let source = path.display().to_string();
    stays_on_host(&Mount { kind: "bind".into(), target: source.clone(), source, read_only: true })
}

/// Returns whether a mount is a directory or volume on local storage, so that each host has a
/// separate copy.
pub(crate) fn is_on_one_host(project: &Project, mount: &Mount, is_local: IsLocal<'_>) -> bool {
    if mount.is_bind() {
        return !mount.is_socket() && is_local(Path::new(&mount.source));
    }
    mount.is_volume()
        && project.volume_of(mount).is_none_or(|volume| is_local_volume(volume, is_local))
}

/// Returns whether a volume stores its data on this host, rather than on a server or in a plugin.
fn is_local_volume(volume: &Volume, is_local: IsLocal<'_>) -> bool {
    if volume.has_plugin() || is_shared_file_system(volume.option("type")) {
        return false;
    }
    volume.bound_path().is_none_or(|path| is_local(Path::new(path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dockers_own_directories_stay_on_their_host() {
        for (below, stays) in [
            ("", true),
            ("containers", true),
            ("overlay2/l", true),
            ("volumes", true),
            ("165536.165536/containers", true),
            ("volumes/shop_data/_data", false),
            ("appdata/db", false),
        ] {
            assert_eq!(is_provided_by_host(&Path::new(DOCKER_ROOT).join(below)), stays, "{below}");
        }
    }
}

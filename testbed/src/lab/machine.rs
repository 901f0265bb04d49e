//! Boots a complete Debian system on a lab host, with systemd as PID 1.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, ensure};

use crate::{
    Daemon, Host, eventually,
    lab::{cgroups, command::Ran},
};

/// A booted system that shares its host's network namespace and address. Dropping it kills it.
#[derive(Debug)]
pub struct Machine {
    host: Arc<Host>,
    group: String,
    /// The PID of systemd in the host's PID namespace.
    pid: String,
    _init: Daemon,
}

const BOOT: Duration = Duration::from_mins(1);
const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

impl Machine {
    /// Boots the root file system that `testbed/programs/systemd-tree` built in `tree`. The files
    /// in `given` are copied to its /root.
    ///
    /// # Errors
    ///
    /// Fails if the system does not boot.
    pub fn boot(host: &Arc<Host>, tree: &Path, given: &Path) -> anyhow::Result<Self> {
        Self::boot_layers(host, &[tree.to_owned()], given)
    }

    /// Boots an overlay of `layers`, from the top down. The system keeps its files between boots.
    ///
    /// # Errors
    ///
    /// Fails if the system does not boot.
    pub fn boot_layers(host: &Arc<Host>, layers: &[PathBuf], given: &Path) -> anyhow::Result<Self> {
        let lab = host
            .dir()
            .parent()
            .and_then(Path::file_name)
            .context("the host directory has no parent")?;
        let group = format!("{}-{}", lab.to_string_lossy(), host.name());
        let dir = host.dir().join("machine");
        let _ = fs::remove_file(dir.join("pid"));
        let tree = PathBuf::from(std::env::join_paths(layers)?);
        let paths = [&tree, &dir, given].map(|path| path.display().to_string());
        let [tree, dir_text, given] = paths.each_ref().map(String::as_str);
        let argv = ["bash", "-ec", SCRIPT, "boot", tree, dir_text, given, &group, host.name()];
        let init = Daemon::start(host, "systemd", &argv)?;
        let pid = eventually(BOOT, "systemd starts", || fs::read_to_string(dir.join("pid")))?;
        let machine =
            Self { host: Arc::clone(host), group, pid: pid.trim().to_owned(), _init: init };
        eventually(BOOT, &format!("the system on {} has booted", host.name()), || {
            let state = machine.exec(&["systemctl", "is-system-running"])?.stdout;
            ensure!(matches!(state.trim(), "running" | "degraded"), "{state}");
            Ok(())
        })?;
        Ok(machine)
    }

    /// Runs a command in the system as root, in /root, with a timeout of five minutes.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off. A non-zero exit code is not an error: see [`Ran::ok`].
    pub fn exec(&self, argv: &[&str]) -> anyhow::Result<Ran> {
        let enter = ["nsenter", "--target", &self.pid, "--all", "--wdns=/root", "--"];
        let clean = ["env", "-i", PATH, "HOME=/root", "USER=root", "LANG=C.UTF-8", "TERM=dumb"];
        self.host.exec(&[&enter[..], &clean, argv].concat())
    }

    /// Runs a shell script in the system and returns its stdout.
    ///
    /// # Errors
    ///
    /// Fails if the script fails.
    pub fn sh(&self, script: &str) -> anyhow::Result<String> {
        self.exec(&["sh", "-ec", script])?.ok()
    }

    /// Lets root on `client` log in to this system by its hostname.
    ///
    /// # Errors
    ///
    /// Fails if either system is off.
    pub fn accept_ssh_from(&self, client: &Self) -> anyhow::Result<()> {
        let key = client.sh(&format!(
            "echo {} {} >>/etc/hosts
             mkdir -p -m 700 .ssh; cd .ssh
             [ -e id_ed25519 ] || ssh-keygen -q -t ed25519 -N '' -f id_ed25519
             echo StrictHostKeyChecking accept-new >config
             cat id_ed25519.pub",
            self.host.address(),
            self.host.name()
        ))?;
        let script = format!("mkdir -p -m 700 .ssh; echo '{key}' >>.ssh/authorized_keys");
        self.sh(&format!("{script}; systemctl start ssh")).map(drop)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.host.exec(&["kill", "-KILL", &self.pid]);
        let gone = || cgroups::remove(|name| name == self.group);
        let _ = eventually(Duration::from_secs(10), "the system's cgroups are removed", gone);
    }
}

const SCRIPT: &str = r#"
tree=$1 dir=$2 given=$3 group=$4
cgroup=/sys/fs/cgroup/unified
[ -d $cgroup ] || cgroup=/sys/fs/cgroup
mkdir -p "$dir"/{up/root,work,root,docker,containerd,containers} "$cgroup/$group"
[ -e "$dir/up/etc/hostname" ] || cp -r "$given/." "$dir/up/root/"
echo $$ >"$cgroup/$group/cgroup.procs"
exec unshare --mount --uts --pid --ipc --cgroup --fork --kill-child=KILL --propagation private bash -ec '
  tree=$1 dir=$2 name=$3
  read -r outer rest </proc/self/stat
  hostname "$name"
  mount -t overlay overlay -o "lowerdir=$tree,upperdir=$dir/up,workdir=$dir/work" "$dir/root"
  cd "$dir/root"
  mount -t proc proc proc
  # Keep the boot ID that a power cut has given the host.
  boot_id=proc/sys/kernel/random/boot_id
  if mountpoint -q /$boot_id; then mount --bind /$boot_id $boot_id; fi
  mount -t sysfs -o ro sysfs sys
  mount -t cgroup2 cgroup2 sys/fs/cgroup
  mount -t tmpfs -o mode=755 tmpfs dev
  mkdir dev/pts dev/shm dev/net
  for device in null zero full random urandom tty; do : >dev/$device; mount --bind /dev/$device dev/$device; done
  mknod dev/net/tun c 10 200
  mount -t devpts -o newinstance,ptmxmode=0666,mode=620 devpts dev/pts
  ln -s pts/ptmx dev/ptmx
  ln -s /proc/self/fd dev/fd
  mount -t tmpfs tmpfs dev/shm
  mount -t tmpfs -o mode=755 tmpfs run
  mount -t tmpfs tmpfs tmp
  # Image layers are overlays, which cannot be stored in another overlay.
  for engine in docker containerd containers; do mount --bind --mkdir "$dir/$engine" var/lib/$engine; done
  if [ ! -e "$dir/up/etc/hostname" ]; then
    tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
    rm -f var/lib/dbus/machine-id etc/resolv.conf etc/ssh/ssh_host_*
    [ ! -x usr/bin/ssh-keygen ] || chroot . ssh-keygen -q -t ed25519 -N "" -f etc/ssh/ssh_host_ed25519_key
    # These units would change the kernel that all labs share.
    for unit in systemd-{sysctl,binfmt,modules-load} apparmor; do
      ln -sf /dev/null etc/systemd/system/$unit.service
    done
    echo "$name" >etc/hostname
    echo "127.0.0.1 localhost $name" >etc/hosts
    : >etc/resolv.conf
  fi
  echo "$outer" >"$dir/pid.new"
  mv "$dir/pid.new" "$dir/pid"
  pivot_root . mnt
  cd /
  umount -l /mnt
  exec env -i container=lxc PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd
' boot "$tree" "$dir" "$5"
"#;

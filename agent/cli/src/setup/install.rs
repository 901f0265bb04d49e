use std::{
    collections::BTreeSet,
    env, fs,
    io::{self, Write},
    os::unix::{fs::symlink, net::UnixStream},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, CommandFactory as _};
use clap_complete::Shell;
use serde_json::json;
use weft_host::config::Config;
use weft_model::CollectTree as _;
use weft_storage::Draft;
use weft_terminal::output::{self, Output};

use super::{completion, monitoring_stack};

/// Install weft on this host
///
/// Installs the binary, systemd unit, man pages and shell completions. An existing configuration
/// file is kept. A running agent is restarted. Containers keep running and plain networks keep
/// forwarding, but encrypted traffic pauses briefly and PROXY-protocol connections are reset. To
/// start the agent for the first time, run `weft up`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  ./weft install
  scp weft root@h2: && ssh root@h2 ./weft install")]
pub(crate) struct Install {
    #[command(flatten)]
    layout: Layout,
}

/// Uninstall weft from this host
///
/// Removes the files that `weft install` created. Networks and state are kept and containers keep
/// running, unless you pass --purge. If weft turned IP forwarding on, it is turned off, which ends
/// egress and published ports.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft uninstall --purge")]
pub(crate) struct Uninstall {
    /// Also delete this host's networks, firewall rules, identity, tokens and configuration. Stop
    /// all containers first
    #[arg(long, conflicts_with = "root")]
    purge: bool,
    #[command(flatten)]
    layout: Layout,
}

/// Delete weft's networks and state from this host
///
/// Deletes this host's networks, firewall rules, identity, tokens and configuration, and leaves weft
/// installed. Stop all containers and the agent first. Run this before you remove the RPM package,
/// which keeps them.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  systemctl stop weft && weft purge && rpm -e weft")]
pub(crate) struct Purge {}

/// The installation directories.
#[derive(Args, Debug)]
struct Layout {
    /// Installation prefix. Use /usr only when building a package
    #[arg(long, value_name = "DIR", default_value = "/usr/local")]
    prefix: PathBuf,
    /// Use this directory as the filesystem root and leave running services alone, for building
    /// packages and images
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
}

/// The directory that exists only if systemd is the init system (`sd_booted(3)`).
pub(crate) const SYSTEMD: &str = "/run/systemd/system";
const CONFIGURATION: &str = "/etc/weft/weft.toml";

impl Install {
    pub(crate) fn run(self, out: &mut Output<'_>) -> anyhow::Result<()> {
        let Self { layout } = self;
        layout.check_prefix()?;
        let binary = layout.binary();
        if layout.root.is_none() {
            require_root()?;
            layout.ensure_not_packaged()?;
            require_tools()?;
        }

        layout.install_files()?;

        if layout.root.is_none() {
            layout.restore_contexts();
            systemctl(&["daemon-reload"])?;
            systemctl(&["try-restart", "weft.service"])?;
            writeln!(out, "Installed weft {} at {}.", weft_api::version(), binary.display())?;

            let state_dir = layout.under_root(Path::new(weft_host::config::DEFAULT_STATE_DIR));
            if !state_dir.join("identity").is_dir() {
                writeln!(
                    out,
                    "Next, run `weft up` if this is the first host. Otherwise run \
                     `weft node add HOST` on the first host."
                )?;
            }
        }

        let binary = layout.under_root(&binary).display().to_string();
        Ok(out.show(&json!({"version": weft_api::version(), "binary": binary}), |_| Ok(()))?)
    }
}

impl Uninstall {
    pub(crate) fn run(self, out: &mut Output<'_>) -> anyhow::Result<()> {
        let Self { purge, layout } = self;
        if layout.root.is_none() {
            require_root()?;
            layout.ensure_not_packaged()?;
            // Ignore failure: if the unit does not exist, there is nothing to stop.
            let _ = systemctl(&["disable", "--now", "weft.service"]);
        }

        // Clean up the kernel state before removing the files. If the clean-up fails, the binary
        // is then still there to repeat the command.
        if purge {
            self::purge()?;
        } else if layout.root.is_none() {
            match running_agent() {
                None => clean_up("remove")?,
                Some(socket) => writeln!(
                    out,
                    "Warning: an agent is still listening at {}. If it enabled IP forwarding, its \
                     rules will block other programs' forwarding once it stops.",
                    socket.display()
                )?,
            }
        }

        let files = layout.files().into_iter().map(|(path, _)| path);
        for path in files.chain(layout.links()).chain([layout.binary()]) {
            remove(&layout.under_root(&path))?;
        }
        layout.remove_empty_directories();
        if layout.root.is_none() {
            systemctl(&["daemon-reload"])?;
        }

        let message = if purge {
            "Uninstalled weft and deleted its networks and state."
        } else {
            "Uninstalled weft. Networks and /var/lib/weft were kept."
        };
        Ok(out.show_line(&json!({"purged": purge}), message)?)
    }
}

impl Purge {
    pub(crate) fn run(self, out: &mut Output<'_>) -> anyhow::Result<()> {
        ensure!(nix::unistd::geteuid().is_root(), "this command requires root; use sudo");
        purge()?;
        Ok(out.show_line(&json!({"purged": true}), "Deleted weft's networks and state.")?)
    }
}

impl Layout {
    fn binary(&self) -> PathBuf {
        self.prefix.join("bin/weft")
    }

    /// Rejects a prefix that systemd would not read literally in `ExecStart=`.
    fn check_prefix(&self) -> anyhow::Result<()> {
        let is_special = |c: char| c.is_whitespace() || c.is_control() || "\"'\\%$".contains(c);
        let is_literal = self.prefix.to_str().is_some_and(|text| !text.contains(is_special));
        ensure!(
            self.prefix.is_absolute() && is_literal,
            "invalid --prefix {:?}: expected an absolute path without spaces, quotes, \
             backslashes, % or $",
            self.prefix
        );
        Ok(())
    }

    fn is_package(&self) -> bool {
        self.prefix == Path::new("/usr")
    }

    /// Writes this binary, its supporting files and symlinks, and a sample configuration if none
    /// exists.
    fn install_files(&self) -> anyhow::Result<()> {
        let binary = self.binary();

        // The binary is replaced by a rename, so a running weft process is unaffected.
        let running = env::current_exe().context("cannot locate the weft binary")?;
        let program =
            fs::read(&running).with_context(|| format!("cannot read {}", running.display()))?;
        self.write(&binary, &program, 0o755)?;

        for (path, text) in self.files() {
            self.write(&path, &text, 0o644)?;
        }
        for link in self.links() {
            self.link(&link, &binary)?;
        }

        let configuration = self.under_root(Path::new(CONFIGURATION));
        if !configuration.exists() {
            self.write(Path::new(CONFIGURATION), SAMPLE.as_bytes(), 0o644)?;
        }
        Ok(())
    }

    /// Returns the path and content of each installed file, except the binary, its symlinks and the
    /// configuration file.
    fn files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let share = |path: &str| self.prefix.join("share").join(path);
        let (unit, networkd, networkmanager) = if self.is_package() {
            (
                "/usr/lib/systemd/system",
                "/usr/lib/systemd/network",
                "/usr/lib/NetworkManager/conf.d",
            )
        } else {
            ("/etc/systemd/system", "/etc/systemd/network", "/etc/NetworkManager/conf.d")
        };

        let program = self.binary().display().to_string();
        let unit_text = UNIT.replace("/usr/local/bin/weft", &program);
        let mut files = vec![
            (Path::new(unit).join("weft.service"), unit_text.into_bytes()),
            (Path::new(networkd).join("80-weft.link"), LINK.into()),
            (Path::new(networkd).join("80-weft.network"), NETWORK.into()),
            (Path::new(networkmanager).join("80-weft.conf"), NETWORK_MANAGER.into()),
            (share("bash-completion/completions/weft"), completion::script(Shell::Bash)),
            (share("zsh/vendor-completions/_weft"), completion::script(Shell::Zsh)),
            (share("fish/vendor_completions.d/weft.fish"), completion::script(Shell::Fish)),
        ];

        for (path, text) in monitoring_stack::FILES {
            files.push((share(monitoring_stack::DIRECTORY).join(path), text.as_bytes().into()));
        }

        let mut command = crate::Cli::command();
        command.build();
        files.extend(
            man_pages(&command)
                .into_iter()
                .map(|(page, text)| (share("man/man1").join(page), text)),
        );
        files
    }

    /// Removes weft's own directories below `share`. One that has other files in it stays.
    fn remove_empty_directories(&self) {
        let share = self.under_root(&self.prefix.join("share"));
        let deepest = share.join(monitoring_stack::DIRECTORY).join("stack");
        for directory in deepest.ancestors().take_while(|directory| *directory != share) {
            let _ = fs::remove_dir(directory);
        }
    }

    /// Returns the symlinks that install the binary as a CNI plugin and as a netavark plugin. The
    /// binary selects its role from `argv[0]`.
    fn links(&self) -> [PathBuf; 3] {
        let cni = if self.is_package() { "/usr/lib/cni" } else { "/opt/cni/bin" };
        let netavark = self.prefix.join("lib/netavark");
        [Path::new(cni).join("weft-cni"), netavark.join("weft"), netavark.join("weft-netavark")]
    }

    /// Gives the installed files and their directories the SELinux contexts of the host's policy. A
    /// new file would otherwise inherit the context of its directory.
    fn restore_contexts(&self) {
        let files = self.files().into_iter().map(|(path, _)| path).chain(self.links());
        let files: Vec<_> = files.chain([self.binary(), CONFIGURATION.into()]).collect();
        let paths: BTreeSet<_> =
            files.iter().flat_map(|path| path.ancestors().take(2)).collect_tree();
        // Do not warn if `restorecon` cannot be started, because a host without SELinux usually
        // lacks it.
        if Command::new("restorecon").args(paths).status().is_ok_and(|status| !status.success()) {
            output::warn("cannot set the SELinux contexts of the installed files");
        }
    }

    /// Returns the location of an absolute `path` below `--root`, if that is set.
    fn under_root(&self, path: &Path) -> PathBuf {
        match (&self.root, path.strip_prefix("/")) {
            (Some(root), Ok(path)) => root.join(path),
            _ => path.to_owned(),
        }
    }

    fn write(&self, path: &Path, content: &[u8], mode: u32) -> anyhow::Result<()> {
        let path = self.under_root(path);
        create_parent_dir(&path).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Draft::new(&path, content, mode)?.commit()?)
    }

    fn link(&self, path: &Path, to: &Path) -> anyhow::Result<()> {
        let path = self.under_root(path);
        remove(&path)?;
        let linked = create_parent_dir(&path).and_then(|()| symlink(to, &path));
        linked.with_context(|| format!("cannot create symlink {}", path.display()))
    }

    fn ensure_not_packaged(&self) -> anyhow::Result<()> {
        let packaged = Path::new("/usr/bin/weft").exists() && !self.is_package();
        ensure!(
            !packaged,
            "weft was installed from a package on this host; use the package manager, or \
             remove the package first"
        );
        Ok(())
    }
}

fn create_parent_dir(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)
}

fn remove(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Renders the man pages of a built command and all its subcommands, as pairs of file name and
/// content.
fn man_pages(command: &clap::Command) -> Vec<(String, Vec<u8>)> {
    let below =
        command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help");
    let mut pages: Vec<_> = below.flat_map(man_pages).collect();
    let page = clap_mangen::Man::new(command.clone()).manual("weft");
    let mut text = Vec::new();
    page.render(&mut text).expect("writing to a Vec cannot fail");
    pages.push((page.get_filename(), text));
    pages
}

fn require_root() -> anyhow::Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command requires root; use sudo or --root DIR");
    Ok(())
}

/// Checks that `ip` and `nft`, which the agent runs, are on `PATH`.
fn require_tools() -> anyhow::Result<()> {
    let path = env::var_os("PATH").unwrap_or_default();
    let has = |program: &str| env::split_paths(&path).any(|dir| dir.join(program).exists());
    let missing: Vec<_> = ["ip", "nft"].into_iter().filter(|program| !has(program)).collect();
    ensure!(
        missing.is_empty(),
        "cannot find {} on PATH; install the iproute2 and nftables packages",
        missing.join(" and ")
    );
    Ok(())
}

/// Runs `systemctl`. Does nothing if systemd is not running, as during an image build.
fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    if !Path::new(SYSTEMD).is_dir() {
        return Ok(());
    }
    let status = Command::new("systemctl").args(arguments).status();
    let status = status.context("cannot run systemctl")?;
    ensure!(status.success(), "`systemctl {}` failed", arguments.join(" "));
    Ok(())
}

/// Returns the API socket of the agent, if one is running.
fn running_agent() -> Option<PathBuf> {
    let socket = Config::load(None).unwrap_or_default().socket;
    UnixStream::connect(&socket).is_ok().then_some(socket)
}

/// Runs the packages' clean-up script with the `action` `remove` or `purge`.
fn clean_up(action: &str) -> anyhow::Result<()> {
    let output = Command::new("sh").args(["-c", POSTRM, "weft", action]).output();
    let output = output.context("cannot run sh")?;
    ensure!(
        output.status.success(),
        "cannot clean up weft's kernel state: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

/// Purges the host and deletes the configuration, as dpkg would. Fails if an agent is running,
/// because it would restore its state.
fn purge() -> anyhow::Result<()> {
    if let Some(socket) = running_agent() {
        bail!("cannot purge weft: an agent is listening at {}; stop it first", socket.display());
    }
    clean_up("purge")?;
    match fs::remove_dir_all("/etc/weft") {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).context("cannot remove /etc/weft")
        }
        _ => Ok(()),
    }
}

const POSTRM: &str = include_str!("../../../../deploy/package/debian/weft.postrm");
const UNIT: &str = include_str!("../../../../deploy/weft.service");
const LINK: &str = include_str!("../../../../deploy/80-weft.link");
const NETWORK: &str = include_str!("../../../../deploy/80-weft.network");
const NETWORK_MANAGER: &str = include_str!("../../../../deploy/80-weft-networkmanager.conf");
const SAMPLE: &str = include_str!("../../../../deploy/weft.toml");

#[cfg(test)]
mod tests {
    use weft_terminal::output::Format;

    use super::*;

    fn below(dir: &Path) -> Vec<String> {
        let mut found = Vec::new();
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.is_symlink() {
                found.extend(below(&path))
            } else {
                found.push(path.display().to_string())
            }
        }
        found
    }

    #[test]
    fn uninstall_removes_all_but_configuration() {
        let root = tempfile::tempdir().unwrap();
        let sink = &mut io::sink();
        let out = &mut Output::new(Format::Table, sink);
        for prefix in ["/usr/local", "/usr"] {
            let layout = || Layout { prefix: prefix.into(), root: Some(root.path().into()) };
            let configuration = layout().under_root(Path::new(CONFIGURATION));
            Install { layout: layout() }.run(out).unwrap();
            fs::write(&configuration, "domain = \"mine\"\n").unwrap();
            Install { layout: layout() }.run(out).unwrap();
            let unit = layout().files().remove(0);
            let unit = fs::read_to_string(layout().under_root(&unit.0)).unwrap();
            assert!(unit.contains(&format!("ExecStart={prefix}/bin/weft agent")), "{unit}");
            let man_pages = layout().under_root(&Path::new(prefix).join("share/man/man1"));
            let pages = fs::read_dir(&man_pages).unwrap().count();
            assert!(pages > 30 && man_pages.join("weft-network-create.1").exists(), "{pages}");
            let own_files = layout().under_root(&Path::new(prefix).join("share/weft"));
            assert!(own_files.join("monitoring/stack/prometheus.yml").exists());

            Uninstall { purge: false, layout: layout() }.run(out).unwrap();
            assert_eq!(below(root.path()), [configuration.display().to_string()]);
            assert!(!own_files.exists());
            assert_eq!(fs::read_to_string(&configuration).unwrap(), "domain = \"mine\"\n");
        }
    }
}

use std::{env, fs, io::Write as _, os::unix::net::UnixStream, path::Path, process::Command};

use anyhow::{Context as _, ensure};
use clap::Args;
use serde::Serialize;
use weft_terminal::output::Output;

/// Set up Docker on this host to use weft
///
/// Checks that the agent serves the weft network driver. On a Swarm node, it also builds the
/// managed plugin for Swarm-scoped networks from this binary and enables it. It is safe to run this
/// command again.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft docker setup
  docker network create -d weft --ipam-driver weft --ipam-opt weft.network=appnet appnet")]
pub(crate) struct Setup {
    /// Install the Swarm plugin even if this host is not in a swarm yet
    #[arg(long)]
    swarm: bool,
}

/// The socket at which Docker discovers the weft driver.
const SOCKET: &str = "/run/docker/plugins/weft.sock";
const SWARM_PLUGIN: &str = "weft-swarm";

/// The `config.json` of the managed Swarm plugin.
const SWARM_PLUGIN_CONFIG: &str = r#"{
  "description": "weft network driver for Docker Swarm",
  "entrypoint": ["/weft", "docker", "relay"],
  "interface": {"types": ["docker.networkdriver/1.0"], "socket": "weft.sock"},
  "network": {"type": "none"},
  "mounts": [
    {"type": "bind", "source": "/run/weft", "destination": "/run/weft", "options": ["rbind", "rw"]}
  ],
  "linux": {"capabilities": []}
}"#;

/// The hint printed after setup. Docker uses its own IPAM unless each network selects weft's.
const IPAM_HINT: &str = "Docker cannot set a default IPAM driver, so select it for each network:
  docker network create -d weft --ipam-driver weft --ipam-opt weft.network=appnet appnet
In a Compose file:
  networks:
    default:
      driver: weft
      ipam: {driver: weft, options: {weft.network: '${COMPOSE_PROJECT_NAME}_default'}}
Or create the network in Docker on all hosts at once:
  weft network create appnet --docker";

/// The result of `weft docker setup`.
#[derive(Serialize)]
struct SetupResult {
    docker: String,
    driver: &'static str,
    swarm_plugin: Option<&'static str>,
}

impl Setup {
    pub(crate) fn run(self, out: &mut Output<'_>) -> anyhow::Result<()> {
        let version = docker(&["version", "--format", "{{.Server.Version}}"])?;
        UnixStream::connect(SOCKET).with_context(|| {
            format!(
                "cannot connect to the weft driver at {SOCKET} (start the agent, and remove \
                 `docker = false` from its configuration)"
            )
        })?;

        let is_in_swarm = docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"])? == "active";
        let needs_plugin = self.swarm || is_in_swarm;
        if needs_plugin {
            install_swarm_plugin()?;
        }

        let swarm_plugin = needs_plugin.then_some(SWARM_PLUGIN);
        let done = SetupResult { docker: version, driver: "weft", swarm_plugin };
        out.show(&done, |out| {
            writeln!(
                out,
                "Docker {} can use the weft driver for containers and Compose.",
                done.docker
            )?;
            if let Some(plugin) = done.swarm_plugin {
                writeln!(out, "The {plugin} plugin is enabled for Swarm services and stacks.")?;
            }
            writeln!(out, "{IPAM_HINT}")
        })?;
        Ok(())
    }
}

/// Creates and enables the Swarm plugin. Idempotent.
fn install_swarm_plugin() -> anyhow::Result<()> {
    let enabled = docker(&["plugin", "inspect", "--format", "{{.Enabled}}", SWARM_PLUGIN]);
    let is_missing = enabled.is_err();
    if is_missing {
        // Use an unpredictable name, because other users can write to the temporary directory.
        let files = env::temp_dir().join(format!("{SWARM_PLUGIN}-{:032x}", rand::random::<u128>()));
        fs::create_dir(&files)
            .with_context(|| format!("cannot create directory {}", files.display()))?;
        let created = write_plugin(&files).and_then(|()| {
            docker(&["plugin", "create", SWARM_PLUGIN, &files.display().to_string()])
        });
        let _ = fs::remove_dir_all(&files);
        created?;
    }

    if enabled.is_ok_and(|enabled| enabled == "true") {
        return Ok(());
    }
    docker(&["plugin", "enable", SWARM_PLUGIN]).map(drop)
}

/// Writes the input of `docker plugin create`: the plugin configuration, this binary and its shared
/// libraries.
fn write_plugin(dir: &Path) -> anyhow::Result<()> {
    let program = env::current_exe().context("cannot locate the weft binary")?;
    let root = dir.join("rootfs");
    for mount in ["run/docker/plugins", "run/weft"] {
        fs::create_dir_all(root.join(mount))?;
    }
    copy(&program, &root.join("weft"))?;

    // Ignore the exit status: ldd fails on a static binary, which needs no libraries.
    let ldd_output = match Command::new("ldd").arg(&program).output() {
        Ok(output) => String::from_utf8_lossy_owned(output.stdout),
        Err(_) => String::new(),
    };
    for library in ldd_output.split_whitespace().filter(|word| word.starts_with('/')) {
        copy(Path::new(library), &root.join(library.trim_start_matches('/')))?;
    }

    fs::write(dir.join("config.json"), SWARM_PLUGIN_CONFIG)?;
    Ok(())
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(to.parent().context("the destination path has no parent directory")?)?;
    fs::copy(from, to)
        .with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    Ok(())
}

/// Runs the Docker CLI and returns its trimmed standard output.
fn docker(args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("docker").args(args).output();
    let output = output.context("cannot run docker (is Docker installed on this host?)")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`docker {}` failed: {}", args.join(" "), stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

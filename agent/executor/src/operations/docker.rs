//! Carries out the [docker requests](crate::protocol::docker).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, ensure};
use digest_io::IoWrapper;
use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use weft_host::container::naming::PROJECT;
use weft_model::CollectTree as _;

use super::{
    Operation,
    step::{Host, Step, successful},
    tools_image,
};
use crate::protocol::docker::{
    Bridge, ChecksumInContainer, ContainerVerb, Containers, ControlContainers, CreateNetwork,
    CreateVolume, InspectBridge, ListContainers, NetworkDriver, ReadLog, RemoveNetwork,
    RemoveVolume, Volume,
};

/// The template for a container. It omits the environment, which has other projects' secrets.
const CONTAINER_FORMAT: &str = concat!(
    r#"{"Id":{{json .Id}},"Image":{{json .Image}},"Name":{{json .Name}},"State":{{json .State}},"#,
    r#""RestartCount":{{json .RestartCount}},"Mounts":{{json .Mounts}},"#,
    r#""HostConfig":{"NetworkMode":{{json .HostConfig.NetworkMode}},"#,
    r#""PortBindings":{{json .HostConfig.PortBindings}}},"#,
    r#""NetworkSettings":{"Networks":{{json .NetworkSettings.Networks}}},"#,
    r#""Config":{"Image":{{json .Config.Image}},"Labels":{{json .Config.Labels}},"#,
    r#""StopSignal":{{json (index .Config "StopSignal")}}}}"#,
);
const WORKING_DIRECTORY: &str = "com.docker.compose.project.working_dir";
/// The number of objects in one command line.
const INSPECTION_BATCH: usize = 1000;

impl Operation for ListContainers {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Containers> {
        containers(step.host, self.project.as_deref())
    }
}

impl Operation for ControlContainers {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        let verb = match self.verb {
            ContainerVerb::Start => "start",
            ContainerVerb::Stop => "stop",
            ContainerVerb::Restart => "restart",
            ContainerVerb::Remove => "rm",
        };
        if !self.names.is_empty() {
            step.host.run(step.host.docker().args([verb, "--"]).args(self.names))?;
        }
        Ok(())
    }
}

impl Operation for ReadLog {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<String> {
        let mut docker = step.host.docker();
        docker.args(["logs", "--tail", &self.lines.to_string(), "--", &self.container]);

        let mut log = String::new();
        let status = step.host.run_merged(docker, &mut |line| log.extend([line, "\n"]))?;
        ensure!(status.success(), "{}", log.trim());
        Ok(log.trim_end_matches('\n').into())
    }
}

impl Operation for ChecksumInContainer {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Option<String>> {
        let mut docker = step.host.docker();
        docker.args(["cp", &format!("{}:{}", self.container, self.path), "-"]);
        docker.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let mut child = step.host.spawn(&mut docker)?;
        let checksum = content_checksum(child.stdout.as_mut().expect("stdout is piped"));
        let output = child.wait_with_output()?;

        let message = String::from_utf8_lossy(&output.stderr);
        if message.contains("Could not find the file") || message.contains("No such container:path")
        {
            return Ok(None);
        }
        successful(output)?;
        Ok(Some(checksum.context("cannot read Docker's archive")?))
    }
}

impl Operation for CreateVolume {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        let mut docker = step.host.docker();
        docker.args(["volume", "create"]);
        docker.args(self.labels.iter().map(|(key, value)| format!("--label={key}={value}")));
        docker.args(self.options.iter().map(|(key, value)| format!("--opt={key}={value}")));
        create_unless_present(step.host, docker, "volume", &self.name)
    }
}

impl Operation for RemoveVolume {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        step.host.run(step.host.docker().args(["volume", "rm", "--", &self.name])).map(drop)
    }
}

impl Operation for CreateNetwork {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        let mut docker = step.host.docker();
        docker.args(["network", "create"]);
        if self.driver == NetworkDriver::Weft {
            docker.args(["--driver", "weft", "--ipam-driver", "weft"]);
        }
        create_unless_present(step.host, docker, "network", &self.name)
    }
}

impl Operation for InspectBridge {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Bridge> {
        let mut docker = step.host.docker();
        docker.args(["network", "inspect", "--format", "{{json .}}", "--", &self.name]);
        let network = serde_json::from_slice(&step.host.run(&mut docker)?)?;
        bridge_of(&network).context("cannot parse Docker's output")
    }
}

impl Operation for RemoveNetwork {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        step.host.run(step.host.docker().args(["network", "rm", "--", &self.name])).map(drop)
    }
}

/// Lists the containers of `project`, or else all but the executors' own.
pub(super) fn containers(host: &Host, project: Option<&str>) -> anyhow::Result<Containers> {
    let observed = SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos().try_into()?;
    let mut options = vec!["--all".to_owned()];
    options.extend(project.map(|project| format!("--filter=label={PROJECT}={project}")));

    let mut inspections: Vec<Value> = inspect_all(host, "container", CONTAINER_FORMAT, &options)?;
    inspections.retain(|container| {
        let image = container["Config"]["Image"].as_str().unwrap_or_default();
        !image.starts_with(tools_image::REPOSITORY)
    });
    resolve_directories(&mut inspections, project.unwrap_or(&host.project));
    Ok(Containers { observed, inspections })
}

pub(super) fn volumes(host: &Host) -> anyhow::Result<Vec<Volume>> {
    let format = concat!(
        r#"{"name":{{json .Name}},"driver":{{json .Driver}},"#,
        r#""labels":{{if .Labels}}{{json .Labels}}{{else}}{}{{end}},"#,
        r#""options":{{if .Options}}{{json .Options}}{{else}}{}{{end}}}"#,
    );
    inspect_all(host, "volume", format, &[])
}

pub(super) fn networks(host: &Host) -> anyhow::Result<BTreeSet<String>> {
    let names = host.run(host.docker().args(["network", "ls", "--format", "{{.Name}}"]))?;
    Ok(String::from_utf8_lossy(&names).lines().map(Into::into).collect_tree())
}

fn bridge_of(network: &Value) -> Option<Bridge> {
    let interface = match network["Options"]["com.docker.network.bridge.name"].as_str() {
        Some(name) => name.into(),
        None => format!("br-{:.12}", network["Id"].as_str()?),
    };
    let pools = network["IPAM"]["Config"].as_array()?;
    let subnets = pools.iter().filter_map(|pool| pool["Subnet"].as_str()).map(Into::into);
    Some(Bridge { interface, subnets: subnets.collect() })
}

/// Inspects each object that `docker KIND ls` lists with `options`.
fn inspect_all<T: DeserializeOwned>(
    host: &Host,
    kind: &str,
    format: &str,
    options: &[String],
) -> anyhow::Result<Vec<T>> {
    let listing = host.run(host.docker().args([kind, "ls", "--quiet"]).args(options))?;
    let listing = String::from_utf8_lossy(&listing);
    let ids: Vec<_> = listing.lines().collect();

    let mut objects = Vec::new();
    for batch in ids.chunks(INSPECTION_BATCH) {
        let output =
            host.output(host.docker().args([kind, "inspect", "--format", format]).args(batch))?;
        // An object can disappear between the two commands. Docker still prints the others.
        let has_vanished = reports_only_missing(&String::from_utf8_lossy(&output.stderr), kind);
        let json = if has_vanished { output.stdout } else { successful(output)? };

        for object in serde_json::Deserializer::from_slice(&json).into_iter() {
            objects.push(object.context("cannot parse Docker's output")?);
        }
    }
    Ok(objects)
}

fn reports_only_missing(errors: &str, kind: &str) -> bool {
    let errors = errors.trim().to_lowercase();
    !errors.is_empty() && errors.lines().all(|line| line.contains(&format!("no such {kind}")))
}

/// Replaces each link through which Compose has been run on `project`, in the sources of all mounts.
fn resolve_directories(containers: &mut [Value], project: &str) {
    let labels = containers.iter().map(|container| &container["Config"]["Labels"]);
    let directories: BTreeSet<PathBuf> = labels
        .filter(|labels| labels[PROJECT] == project)
        .filter_map(|labels| labels[WORKING_DIRECTORY].as_str().map(Into::into))
        .collect_tree();
    // A directory that no longer exists has no other name.
    let links: BTreeMap<&PathBuf, PathBuf> = directories
        .iter()
        .filter_map(|directory| Some((directory, fs::canonicalize(directory).ok()?)))
        .filter(|(directory, real)| *directory != real)
        .collect_tree();

    let mounts = containers.iter_mut().filter_map(|container| container["Mounts"].as_array_mut());
    for mount in mounts.flatten() {
        let source = Path::new(mount["Source"].as_str().unwrap_or_default());
        let resolved = links.iter().find_map(|(link, real)| {
            Some(real.iter().chain(source.strip_prefix(link).ok()?).collect::<PathBuf>())
        });
        if let Some(resolved) = resolved {
            mount["Source"] = resolved.display().to_string().into();
        }
    }
}

/// Runs `create` with `name` as its last argument. It may fail if the object exists by then.
fn create_unless_present(
    host: &Host,
    mut create: Command,
    kind: &str,
    name: &str,
) -> anyhow::Result<()> {
    let created = host.run(create.args(["--", name]));
    if created.is_err() && host.run(host.docker().args([kind, "inspect", "--", name])).is_ok() {
        return Ok(());
    }
    created.map(drop)
}

/// Returns the checksum of the contents of all files in an archive.
fn content_checksum(archive: impl io::Read) -> io::Result<String> {
    let mut hasher = IoWrapper(Sha256::new());
    for entry in tar::Archive::new(archive).entries()? {
        io::copy(&mut entry?, &mut hasher)?;
    }
    Ok(hex::encode(hasher.0.finalize()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use serde_json::json;

    use super::*;

    #[test]
    fn mounts_through_a_link_get_the_real_directory() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap().display().to_string();
        fs::create_dir(format!("{root}/real")).unwrap();
        symlink("real", format!("{root}/link")).unwrap();
        let mounts =
            |names: [&str; 3]| json!(names.map(|name| json!({"Source": format!("{root}/{name}")})));
        let labels = json!({PROJECT: "shop", WORKING_DIRECTORY: format!("{root}/link")});
        let mut containers = [
            json!({"Config": {"Labels": labels}, "Mounts": mounts(["link", "link/data", "linked"])}),
        ];

        resolve_directories(&mut containers, "shop");

        assert_eq!(containers[0]["Mounts"], mounts(["real", "real/data", "linked"]));
    }

    #[test]
    fn only_a_vanished_object_is_no_failure() {
        let vanished = "Error response from daemon: No such container: 12ab\n";

        assert!(reports_only_missing(vanished, "container"));
        assert!(!reports_only_missing(&format!("{vanished}Cannot connect to Docker"), "container"));
        assert!(!reports_only_missing("", "container"));
    }
}

//! Asks Docker once where its Compose plugin is.
//!
//! `docker compose` starts three programs: the client, the plugin for its metadata, and the plugin
//! again. The plugin also works by itself, which takes half of the CPU time.

use std::{
    env,
    fs::File,
    io::Read as _,
    process::{Command, Stdio},
};

use serde_json::Value;

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ComposePlugin {
    pub path: String,
    /// The same as the output of `docker compose version --short`.
    pub version: String,
}

impl ComposePlugin {
    /// Returns the plugin if it can be run in place of `docker compose`. Starts no daemon.
    pub fn find() -> Option<Self> {
        if !is_docker_plain() {
            return None;
        }

        let mut docker = Command::new("docker");
        docker.args(["info", "--format", "{{json .ClientInfo}}"]).stdin(Stdio::null());
        // Hide the socket, because older clients would contact the daemon and thereby start it.
        let output = docker.env("DOCKER_HOST", "unix:///dev/null").output().ok()?;
        Self::listed_in(&serde_json::from_slice(&output.stdout).ok()?)
    }

    /// Reads the part `ClientInfo` of `docker info`.
    pub(crate) fn listed_in(client: &Value) -> Option<Self> {
        let mut plugins = client["Plugins"].as_array()?.iter();
        let plugin =
            plugins.find(|plugin| plugin["Name"] == "compose" && plugin["Err"].is_null())?;
        Some(Self {
            path: plugin["Path"].as_str()?.into(),
            version: plugin["Version"].as_str()?.trim_start_matches('v').into(),
        })
    }
}

/// Returns whether `docker` is the client itself. A script or a snap can give Compose another
/// environment, so it must not be bypassed.
pub(crate) fn is_docker_plain() -> bool {
    let directories = env::var_os("PATH").unwrap_or_default();
    let mut programs = env::split_paths(&directories).map(|directory| directory.join("docker"));
    let Some(program) = programs.find_map(|program| program.canonicalize().ok()) else {
        return false;
    };

    let mut magic = [0; 4];
    let is_read = File::open(&program).and_then(|mut file| file.read_exact(&mut magic)).is_ok();
    program.ends_with("docker") && is_read && magic == *b"\x7fELF"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_working_plugin_counts() {
        let buildx = json!({"Name": "buildx", "Path": "/p/docker-buildx", "Version": "v0.33.0"});
        let mut compose = json!({"Name": "compose", "Path": "/p/compose", "Version": "v2.26.1"});
        let listed = |plugins| ComposePlugin::listed_in(&json!({"Plugins": plugins}));

        let expected = ComposePlugin { path: "/p/compose".into(), version: "2.26.1".into() };
        assert_eq!(listed(json!([buildx, compose])), Some(expected));

        compose["Err"] = "failed to fetch metadata".into();
        assert_eq!(listed(json!([buildx, compose])), None);
        assert_eq!(listed(json!(null)), None);
    }
}

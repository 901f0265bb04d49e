//! Hosts with Docker, each with its own copy of a project's directory.

use std::{fs, os::unix::fs::PermissionsExt as _, path::PathBuf};

use anyhow::Context as _;
use serde_json::Value;
use weft_testbed::{Docker, Engine as _, Lab, Ran};

use crate::deploy::site::{USE_SSH, start_ssh};

/// A stand-in for rsync, which copies between the hosts' directories in the lab.
const RSYNC: &str = r#"#!/bin/sh
exec cp -a "$2." "$LAB/${3%:*}/lib/${3#*:}"
"#;

pub(super) struct Site {
    pub(super) dockers: Vec<Docker>,
    pub(super) lab: Lab,
    project: &'static str,
}

impl Site {
    pub(super) fn start(hosts: u8, project: &'static str) -> anyhow::Result<Self> {
        Self::in_lab(Lab::cluster(hosts)?, project)
    }

    pub(super) fn in_lab(lab: Lab, project: &'static str) -> anyhow::Result<Self> {
        let rsync = lab.dir().join("tools/rsync");
        fs::create_dir(lab.dir().join("tools"))?;
        fs::write(&rsync, RSYNC)?;
        fs::set_permissions(rsync, fs::Permissions::from_mode(0o755))?;

        let mut dockers = Vec::new();
        for number in 1..=u8::try_from(lab.hosts().len())? {
            let docker = Docker::start_with(&lab, number, &[])?;
            docker.run("tag weft-test alpine")?;
            dockers.push(docker);
        }
        start_ssh(&lab, &dockers, project)?;
        Ok(Self { dockers, lab, project })
    }

    /// Returns the path of a project's file on a host, which is counted from 0.
    pub(super) fn file(&self, host: usize, name: &str) -> PathBuf {
        self.dockers[host].host().dir().join("lib").join(self.project).join(name)
    }

    pub(super) fn try_sh(&self, host: usize, script: &str) -> anyhow::Result<Ran> {
        let (lab, project) = (self.lab.dir().display(), self.project);
        self.dockers[host].script(&format!(
            "{USE_SSH}; export LAB={lab} DOCKER_CONFIG=/var/lib/ssh-host/docker PATH={lab}/tools:$PATH; cd /var/lib/{project}\n{script}"
        ))
    }

    pub(super) fn sh(&self, host: usize, script: &str) -> anyhow::Result<String> {
        self.try_sh(host, script)?.ok()
    }

    pub(super) fn everywhere(&self, script: &str) -> anyhow::Result<Vec<String>> {
        (0..self.dockers.len()).map(|host| self.sh(host, script)).collect()
    }

    pub(super) fn copy_from(&self, host: usize) -> anyhow::Result<()> {
        for other in (0..self.dockers.len()).filter(|it| *it != host) {
            self.sh(host, &format!("rsync -a ./ h{}:{}/", other + 1, self.project))?;
        }
        Ok(())
    }

    /// Gives the files to the hosts that a deployment has skipped, because they have no services.
    fn copy_to_skipped_hosts(&self, host: usize, report: &Value) -> anyhow::Result<()> {
        let name = report["plan"]["file"].as_str().context("no override")?;
        let deployed = fs::read(self.file(host, name))?;
        for other in 0..self.dockers.len() {
            if !fs::read(self.file(other, name)).is_ok_and(|content| content == deployed) {
                self.sh(host, &format!("rsync -a ./ h{}:{}/", other + 1, self.project))?;
            }
        }
        Ok(())
    }

    /// Runs `weft compose check --write` with `options`, follows its steps, and returns its report.
    pub(super) fn write(&self, host: usize, options: &str) -> anyhow::Result<Value> {
        let report =
            self.sh(host, &format!("weft compose check --format json --write {options}"))?;
        let report: Value = serde_json::from_str(&report)?;
        if let Some(line) = report["plan"]["env"].as_str() {
            self.sh(host, &format!("echo {line} >>.env"))?;
        }
        if is_deployment(&report) {
            self.follow(&report)?;
            self.copy_to_skipped_hosts(host, &report)?;
        } else {
            self.copy_from(host)?;
            self.follow(&report)?;
        }
        Ok(report)
    }

    pub(super) fn follow(&self, report: &Value) -> anyhow::Result<()> {
        for step in report["plan"]["commands"].as_array().context("no commands")? {
            let host = self.index(&step["host"])?;
            let command = step["command"].as_str().context("no command")?;
            if is_deployment(report) {
                self.deploy(host, command)?.ok()?;
            } else {
                self.sh(host, command)?;
            }
        }
        Ok(())
    }

    /// Runs a printed `weft compose deploy` command on a terminal, and agrees to its plan.
    pub(super) fn deploy(&self, host: usize, command: &str) -> anyhow::Result<Ran> {
        self.try_sh(host, &format!(r#"echo y | script -qec "{command}" /dev/null"#))
    }

    pub(super) fn index(&self, name: &Value) -> anyhow::Result<usize> {
        self.dockers.iter().position(|it| name == it.host().name()).context("no such host")
    }

    /// Returns the sorted services of each host's running containers, without repetitions.
    pub(super) fn running(&self) -> anyhow::Result<Vec<String>> {
        self.everywhere(&format!(
            r#"all=$(docker ps -f label=com.docker.compose.project={} --format '{{{{.Label "com.docker.compose.service"}}}}')
            echo "$all" | sort -u | xargs"#,
            self.project
        ))
    }
}

/// Returns whether the report of `weft compose check --write` leaves the work to a deployment.
pub(super) fn is_deployment(report: &Value) -> bool {
    let first = report["plan"]["commands"][0]["command"].as_str();
    first.is_some_and(|command| command.starts_with("weft compose deploy"))
}

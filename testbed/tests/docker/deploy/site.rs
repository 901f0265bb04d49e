//! Hosts with Docker and an SSH server. Hosts are counted from 1, and the project starts on h1.

use std::{fs, os::unix::fs::PermissionsExt as _, path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Docker, Engine as _, Lab, Ran};

pub(super) const TIMEOUT: Duration = Duration::from_secs(90);
/// The settings of a service that does nothing, and stops at once.
pub(super) const IDLE: &str = "image: weft-test, command: sleep 1000000, stop_signal: KILL";

/// Commits every change in the working directory.
pub(super) const COMMIT: &str = "git add -A; git -c user.name=operator -c user.email=operator@example.com commit -q --allow-empty -m edit";

/// Lets `weft compose deploy` log in to the servers of [`start_ssh`].
pub(crate) const USE_SSH: &str =
    "export WEFT_SSH='ssh -F /var/lib/ssh-host/ssh_config'; unset SUDO_UID SUDO_USER";

/// The operator is root, has a Docker login of its own, and uses Git in admin's directory.
const OPERATOR: &str = "export DOCKER_CONFIG=/var/lib/ssh-host/docker \
    GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=safe.directory GIT_CONFIG_VALUE_0='*'";

/// Runs a deployment, and signals it if `faults.py` asks for that. A signal goes to the whole process
/// group, as from a terminal. Before a power cut, the group only freezes.
const DISTURBED: &str = r#"
shared=/usr/local/shared
for name in steps disturbed plan progress; do install -m 666 /dev/null $shared/$name; done
echo "$fault" >$shared/fault
trap 'rm -f $shared/fault $shared/reached; cat $shared/plan; cat $shared/progress >&2' EXIT
PATH=/usr/local/bin:$PATH env --default-signal setsid weft compose deploy --force $options \
  >>$shared/plan 2>>$shared/progress &
while kill -0 $! 2>/dev/null && [ ! -e $shared/reached ]; do sleep 0.3; done

if [ -e $shared/reached ]; then
  case ${fault%% *} in
    kill) kill -s KILL $! ;;
    power) kill -s STOP -- -$!; exit 1 ;;
    *) kill -s ${fault%% *} -- -$!
      until grep -q 'second signal' $shared/progress; do kill -0 $!; sleep 0.1; done
      rm $shared/reached ;;
  esac
fi
wait $!"#;

/// Gives each host an SSH server, and the user admin, who owns the directory `/var/lib/PROJECT`.
pub(crate) fn start_ssh(lab: &Lab, dockers: &[Docker], project: &str) -> anyhow::Result<()> {
    let shared = lab.dir().join("shared");
    fs::create_dir(&shared)?;
    fs::set_permissions(&shared, fs::Permissions::from_mode(0o777))?;
    fs::write(shared.join("faults.py"), include_str!("faults.py"))?;

    dockers.iter().try_for_each(|docker| start_server(lab, docker, project))
}

fn start_server(lab: &Lab, docker: &Docker, project: &str) -> anyhow::Result<()> {
    let shared = lab.dir().join("shared");
    let setup =
        format!("shared={} project={project}\n{}", shared.display(), include_str!("host.sh"));
    docker.script(&setup)?.ok().map(drop)
}

/// Returns the first command in backticks on the line of `output` that has `words`.
pub(super) fn command_in(output: &str, words: &str) -> anyhow::Result<String> {
    let line = output.lines().find(|line| line.contains(words));
    let command = line.and_then(|line| line.split('`').nth(1));
    Ok(command.with_context(|| format!("no command for {words:?} in {output}"))?.into())
}

/// The disturbance of one step of a deployment.
#[derive(Clone, Copy)]
pub(super) struct Fault<'a> {
    /// `kill`, `fail`, `corrupt`, `delay`, the signal `HUP`, `INT` or `TERM`, or `power` to reboot h1
    /// without warning.
    pub(super) kind: &'a str,
    /// A regular expression for the start of the step's name in `faults.py`.
    pub(super) step: &'a str,
    /// The host that those names call the destination.
    pub(super) destination: usize,
}

/// The place in which a host's Docker keeps its images.
#[derive(Clone, Copy, Debug)]
pub(super) enum Store {
    Classic,
    Containerd,
}

pub(super) struct Site {
    pub(super) dockers: Vec<Docker>,
    pub(super) lab: Lab,
    project: &'static str,
    /// The options of each host's Docker daemon.
    daemon_options: Vec<Vec<String>>,
}

impl Site {
    pub(super) fn start(hosts: u8, project: &'static str) -> anyhow::Result<Self> {
        let (lab, dockers) = Docker::on_cluster(hosts)?;
        start_ssh(&lab, &dockers, project)?;
        Ok(Self { dockers, lab, project, daemon_options: vec![Vec::new(); hosts.into()] })
    }

    /// Starts one host for each of `stores`. All of them accept a registry on h1 without TLS.
    pub(super) fn with_stores(stores: &[Store], project: &'static str) -> anyhow::Result<Self> {
        let lab = Lab::cluster(stores.len().try_into()?)?;
        let registry = format!("--insecure-registry={}:5000", lab.host(1).address());

        let mut dockers = Vec::new();
        let mut daemon_options = Vec::new();
        for (number, store) in (1..).zip(stores) {
            let feature =
                format!("--feature=containerd-snapshotter={}", matches!(store, Store::Containerd));
            dockers.push(Docker::start_with(&lab, number, &[&registry, &feature])?);
            daemon_options.push(vec![registry.clone(), feature]);
        }
        start_ssh(&lab, &dockers, project)?;
        Ok(Self { dockers, lab, project, daemon_options })
    }

    /// Returns the project's directory on `host`, as every host sees it.
    pub(super) fn directory(&self, host: usize) -> PathBuf {
        self.dockers[host - 1].host().dir().join("lib").join(self.project)
    }

    pub(super) fn write_project(&self, text: &str) -> anyhow::Result<()> {
        Ok(fs::write(self.directory(1).join("compose.yaml"), text)?)
    }

    pub(super) fn try_sh(&self, host: usize, script: &str) -> anyhow::Result<Ran> {
        self.dockers[host - 1]
            .script(&format!("{USE_SSH}; {OPERATOR}; cd /var/lib/{}\n{script}", self.project))
    }

    pub(super) fn sh(&self, host: usize, script: &str) -> anyhow::Result<String> {
        self.try_sh(host, script)?.ok()
    }

    /// Deploys from h1, with `--force`.
    pub(super) fn deploy(&self, options: &str) -> anyhow::Result<Ran> {
        self.try_sh(1, &format!("weft compose deploy --force {options}"))
    }

    pub(super) fn deploy_with_fault(&self, options: &str, fault: Fault<'_>) -> anyhow::Result<Ran> {
        let Fault { kind, step, destination } = fault;
        let script = format!("options='{options}' fault='{kind} h{destination} {step}'{DISTURBED}");
        let ran = self.try_sh(1, &script)?;

        if kind == "power" && self.disturbed_step()?.is_some() {
            self.reboot(1)?;
        }
        Ok(ran)
    }

    /// Cuts the power of `host`, and starts it again.
    pub(super) fn reboot(&self, host: usize) -> anyhow::Result<()> {
        let docker = &self.dockers[host - 1];
        let options: Vec<_> = self.daemon_options[host - 1].iter().map(String::as_str).collect();

        docker.host().power_off()?;
        self.lab.power_on(host.try_into()?)?;
        docker.host().start_agent()?;
        docker.start_daemon(&options)?;
        start_server(&self.lab, docker, self.project)?;
        self.lab.wait_all_alive(TIMEOUT)
    }

    /// Exempts the steps with these names from faults, and also the next `spared` other steps.
    pub(super) fn skip_steps(&self, names: &[String], spared: u32) -> anyhow::Result<()> {
        let lines: String = names.iter().map(|name| format!("{name}\n")).collect();
        for (name, text) in [("skipped", lines), ("spared", spared.to_string())] {
            let path = self.lab.dir().join("shared").join(name);
            fs::write(&path, text)?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
        }
        Ok(())
    }

    /// Returns the names of the exempt steps, including those that a deployment has spared.
    pub(super) fn skipped_steps(&self) -> anyhow::Result<Vec<String>> {
        let text = fs::read_to_string(self.lab.dir().join("shared/skipped"))?;
        Ok(text.lines().map(Into::into).collect())
    }

    /// Returns the name of the step that the last fault has disturbed.
    pub(super) fn disturbed_step(&self) -> anyhow::Result<Option<String>> {
        let text = fs::read_to_string(self.lab.dir().join("shared/disturbed"))?;
        Ok(text.lines().next().map(Into::into))
    }

    /// Runs the command that a refusal prints for the first choice that mentions `words`.
    pub(super) fn choose(&self, refusal: &str, words: &str) -> anyhow::Result<()> {
        let mut lines =
            refusal.lines().skip_while(|line| !(line.starts_with("To ") && line.contains(words)));
        self.sh(1, lines.nth(1).with_context(|| format!("no choice {words:?} in {refusal}"))?)
            .map(drop)
    }

    /// Adds the declarations that a refusal prints to the project.
    pub(super) fn declare(&self, refusal: &str) -> anyhow::Result<()> {
        let start = refusal.find("\nx-weft:").with_context(|| format!("no lines in {refusal}"))?;
        self.sh(1, &format!("cat >>compose.yaml <<'END'\n{}\nEND", refusal[start..].trim_end()))
            .map(drop)
    }

    /// Copies h1's whole directory, against the guide's advice. Status 23 means that rsync has skipped a file.
    pub(super) fn rsync(&self, to: usize) -> anyhow::Result<()> {
        self.sh(1, &format!("rsync -a ./ {}/ || [ $? = 23 ]", self.directory(to).display()))
            .map(drop)
    }

    /// Returns the sorted services that run on `host`, separated by spaces.
    pub(super) fn running(&self, host: usize) -> anyhow::Result<String> {
        self.sh(
            host,
            r#"docker ps --format '{{.Label "com.docker.compose.service"}}' | sort -u | xargs"#,
        )
    }

    pub(super) fn expect_running(&self, expected: &[&str]) -> anyhow::Result<()> {
        let running =
            (1..=expected.len()).map(|host| self.running(host)).collect::<Result<Vec<_>, _>>()?;
        ensure!(running == expected, "expected {expected:?}, but {running:?} run");
        Ok(())
    }
}

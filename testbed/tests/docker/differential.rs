//! Runs the same commands on two hosts, one with Docker bridge networks and one with weft networks,
//! and checks both against a transcript in `differential/`.
//!
//! | Line | Meaning |
//! |---|---|
//! | `# TITLE` | Starts a scenario. `WEFT_SCENARIO=TEXT` selects those whose title contains `TEXT`. |
//! | `$ SCRIPT` | Runs once, with the functions in `helpers.sh`. |
//! | `~ SCRIPT` | Repeats until the output matches. |
//! | `@ restart SIGNAL [OPTION]`, `@ reboot` | Restarts the Docker daemon or the host. |
//! | `bridge> TEXT`, `weft> TEXT` | Output on one host only. The manual must list the title. |
//! | Any other | Output on both hosts. A non-zero exit code appears as `[CODE]`. |

use std::{env, fs, panic::resume_unwind, thread, time::Duration};

use anyhow::{Context as _, bail, ensure};
use weft_testbed::{Daemon, Docker, Engine as _, Lab, current_program, eventually};

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/docker/differential");
const MANUAL: &str = include_str!("../../../docs/guides/docker.md");
const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn core_scenarios_match_bridge() -> anyhow::Result<()> {
    compare(&read("core.txt")?)
}

#[test]
#[ignore = "needs Docker 28 and takes minutes: make test-engines-next"]
fn current_scenarios_match_bridge() -> anyhow::Result<()> {
    current_program("bin/dockerd")?;
    compare(&read("current.txt")?)
}

#[test]
fn manual_lists_every_difference() -> anyhow::Result<()> {
    for scenario in read("core.txt")?.into_iter().chain(read("current.txt")?) {
        let differs =
            scenario.steps.iter().any(|step| step.output("weft") != step.output("bridge"));
        let is_listed = MANUAL.contains(&format!("\n| {} |", scenario.title));
        ensure!(is_listed || !differs, "the manual does not list {:?}", scenario.title);
    }
    Ok(())
}

struct Scenario {
    title: String,
    steps: Vec<Step>,
}

struct Step {
    command: String,
    lines: Vec<String>,
}

impl Step {
    /// Returns the expected output on the host that uses `driver`.
    fn output(&self, driver: &str) -> Vec<&str> {
        let lines = self.lines.iter().filter_map(|line| match line.split_once("> ") {
            Some((only @ ("bridge" | "weft"), text)) => (only == driver).then_some(text),
            _ => Some(line.as_str()),
        });
        lines.collect()
    }
}

fn read(file: &str) -> anyhow::Result<Vec<Scenario>> {
    let mut scenarios = Vec::new();
    let text = fs::read_to_string(format!("{DIR}/{file}"))?;
    for line in text.lines().filter(|line| !line.is_empty()) {
        if let Some(title) = line.strip_prefix("# ") {
            scenarios.push(Scenario { title: title.to_owned(), steps: Vec::new() });
            continue;
        }
        let steps = &mut scenarios.last_mut().context("the transcript has no title")?.steps;
        if line.starts_with(['$', '~', '@']) {
            steps.push(Step { command: line.to_owned(), lines: Vec::new() });
        } else {
            steps.last_mut().context("output precedes the command")?.lines.push(line.to_owned());
        }
    }
    Ok(scenarios)
}

fn compare(scenarios: &[Scenario]) -> anyhow::Result<()> {
    let wanted = env::var("WEFT_SCENARIO").unwrap_or_default();
    // The first scenario starts the project that the others use.
    let (first, others) = scenarios.split_first().context("the transcript is empty")?;
    let others = others.iter().filter(|scenario| scenario.title.contains(&wanted));
    let scenarios: Vec<&Scenario> = [first].into_iter().chain(others).collect();
    ensure!(scenarios.len() > 1, "no scenario matches {wanted:?}");

    let lab = Lab::builder().hosts(2).build()?;
    lab.form_cluster_of(1)?;
    let mut sites = [Site::start(&lab, 1, "weft")?, Site::start(&lab, 2, "bridge")?];
    let failures: Vec<String> = thread::scope(|scope| {
        let scenarios = &scenarios;
        let runs = sites.each_mut().map(|site| scope.spawn(move || site.failures(scenarios)));
        runs.into_iter().flat_map(|run| run.join().unwrap_or_else(|p| resume_unwind(p))).collect()
    });
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    drop(sites);
    lab.finish();
    Ok(())
}

/// A host whose networks use `driver`. Only the weft host runs an agent.
struct Site<'a> {
    lab: &'a Lab,
    index: u8,
    driver: &'static str,
    upstream: Option<Daemon>,
    docker: Docker,
}

impl<'a> Site<'a> {
    fn start(lab: &'a Lab, index: u8, driver: &'static str) -> anyhow::Result<Self> {
        let host = lab.host(index);
        fs::write(host.dir().join("resolv.conf"), format!("nameserver {}\n", host.address()))?;
        let docker = Docker::start(lab, index)?;
        let mut site = Self { lab, index, driver, upstream: None, docker };
        site.start_upstream()?;
        Ok(site)
    }

    /// Starts the host's DNS server, which knows only `outside.example` and `legacy.example`.
    fn start_upstream(&mut self) -> anyhow::Result<()> {
        let command = format!(
            "dnsmasq -k --conf-file= --no-hosts --no-resolv --user=root --pid-file= --local=/#/ \
             --bind-interfaces --listen-address={} --host-record=outside.example,legacy.example,{} \
             --txt-record=legacy.example,public --mx-host=legacy.example,outside.example \
             --srv-host=_submission._tcp.legacy.example,outside.example,587 \
             --dns-rr=legacy.example,65,000100",
            self.docker.host().address(),
            self.lab.router()
        );
        let argv: Vec<&str> = command.split_whitespace().collect();
        self.upstream = Some(Daemon::start(self.docker.host(), "dnsmasq", &argv)?);
        Ok(())
    }

    /// Runs all scenarios and describes those that fail.
    fn failures(&mut self, scenarios: &[&Scenario]) -> Vec<String> {
        let clean = Step { command: "$ clean".to_owned(), lines: Vec::new() };
        let failure = |scenario: &&Scenario| {
            let outcome = scenario.steps.iter().try_for_each(|step| self.run(step));
            let cleaned = self.run(&clean);
            let error = outcome.and(cleaned).err()?;
            Some(format!("{} on {}: {error:#}", scenario.title, self.driver))
        };
        scenarios.iter().filter_map(failure).collect()
    }

    fn run(&mut self, step: &Step) -> anyhow::Result<()> {
        match step.command.split_whitespace().collect::<Vec<_>>()[..] {
            ["$", ..] => self.check(step),
            ["~", ..] => eventually(TIMEOUT, "the output matches", || self.check(step)),
            ["@", "restart", signal, ref options @ ..] => {
                self.docker.stop_daemon(signal)?;
                self.docker.start_daemon(options)
            }
            ["@", "reboot"] => self.reboot(),
            _ => bail!("invalid step {:?}", step.command),
        }
    }

    fn check(&self, step: &Step) -> anyhow::Result<()> {
        let (driver, host, script) =
            (self.driver, self.docker.host().address(), &step.command[2..]);
        let variables = format!("DIR='{DIR}' DRIVER={driver} HOST={host}");
        let ran = self.docker.script(&format!("{variables}; . \"$DIR/helpers.sh\"; {script}"))?;
        let code = format!("[{}]", ran.code);
        let lines = ran.stdout.lines().map(str::trim_end);
        let output: Vec<&str> = lines.chain((ran.code != 0).then_some(code.as_str())).collect();
        let expected = step.output(driver);
        ensure!(
            output == expected,
            "{script}\n  expected {expected:?}\n  got      {output:?}\n  stderr: {}",
            ran.stderr
        );
        Ok(())
    }

    fn reboot(&mut self) -> anyhow::Result<()> {
        self.upstream = None;
        let host = self.lab.host(self.index);
        host.power_off()?;
        self.lab.power_on(self.index)?;
        self.start_upstream()?;
        if self.driver == "weft" {
            host.start_agent()?;
        }
        self.docker.start_daemon(&[])
    }
}

//! Performs a scenario as its operator would, and compares the traffic with the model.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    net::{Ipv4Addr, UdpSocket},
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, ensure};
use weft_testbed::{Lab, Stop, eventually, pace};

use super::{
    generator::Scenario,
    model::{self, Network, Prediction},
    site::{Member, Outage, Role, Site},
    step::{Absence, Change, Step},
    traffic::{Probe, Traffic},
    wiretap::{self, ClearText, Wiretap},
    wiring,
};

/// The time that the cluster has to match the model. It is less than the two minutes for which
/// conntrack keeps a UDP flow, so a recovery must not depend on the end of one.
const DEADLINE: Duration = Duration::from_secs(90);

/// Runs `scenario`. An error has the seed, the topology, the steps and each host's state.
pub(super) fn run(scenario: &Scenario) -> anyhow::Result<()> {
    let Scenario { seed, site, steps } = scenario;
    let lab = wiring::build(site).with_context(|| format!("seed {seed}:\n{site}"))?;
    let mut run = Run { seed: *seed, site: site.clone(), traffic: Traffic::default(), lab };

    if let Err(error) = run.perform(steps) {
        let steps = (1..).zip(steps).map(|(number, step)| format!("  {number}. {step}\n"));
        return Err(anyhow!(
            "seed {seed} failed: {error:#}\nsite at the start:\n{site}steps:\n{}site now:\n{}{}",
            steps.collect::<String>(),
            run.site,
            run.describe_hosts()
        ));
    }

    let Run { traffic, lab, .. } = run;
    drop(traffic);
    lab.finish();
    Ok(())
}

struct Run {
    seed: u64,
    site: Site,
    traffic: Traffic,
    lab: Lab,
}

impl Run {
    fn perform(&mut self, steps: &[Step]) -> anyhow::Result<()> {
        let wiretap = Wiretap::start(&self.lab)?;

        self.set_up().context("before the first step")?;
        for (number, step) in (1..).zip(steps) {
            self.step(*step).with_context(|| format!("in step {number}"))?;
        }

        self.send_to_provider(wiretap::LAST)?;
        self.check_capture(&wiretap.finish()?)
    }

    fn set_up(&mut self) -> anyhow::Result<()> {
        for member in &self.site.members {
            self.join(member)?;
        }

        let default = model::default_network(&self.site);
        for network in Network::BOTH {
            let option = match network {
                _ if network == default => "",
                Network::Encrypted => "--encrypted",
                Network::Plain => "--encrypted=false",
            };
            self.lab.host(1).weft(&format!("network create {} {option}", network.name()))?.ok()?;
        }

        for member in &self.site.members {
            self.traffic.start_container(member.host, self.lab.host(member.host))?;
        }
        self.check_traffic("after the joins")
    }

    /// Creates or joins the cluster with the options that the guide gives for such a host.
    fn join(&self, member: &Member) -> anyhow::Result<()> {
        // A guest usually joins long after its gateway's agent has started. By then, conntrack has
        // forgotten the packets that the agent sent before its rules existed.
        if member.role == Role::Guest
            && let Some(gateway) = self.site.routing_member(member)
        {
            wiring::forget_connections(self.lab.host(gateway.host))?;
        }

        let command = match member.host {
            1 => "init".to_owned(),
            _ => format!("join {}", self.lab.host(1).weft("token create")?.ok()?),
        };
        let option = match member.public {
            Some(public) if member.role == Role::OneToOne => format!("--advertise {}", public.ip()),
            _ if member.advertises_lan => "--advertise eth1".to_owned(),
            _ => String::new(),
        };

        let host = self.lab.host(member.host);
        host.weft(&format!("{command} {option}"))?.ok()?;
        host.start_agent()
    }

    fn step(&mut self, step: Step) -> anyhow::Result<()> {
        if let Some(absence) = step.absence {
            self.begin(absence)?;
            pace(absence.length);
            self.check_traffic(&format!("during {step}"))?;
        }
        if let Some(change) = step.change {
            self.change(change)?;
        }
        if let Some(absence) = step.absence {
            self.end(absence)?;
        }

        if let Some(lost) = step.change.and_then(|change| model::lost_host(&self.site, change)) {
            self.reconnect(lost)?;
        }
        self.check_traffic(&format!("after {step}"))
    }

    fn begin(&mut self, Absence { host, outage, .. }: Absence) -> anyhow::Result<()> {
        self.site.member_mut(host).outage = Some(outage);
        let member = self.site.member(host);
        match outage {
            Outage::PowerOff => {
                wiring::power_off(&self.lab, member)?;
                self.traffic.forget_container(host);
                Ok(())
            }
            Outage::Isolation => wiring::isolate(&self.lab, member),
            Outage::StoppedAgent => self.lab.host(host).stop_agent(Stop::Gracefully),
        }
    }

    fn end(&mut self, Absence { host, outage, .. }: Absence) -> anyhow::Result<()> {
        self.site.member_mut(host).outage = None;
        let member = self.site.member(host);
        match outage {
            Outage::PowerOff => {
                self.lab.power_on(host)?;
                wiring::connect(&self.lab, &self.site, member)?;
                self.lab.host(host).start_agent()?;
                self.traffic.start_container(host, self.lab.host(host))
            }
            Outage::Isolation => wiring::end_isolation(&self.lab, member),
            Outage::StoppedAgent => self.lab.host(host).start_agent(),
        }
    }

    fn change(&mut self, change: Change) -> anyhow::Result<()> {
        change.apply(&mut self.site);
        let Self { lab, site, .. } = &*self;
        let is_off = |host| site.member(host).outage == Some(Outage::PowerOff);

        match change {
            Change::RouterAddress { lan } => wiring::configure_router(lab, site, lan),
            Change::PublicAddress { host } if site.member(host).role == Role::OneToOne => {
                self.remap(site.member(host))
            }
            // The host gets its new address when it boots.
            Change::PublicAddress { host }
            | Change::PrivateAddress { host }
            | Change::PublicLink { host }
                if is_off(host) =>
            {
                Ok(())
            }
            Change::PublicAddress { host } => wiring::configure_public_link(lab, site.member(host)),
            Change::PrivateAddress { host } => {
                wiring::configure_private_link(lab, site, site.member(host))
            }
            Change::PublicLink { host } => {
                wiring::configure_public_link(lab, site.member(host))?;
                self.restart_agent(site.member(host))
            }
        }
    }

    /// Maps a cloud host's new public address, and configures it as docs/guides/hosts.md says.
    fn remap(&self, member: &Member) -> anyhow::Result<()> {
        let lan = member.lan().context("a cloud host has no LAN")?;
        wiring::configure_router(&self.lab, &self.site, lan)?;

        let public = member.public.context("a cloud host has no public address")?;
        self.lab.host(member.host).configure(&format!("advertise = \"{}\"", public.ip()))?;
        self.restart_agent(member)
    }

    /// Restarts the member's agent, if it runs.
    fn restart_agent(&self, member: &Member) -> anyhow::Result<()> {
        if matches!(member.outage, Some(Outage::PowerOff | Outage::StoppedAgent)) {
            return Ok(());
        }
        self.lab.host(member.host).stop_agent(Stop::Gracefully)?;
        self.lab.host(member.host).start_agent()
    }

    /// Gives the other members the new address of `lost`.
    fn reconnect(&self, lost: &Member) -> anyhow::Result<()> {
        let address = lost.public.context("the lost host has no public address")?.ip();
        let command = format!("node connect {address}");
        for member in self.site.members.iter().filter(|member| member.host != lost.host) {
            // The lost host's agent may still be restarting.
            eventually(DEADLINE, &command, || self.lab.host(member.host).weft(&command)?.ok())?;
        }
        Ok(())
    }

    /// Waits for a round of probes in which every pair has the predicted result.
    #[expect(clippy::print_stdout, reason = "shows the progress with --nocapture")]
    fn check_traffic(&mut self, moment: &str) -> anyhow::Result<()> {
        let mut expected = BTreeSet::new();
        let mut cuts = Vec::new();
        for network in Network::BOTH {
            for (one, other) in self.site.pairs() {
                let probes: BTreeSet<_> = Probe::between(network, one.host, other.host).collect();
                match model::predict(&self.site, network, one, other) {
                    Prediction::Connected => expected.extend(probes),
                    Prediction::Cut(reason) => cuts.push((probes, reason)),
                    Prediction::Unsupported => {}
                }
            }
        }

        let start = Instant::now();
        eventually(DEADLINE, &format!("the traffic matches the model {moment}"), || {
            let arrived = self.traffic.round(&expected)?;
            let lost = expected.difference(&arrived);
            ensure!(arrived.is_superset(&expected), "these were lost:{}", list(lost));
            for (probes, reason) in &cuts {
                ensure!(
                    !arrived.is_superset(probes),
                    "{reason}, but these arrived:{}",
                    list(probes)
                );
            }
            Ok(())
        })?;
        println!("seed {}: matched in {:.1?} {moment}", self.seed, start.elapsed());
        Ok(())
    }

    fn send_to_provider(&self, text: &str) -> anyhow::Result<()> {
        let open = || Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?);
        let public = self.site.members.iter().find_map(|member| Some((member, member.public?)));
        let (member, address) = public.context("the site has no public address")?;

        let socket = self.lab.host(member.host).inside(open)?;
        socket.send_to(text.as_bytes(), (address.provider(), 9))?;
        Ok(())
    }

    fn check_capture(&self, internet: &ClearText) -> anyhow::Result<()> {
        let mut readable = Vec::new();
        for network in Network::BOTH {
            for (one, other) in self.site.pairs() {
                if !model::may_be_readable(&self.site, network, one, other) {
                    let probes = Probe::between(network, one.host, other.host);
                    readable.extend(probes.filter(|probe| internet.contains(&probe.marker())));
                }
            }
        }
        ensure!(readable.is_empty(), "these were readable on the Internet:{}", list(&readable));
        Ok(())
    }

    /// Returns each member's view of the cluster, and each router's mappings.
    fn describe_hosts(&self) -> String {
        const STATUS: &str = "ip -4 -brief address; weft nodes; weft status --details";
        const MAPPINGS: &str = "conntrack -L -p udp | grep port=679";

        let mut scripts = Vec::new();
        for member in &self.site.members {
            scripts.push((member.host, STATUS));
            if member.role == Role::Gateway {
                scripts.push((member.host, MAPPINGS));
            }
        }
        scripts.extend(wiring::separate_routers(&self.site).map(|(host, _)| (host, MAPPINGS)));

        let mut text = String::new();
        for (host, script) in scripts {
            let _ = match self.lab.host(host).exec(&["sh", "-c", script]) {
                Ok(ran) => writeln!(text, "---- {}\n{}{}", ran.line, ran.stdout, ran.stderr),
                Err(error) => writeln!(text, "---- {error:#}"),
            };
        }
        text
    }
}

fn list<'a>(probes: impl IntoIterator<Item = &'a Probe>) -> String {
    probes.into_iter().map(|probe| format!("\n  {probe}")).collect()
}

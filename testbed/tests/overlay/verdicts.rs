//! A property test that compares the kernel's verdicts with a reference model of policies.
//!
//! A seed determines the containers' labels and a sequence of policy changes. After each change,
//! every container connects to every other on every path, and `weft flows` must report the same
//! verdicts. Set `WEFT_SEEDS` to a list of seeds, such as `"$(seq 20)"`, to run others.

mod model;
mod probe;
mod site;

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    net::SocketAddr,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Host, Question, api_call, eventually};

use self::{
    model::{Destination, Policy, Random, Verdict, decide, resolves},
    probe::{Attempt, Outcome, Protocol},
    site::{Member, NETWORK, OUTSIDE, Path, Route, Site, UNUSED_NAME, host_of},
};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The wait for responses while a change may still be on its way to the kernel.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);
const MIN_ROUNDS: usize = 8;
/// After this many rounds, blanket policies give the remaining kinds of route their missing verdicts.
const RANDOM_ROUNDS: usize = 6;
/// The test continues past `MIN_ROUNDS` until every kind of route has had every verdict, a name
/// has been refused, and a domain policy has allowed a route in each family.
const MAX_ROUNDS: usize = 60;

#[test]
#[expect(clippy::print_stdout, reason = "the seed reproduces a failure")]
fn kernel_verdicts_match_reference_model() -> anyhow::Result<()> {
    let seeds = env::var("WEFT_SEEDS").unwrap_or_else(|_| "1".to_owned());
    ensure!(!seeds.trim().is_empty(), "WEFT_SEEDS contains no seed");
    for seed in seeds.split_whitespace() {
        println!("seed {seed}");
        let number =
            seed.parse().with_context(|| format!("invalid seed {seed:?} in WEFT_SEEDS"))?;
        let (rounds, routes) = run(Random(number)).with_context(|| format!("WEFT_SEEDS={seed}"))?;
        println!("seed {seed}: {routes} routes matched the model under {rounds} sets of policies");
    }
    Ok(())
}

/// Runs one seed, and returns the numbers of rounds and routes.
fn run(mut random: Random) -> anyhow::Result<(usize, usize)> {
    let site = Site::build(&mut random)?;
    let mut test = Test { site, policies: BTreeMap::new(), sweeps: 0 };
    eventually(TIMEOUT, "every route works without policies", || test.sweep(SHORT_TIMEOUT))?;

    let verdicts = [Verdict::Allowed, Verdict::Denied, Verdict::Audited];
    let all = test.routes().map(|(id, _, route)| RouteKind::of(id, route));
    let mut missing: BTreeSet<_> = all.flat_map(|kind| verdicts.map(|v| (kind, v))).collect();
    let mut rounds = 0;
    let mut by_domain = BTreeSet::from(["refused", "IPv4", "IPv6"]);
    while rounds < MIN_ROUNDS || !missing.is_empty() || !by_domain.is_empty() {
        rounds += 1;
        ensure!(rounds <= MAX_ROUNDS, "these cases never occurred: {missing:?} {by_domain:?}");
        match missing.first() {
            Some(&(_, verdict)) if rounds > RANDOM_ROUNDS => test.apply_to_all(verdict)?,
            // A lockdown hides other verdicts, so it starts once those have occurred.
            _ => test.change_policies(&mut random, missing.is_empty())?,
        }
        test.check().with_context(|| format!("round {rounds}, with\n{}", test.describe()))?;
        for (id, member, route) in test.routes() {
            let (verdict, to) = (test.expected(member, route).0, route.to);
            missing.remove(&(RouteKind::of(id, route), verdict));
            let (unnamed, port) = (Destination::Outside(to.ip(), &[]), (route.protocol, to.port()));
            if route.path == Path::Egress
                && verdict == Verdict::Allowed
                && decide(&test.policies, &member.terms, unnamed, port).0 == Verdict::Denied
            {
                by_domain.remove(if to.is_ipv6() { "IPv6" } else { "IPv4" });
            }
            if !resolves(&test.policies, &member.terms, UNUSED_NAME) {
                by_domain.remove("refused");
            }
        }
    }
    let routes = test.routes().count();
    test.site.lab.finish();
    Ok((rounds, routes))
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct RouteKind {
    path: Path,
    protocol: Protocol,
    ipv6: bool,
    same_host: bool,
}

impl RouteKind {
    fn of(client: u8, route: &Route) -> Self {
        let same_host = route.server != OUTSIDE && host_of(route.server) == host_of(client);
        Self { path: route.path, protocol: route.protocol, ipv6: route.to.is_ipv6(), same_host }
    }
}

struct Test {
    site: Site,
    policies: BTreeMap<String, Policy>,
    sweeps: usize,
}

impl Test {
    fn routes(&self) -> impl Iterator<Item = (u8, &Member, &Route)> {
        let members = (0..).zip(&self.site.members);
        members.flat_map(|(id, member)| member.routes.iter().map(move |route| (id, member, route)))
    }

    /// Returns the model's verdict for a route, and the policies that may be named as its cause.
    fn expected(&self, client: &Member, route: &Route) -> (Verdict, Vec<&str>) {
        let egress = self.egress(client, route);
        let Some(server) = self.site.members.get(usize::from(route.server)) else { return egress };
        // A connection to a published port leaves the network first, so both kinds of policy apply.
        if is_published(route) && egress.0 == Verdict::Denied {
            return egress;
        }
        let to = Destination::Container(&server.terms);
        decide(&self.policies, &client.terms, to, (route.protocol, route.port))
    }

    /// Like [`expected`](Self::expected), under the egress policies alone.
    fn egress(&self, client: &Member, route: &Route) -> (Verdict, Vec<&str>) {
        let names = client.names_of(route.to.ip());
        let to = Destination::Outside(route.to.ip(), &names);
        decide(&self.policies, &client.terms, to, (route.protocol, route.to.port()))
    }

    /// Replaces about half of the policies.
    fn change_policies(&mut self, random: &mut Random, locks_down: bool) -> anyhow::Result<()> {
        let host = random.pick(&[1, 2]);
        let old: Vec<_> = self.policies.keys().filter(|_| random.one_in(2)).cloned().collect();
        let names = &self.site.names;
        let count = random.pick(&[2, 3, 4, 5]);
        let mut new: Vec<_> = (0..count).map(|_| Policy::random(random, names)).collect();
        if locks_down {
            new.extend(Policy::random_lockdown(random, names));
        }
        self.replace(host, &old, new)
    }

    /// Replaces all policies with ones that give every route `verdict`.
    fn apply_to_all(&mut self, verdict: Verdict) -> anyhow::Result<()> {
        let old: Vec<_> = self.policies.keys().cloned().collect();
        self.replace(1, &old, Policy::blanket(verdict).into())
    }

    /// Removes `old` and adds `new` on one host, and waits until both hosts list the result.
    fn replace(&mut self, host: u8, old: &[String], new: Vec<Policy>) -> anyhow::Result<()> {
        let host = self.site.lab.host(host);
        if !old.is_empty() {
            host.weft(&format!("policy rm {NETWORK} {}", old.join(" ")))?.ok()?;
            self.policies.retain(|name, _| !old.contains(name));
        }
        for policy in new {
            let added = host.weft(&policy.command(NETWORK))?;
            // weft refuses a deny that lies within an allow, whichever comes second.
            if !added.stderr.contains("lies wholly within") {
                self.policies.insert(added.ok()?, policy);
            }
        }
        // The model has no history, so remove the policies that keep used names resolving.
        let listed = api_call(host, "GET", "/v1/policies", "")?.body;
        for kept in listed.as_array().into_iter().flatten().filter(|it| it["resolve"].is_array()) {
            host.weft(&format!("policy rm {NETWORK} {}", text(&kept["name"])))?.ok()?;
        }
        for host in self.site.lab.hosts() {
            eventually(TIMEOUT, &format!("{} lists the policies", host.name()), || {
                let listed = api_call(host, "GET", "/v1/policies", "")?.body;
                let names = listed.as_array().into_iter().flatten().map(|one| text(&one["name"]));
                ensure!(names.collect::<BTreeSet<_>>().iter().eq(self.policies.keys()), "{listed}");
                Ok(())
            })?;
        }
        Ok(())
    }

    fn check(&mut self) -> anyhow::Result<()> {
        eventually(TIMEOUT, "the kernel and `weft flows` match the model", || {
            let before = flow_counts(self.site.lab.host(1))?;
            self.sweep(SHORT_TIMEOUT)?;
            self.check_flows(&before)
        })?;
        // The match above could have been a transient state, so it must hold without retries.
        self.sweep(TIMEOUT)
    }

    /// Tries every route once, and compares the outcomes with the model.
    fn sweep(&mut self, timeout: Duration) -> anyhow::Result<()> {
        self.sweeps += 1;
        let mut wrong = Vec::new();
        for member in &self.site.members {
            let expected = resolves(&self.policies, &member.terms, UNUSED_NAME);
            if member.resolves(UNUSED_NAME, Question::A)? != expected {
                wrong.push(format!("{}: expected an answer: {expected}", member.container.name()));
            }
            // An earlier flow with the same ports would count as established.
            let first = self.sweeps * member.routes.len();
            let ports = (first..).map(|count| 10_000 + (count % 55_000) as u16);
            let attempt = |(route, port): (&Route, u16)| Attempt {
                protocol: route.protocol,
                from: SocketAddr::new(route.from, port),
                to: route.to,
                expected: match self.expected(member, route).0 {
                    Verdict::Denied => Outcome::Dropped,
                    Verdict::Allowed | Verdict::Audited => Outcome::Answered(route.server),
                },
            };
            let attempts: Vec<_> = member.routes.iter().zip(ports).map(attempt).collect();
            let namespace = member.container.namespace()?;
            let outcomes = self.site.servers.probe(&namespace, &attempts, timeout)?;
            for ((route, attempt), outcome) in member.routes.iter().zip(attempts).zip(outcomes) {
                let (name, expected) = (member.container.name(), attempt.expected);
                if outcome != expected {
                    wrong
                        .push(format!("{name}, {route:?}: expected {expected:?}, got {outcome:?}"));
                }
            }
        }
        report(&wrong)
    }

    /// Checks the verdict and policy of the flows that were counted since `before`.
    fn check_flows(&self, before: &FlowCounts) -> anyhow::Result<()> {
        let mut counted: BTreeMap<String, BTreeSet<_>> = BTreeMap::new();
        for (key, count) in flow_counts(self.site.lab.host(1))? {
            if before.get(&key).is_none_or(|old| count > *old) {
                counted.entry(key.0).or_default().insert((key.1, key.2));
            }
        }
        let mut wrong = Vec::new();
        for (_, member, route) in self.routes().filter(|(.., route)| !is_published(route)) {
            let server = self.site.members.get(usize::from(route.server));
            let to =
                server.map_or_else(|| route.to.ip().to_string(), |s| s.container.name().into());
            let (from, protocol) = (member.container.name(), route.protocol.name());
            let flow = format!("{from} ({}) to {to}, {}/{protocol}", route.from, route.port);
            let (verdict, policies) = self.expected(member, route);
            let is_expected = |found: &(String, String)| is_outcome(found, verdict, &policies);
            // A connection to a published port is also a flow to its backend, with the egress verdict.
            let is_of_published = |found: &(String, String)| {
                let key = |it: &Route| (it.from, it.server, it.protocol, it.port);
                let mut alike =
                    member.routes.iter().filter(|it| is_published(it) && key(it) == key(route));
                alike.any(|published| {
                    let (verdict, policies) = self.egress(member, published);
                    is_outcome(found, verdict, &policies)
                })
            };
            let found = counted.get(&flow);
            if !found.is_some_and(|found| {
                found.iter().any(is_expected)
                    && found.iter().all(|it| is_expected(it) || is_of_published(it))
            }) {
                wrong.push(format!("{flow}: expected {verdict:?} by {policies:?}, got {found:?}"));
            }
        }
        report(&wrong)
    }

    fn describe(&self) -> String {
        let members = self.site.members.iter().map(|member| format!("  {:?}", member.terms));
        let policies = self.policies.iter();
        let policies =
            policies.map(|(name, policy)| format!("  {name}: {}", policy.command(NETWORK)));
        members.chain(policies).collect::<Vec<_>>().join("\n")
    }
}

/// Returns whether a flow has `verdict`, and names one of `policies` if there are any.
fn is_outcome((own, policy): &(String, String), verdict: Verdict, policies: &[&str]) -> bool {
    own.eq_ignore_ascii_case(&format!("{verdict:?}"))
        && (policies.contains(&policy.as_str()) || policies.is_empty() && policy.is_empty())
}

fn is_published(route: &Route) -> bool {
    matches!(route.path, Path::PublishedOnOwnHost | Path::PublishedOnOtherHost)
}

/// The total count for each combination of flow, verdict and policy.
type FlowCounts = BTreeMap<(String, String, String), u64>;

fn flow_counts(host: &Host) -> anyhow::Result<FlowCounts> {
    let report = api_call(host, "GET", "/v1/flows", "")?.body;
    ensure!(report["gaps"] == Value::Array(Vec::new()), "incomplete report: {}", report["gaps"]);
    let mut counts = FlowCounts::new();
    for flow in report["flows"].as_array().context("the report has no flows")? {
        let (source, destination) = (&flow["source"], &flow["destination"]);
        let (from, address) = (text(&source["name"]), text(&source["address"]));
        let to = text(destination.get("name").unwrap_or_else(|| &destination["address"]));
        let port = format!("{}/{}", flow["port"], text(&flow["protocol"]));
        let name = format!("{from} ({address}) to {to}, {port}");
        let count = flow["count"].as_u64().context("a flow has no count")?;
        *counts.entry((name, text(&flow["verdict"]), text(&flow["policy"]))).or_default() += count;
    }
    Ok(counts)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Fails with an evenly spread sample of the mismatches, if there are any.
fn report(wrong: &[String]) -> anyhow::Result<()> {
    let sample: Vec<_> = wrong.iter().step_by(wrong.len() / 30 + 1).map(String::as_str).collect();
    ensure!(wrong.is_empty(), "{} mismatches, including:\n{}", wrong.len(), sample.join("\n"));
    Ok(())
}

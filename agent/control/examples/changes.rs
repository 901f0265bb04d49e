//! Makes one kind of change on a host of a given size. `make bench-check` counts the instructions.
//!
//! `changes KIND SIZE` prints the state of such a host. `changes KIND SIZE ROUNDS` restores a
//! controller from that state on stdin, and makes the change `ROUNDS` times. The hosts and changes
//! are those of `make bench-changes`, without the disk, the kernel and the second host.

use std::{collections::VecDeque, error::Error, io, time::Duration};

use serde_json::{from_value, json};
use weft_control::{
    Config, Controller, Effect, Event, KernelResult, KernelWork, Now, Start,
    fixture::{Builder, host_context, node_id},
    projection::NatSettings,
    records::peer_cache::PeerCache,
    request::{Answer, AttachRequest, Request, RequestId, Sandbox, ServiceName, ServiceOrder},
    state::LocalState,
};
use weft_desired::Attached;
use weft_ipam::Timing;

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [kind, size, rounds @ ..] = arguments.as_slice() else {
        return Err("usage: changes attach|policy|service SIZE [ROUNDS]".into());
    };
    let Some(rounds) = rounds.first() else {
        let mut host = Host::start(LocalState::default())?;
        match kind.as_str() {
            "attach" => host.add_containers(size.parse()?)?,
            _ => host.add_networks(size.parse()?)?,
        }
        return Ok(serde_json::to_writer(io::stdout().lock(), &*host.core.snapshot().state)?);
    };
    let mut host = Host::start(serde_json::from_str(&io::read_to_string(io::stdin())?)?)?;
    (0..rounds.parse()?).try_for_each(|round| match kind.as_str() {
        "attach" => host.attach_and_detach(),
        "policy" => host.add_and_remove_policy(round),
        "service" => host.update_service(round),
        _ => Err(format!("unknown kind of change: {kind}").into()),
    })
}

/// A controller whose disk and kernel complete all work at once.
struct Host {
    core: Controller,
    uptime: Duration,
}

impl Host {
    fn start(state: LocalState) -> Result<Self> {
        let config = Config {
            host: host_context(),
            timing: Timing::default(),
            keep_unused: Duration::from_secs(30),
            domain: "weft.internal".parse()?,
            encryption_missing: None,
            seed: [u8::from(state.is_new()); 32],
        };
        let node = Builder::default().node(1).view().members[&node_id(1)].node.clone();
        let start = Start {
            node: node.ok_or("the fixture has no node record")?,
            ports: state.endpoints.by_id.keys().copied().collect(),
            state,
            peers: PeerCache::default(),
            orphans: [].into(),
            boot: "first".into(),
        };
        let core = Controller::restore(config, NatSettings::default(), start, Now::default())?;
        // The warm-up has ended by then.
        let mut host = Self { core, uptime: Duration::from_mins(1) };
        host.step(Event::Tick)?;
        Ok(host)
    }

    fn add_containers(&mut self, count: u16) -> Result {
        let network = json!({"name": "n0", "subnets": ["10.100.0.0/20"]});
        self.request(Request::CreateNetwork(from_value(network)?))?;
        (0..count).try_for_each(|n| self.attach("n0", &format!("c{n}")))
    }

    fn add_networks(&mut self, count: u16) -> Result {
        for n in 0..count {
            let network = format!("n{n}");
            self.request(Request::CreateNetwork(from_value(json!({"name": network}))?))?;
            self.attach(&network, &format!("c{n}"))?;
            for k in 0..4 {
                let published =
                    [json!({"protocol": "tcp", "port": 10_000 + 4 * n + k, "target": 80})];
                let service =
                    json!({"name": format!("s{k}"), "network": network, "published": published});
                self.request(Request::Service(ServiceOrder::Create(from_value(service)?)))?;
            }
            self.add_policy(&network, 1)?;
            self.add_policy(&network, 2)?;
        }
        Ok(())
    }

    fn attach(&mut self, network: &str, name: &str) -> Result {
        let attach = json!({"network": network, "name": name, "sandbox": Sandbox::Pid(7)});
        let (attach, sandbox) = (from_value(attach)?, format!("sandbox-{name}"));
        let request = AttachRequest { attach, sandbox, reserved: Vec::new() };
        self.request(Request::Attach(request)).map(drop)
    }

    fn add_policy(&mut self, network: &str, port: u16) -> Result<Answer> {
        let ports = [json!({"protocol": "tcp", "port": port})];
        let policy = json!({"action": "deny", "to": {"labels": {"role": "x"}}, "ports": ports});
        self.request(Request::AddPolicy {
            network: network.into(),
            policy: from_value(policy)?,
            owner: None,
        })
    }

    fn attach_and_detach(&mut self) -> Result {
        self.attach("n0", "spare")?;
        self.request(Request::Detach { endpoint: "spare".into(), network: None }).map(drop)
    }

    fn add_and_remove_policy(&mut self, round: u16) -> Result {
        let Answer::Policy(name) = self.add_policy("n0", 100 + round)? else {
            return Err("the response is not the policy's name".into());
        };
        self.request(Request::RemovePolicy { network: "n0".into(), name }).map(drop)
    }

    fn update_service(&mut self, round: u16) -> Result {
        let name = ServiceName { service: "s0".parse()?, network: Some("n0".into()) };
        let prefer = ["local", "none"][usize::from(round % 2)];
        let update = from_value(json!({"prefer": prefer}))?;
        self.request(Request::Service(ServiceOrder::Update { name, update, revision: None }))
            .map(drop)
    }

    fn request(&mut self, request: Request) -> Result<Answer> {
        self.step(Event::Request(RequestId(1), request))?.ok_or_else(|| "no response".into())
    }

    /// Applies `event` and the events that its effects cause. Returns the response, if there is one.
    fn step(&mut self, event: Event) -> Result<Option<Answer>> {
        let (mut events, mut response) = (VecDeque::from([event]), None);
        while let Some(event) = events.pop_front() {
            self.uptime += Duration::from_millis(1);
            let now = Now { uptime: self.uptime, unix: 1_800_000_000 + self.uptime.as_secs() };
            for effect in self.core.step(now, event) {
                match effect {
                    Effect::Persist(_) => events.push_back(Event::Disk(Ok(()))),
                    Effect::Kernel(work) => events.extend(complete(work).map(Event::Kernel)),
                    Effect::Answer(_, answer) => response = Some(answer?),
                    _ => {}
                }
            }
        }
        Ok(response)
    }
}

fn complete(work: KernelWork) -> Option<KernelResult> {
    Some(match work {
        KernelWork::Attach(work) => {
            let attached = Attached { ifname: "eth0".into(), host_ifname: "p1".into() };
            KernelResult::Attached { endpoint: work.spec.endpoint, outcome: Ok(attached) }
        }
        KernelWork::Detach { endpoint, .. } => KernelResult::Detached { endpoint, outcome: Ok(()) },
        KernelWork::ScanPorts { request, ports } => {
            KernelResult::PortsScanned { request, ports, taken: [].into() }
        }
        _ => return None,
    })
}

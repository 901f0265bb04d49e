//! The operations and faults of a run.

use std::{net::Ipv4Addr, time::Duration};

use rand::{
    Rng as _,
    seq::{IndexedRandom as _, IteratorRandom as _},
};
use serde_json::json;
use weft_control::{
    Event,
    request::{Request, RequestId},
};

use super::{
    daemon::{Container, NETWORK, Phase, Release},
    world::{Checked, World},
};
use crate::desired::GENERIC;

const ACTIONS: usize = 40;
const NAMES: [(&str, &str); 4] =
    [("web-1", "web"), ("web-2", "web"), ("db-1", "db"), ("job-1", "job")];

#[derive(Clone, Copy, Debug)]
enum Action {
    /// Starts a new container. A stopped one with its name is removed first.
    Run,
    Start,
    Stop,
    Pause,
    Rename,
    /// Connects a new container to the network, after it has run elsewhere.
    Connect,
    Hang,
    StopDaemon,
    CrashDaemon,
    CrashAgent,
    PowerCut,
}

const WEIGHTS: [(Action, u32); 11] = [
    (Action::Run, 12),
    (Action::Start, 6),
    (Action::Stop, 10),
    (Action::Pause, 3),
    (Action::Rename, 1),
    (Action::Connect, 4),
    (Action::Hang, 1),
    (Action::StopDaemon, 3),
    (Action::CrashDaemon, 2),
    (Action::CrashAgent, 3),
    (Action::PowerCut, 1),
];

pub(super) fn random(world: &mut World) -> Checked {
    let World { random, daemon, loss, .. } = world;
    daemon.release = *[Release::V20, Release::V28, Release::V29].choose(random).unwrap();
    (daemon.live_restore, daemon.is_readable) = (random.random_bool(0.3), random.random_bool(0.7));
    *loss = if random.random() { 0.3 } else { 0.0 };
    // Some checks hold only without crashes, which are the last three actions.
    let actions = &WEIGHTS[..WEIGHTS.len() - 3 * usize::from(random.random_bool(0.3))];
    let setup = format!(
        "{:?}, live restore {}, readable {}",
        daemon.release, daemon.live_restore, daemon.is_readable
    );
    world.note(&setup);
    set_up(world)?;
    for _ in 0..ACTIONS {
        recover(world, 0.5);
        let action = actions.choose_weighted(&mut world.random, |it| it.1).unwrap().0;
        act(world, action);
        let longest = *[1, 30, 30, 200, 200, 1000, 3000, 20_000].choose(&mut world.random).unwrap();
        let pause = world.random.random_range(0..longest);
        world.run_for(pause)?;
    }
    while world.agent.is_none() || !is_usable(world) || !world.daemon.is_idle() {
        recover(world, 1.0);
        world.run_for(1000)?;
    }
    world.run_for(125_000)?;
    world.check_settled()
}

/// Returns the calls for the events that the testbed records with real daemons.
pub(super) fn recorded(release: Release) -> Checked<String> {
    let mut world = World::new(0, None);
    (world.daemon.release, world.daemon.is_readable) = (release, true);
    set_up(&mut world)?;
    world.daemon.containers.push(Container {
        name: "web".into(),
        service: "web",
        restarts: true,
        ..Container::default()
    });
    let mut text = String::new();
    for event in [
        "start",
        "stop",
        "start",
        "shutdown",
        "boot",
        "crash",
        "boot",
        "crash",
        "boot with live restore",
        "stop",
    ] {
        world.made.clear();
        match event {
            "start" => world.daemon.start(0),
            "stop" => world.daemon.stop(0),
            "shutdown" => world.daemon.shut_down(),
            "crash" => world.crash_daemon(),
            _ => {
                world.daemon.live_restore = event != "boot";
                world.daemon.boot(false);
            }
        }
        world.run_for(5000)?;
        let calls = world.made.iter().map(|(method, body)| {
            let is_named = body["Options"]["com.docker.network.endpoint.name"].is_string();
            format!("  {method}{}\n", if is_named { " with the name" } else { "" })
        });
        text += &format!("{event}\n{}", String::from_iter(calls));
    }
    Ok(text)
}

/// Creates a network on which a policy distinguishes the containers' roles.
fn set_up(world: &mut World) -> Checked {
    world.start_agent();
    let pool = world.call("IpamDriver.RequestPool", json!({"Pool": "10.40.0.0/16"}))?;
    world.daemon.pool = pool["PoolID"].as_str().unwrap().into();
    let network = json!({
        "NetworkID": NETWORK,
        "Options": {GENERIC: {"weft.network": "app", "weft.gateway": "true"}},
        "IPv4Data": [{"AddressSpace": "weft", "Pool": pool["Pool"]}],
    });
    world.call("NetworkDriver.CreateNetwork", network)?;
    let policy = json!({"action": "deny", "from": {"labels": {"role": "guest"}}});
    let request = Request::AddPolicy {
        network: "app".into(),
        policy: serde_json::from_value(policy).unwrap(),
    };
    world.control(Event::Request(RequestId(0), request));
    world.run_for(100)
}

fn recover(world: &mut World, chance: f64) {
    if world.agent.is_none() && world.random.random_bool(chance) {
        world.note("the agent starts");
        world.start_agent();
    }
    if world.daemon.phase == Phase::Down && world.random.random_bool(chance) {
        let loses_endpoints = world.random.random_bool(0.3);
        world.note(&format!("the daemon starts, and loses endpoints: {loses_endpoints}"));
        world.daemon.default_binding =
            world.random.random_bool(0.5).then_some(Ipv4Addr::LOCALHOST.into());
        world.daemon.boot(loses_endpoints);
    }
}

fn is_usable(world: &World) -> bool {
    world.daemon.phase == Phase::Up && world.daemon.hung_until <= world.now
}

/// Performs `action` if it applies.
fn act(world: &mut World, action: Action) {
    match action {
        Action::CrashAgent => world.crash_agent(),
        Action::CrashDaemon => world.crash_daemon(),
        Action::PowerCut => {
            world.crash_daemon();
            world.crash_agent();
            world.host.ports.clear();
            world.daemon.containers.iter_mut().for_each(|it| it.is_running = false);
        }
        _ if !is_usable(world) => return,
        Action::StopDaemon => world.daemon.shut_down(),
        Action::Hang => {
            world.daemon.hung_until =
                world.now + Duration::from_millis(world.random.random_range(0..15_000))
        }
        _ => {
            if let Some(at) = change_container(world, action) {
                world.note(&format!("{action:?} {at}: {}", world.daemon.containers[at].name));
            }
            return;
        }
    }
    world.note(&format!("{action:?}"));
}

fn change_container(World { random, daemon, .. }: &mut World, action: Action) -> Option<usize> {
    if let Action::Run | Action::Connect = action {
        let (name, service) = *NAMES.choose(random)?;
        let holder = daemon.existing().find(|(_, it)| it.name == name).map(|(at, _)| at);
        if let Some(at) = holder {
            let old = &mut daemon.containers[at];
            old.is_removed = !old.is_running && old.steps.is_empty();
            old.is_removed.then(|| daemon.event(at, "destroy"))?;
        }
        let (at, has_run) = (daemon.containers.len(), matches!(action, Action::Connect));
        daemon.containers.push(Container {
            name: name.into(),
            service,
            role: if random.random_bool(0.7) { "staff" } else { "guest" },
            fixed: random.random_bool(0.2).then_some([10, 40, 200, 1].into()),
            restarts: random.random_bool(0.8),
            has_check: random.random(),
            has_run,
            ..Container::default()
        });
        daemon.event(at, "create");
        if !has_run {
            daemon.start(at);
        }
        return Some(at);
    }
    let must_run = !matches!(action, Action::Start);
    let (at, _) = daemon
        .existing()
        .filter(|(_, it)| it.steps.is_empty() && it.is_running == must_run)
        .choose(random)?;
    let container = &mut daemon.containers[at];
    match action {
        Action::Start => daemon.start(at),
        Action::Stop => daemon.stop(at),
        Action::Rename => {
            container.name = format!("renamed-{at}");
            daemon.event(at, "rename");
        }
        _ => {
            container.is_paused ^= true;
            let event = if container.is_paused { "pause" } else { "unpause" };
            daemon.event(at, event);
        }
    }
    Some(at)
}

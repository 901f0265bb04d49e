//! The operations and faults of a run.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use rand::{
    RngExt as _,
    seq::{IndexedRandom as _, IteratorRandom as _},
};
use serde_json::json;
use weft_control::{
    Event,
    request::{Request, RequestId},
};

use super::{
    checks::SETTLE_MILLIS,
    daemon::{Container, Daemon, Endpoint, Phase, Release},
    network::{APP, BACK, Network},
    world::{Checked, World},
};

pub(super) const FIXED: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 40, 200, 1));
const ACTIONS: usize = 48;
/// The choices for the networks of a container, in the order in which it joins them.
const NETWORKS: [&[&str]; 5] = [&[APP], &[APP], &[BACK], &[APP, BACK], &[BACK, APP]];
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
    /// Connects a new container to its networks, after it has run elsewhere.
    Connect,
    /// Stops a network's containers, and removes it.
    RemoveNetwork,
    /// Creates a network again after its removal.
    CreateNetwork,
    /// Deletes the weft networks that Docker has released, as the agent's cleanup does.
    CleanUp,
    Hang,
    StopDaemon,
    CrashDaemon,
    CrashAgent,
    PowerCut,
}

const WEIGHTS: [(Action, u32); 14] = [
    (Action::Run, 12),
    (Action::Start, 6),
    (Action::Stop, 10),
    (Action::Pause, 3),
    (Action::Rename, 1),
    (Action::Connect, 4),
    (Action::RemoveNetwork, 2),
    (Action::CreateNetwork, 8),
    (Action::CleanUp, 3),
    (Action::Hang, 1),
    (Action::StopDaemon, 3),
    (Action::CrashDaemon, 2),
    (Action::CrashAgent, 3),
    (Action::PowerCut, 1),
];

pub(super) fn random(world: &mut World) -> Checked {
    let World { random, daemon, loss, .. } = world;
    daemon.release = *[Release::V20, Release::V28, Release::V29].choose(random).unwrap();
    daemon.live_restore = random.random_bool(0.3);
    daemon.is_readable = random.random_bool(0.7);
    *loss = if random.random() { 0.3 } else { 0.0 };
    // Some runs have no crashes, which are the last three actions.
    let actions =
        if random.random_bool(0.3) { &WEIGHTS[..WEIGHTS.len() - 3] } else { &WEIGHTS[..] };

    let setup = format!(
        "{:?}, live restore {}, readable {}",
        daemon.release, daemon.live_restore, daemon.is_readable
    );
    world.note(&setup);
    set_up(world)?;

    for _ in 0..ACTIONS {
        recover(world, 0.5);
        let (action, _) =
            actions.choose_weighted(&mut world.random, |(_, weight)| *weight).unwrap();
        act(world, *action);

        let longest = *[1, 30, 30, 200, 200, 1000, 3000, 20_000].choose(&mut world.random).unwrap();
        let pause = world.random.random_range(0..longest);
        world.run_for(pause)?;
    }
    settle(world)
}

/// Ends all faults, waits for the driver's cleanup, and checks the result.
pub(super) fn settle(world: &mut World) -> Checked {
    while world.agent.is_none() || !world.is_api_up() || !world.daemon.is_idle() {
        recover(world, 1.0);
        world.run_for(1000)?;
    }
    world.run_for(SETTLE_MILLIS)?;
    world.check_settled()
}

/// Returns the calls for the events that the testbed records with real daemons.
pub(super) fn recorded(release: Release) -> Checked<String> {
    let mut world = World::new(0, None);
    world.daemon.release = release;
    world.daemon.is_readable = true;
    set_up(&mut world)?;
    world.daemon.containers.push(Container {
        name: "web".into(),
        service: "web",
        restarts: true,
        endpoints: vec![Endpoint::default()],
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

        text += &format!("{event}\n");
        for (method, body) in &world.made {
            let is_named = body["Options"]["com.docker.network.endpoint.name"].is_string();
            text += &format!("  {method}{}\n", if is_named { " with the name" } else { "" });
        }
    }
    Ok(text)
}

/// Creates both networks. On the first, a policy distinguishes the containers' roles.
pub(super) fn set_up(world: &mut World) -> Checked {
    world.start_agent();
    world.daemon.networks = vec![Network::new(0, APP), Network::new(1, BACK)];
    world.run_until(Daemon::is_idle)?;
    let policy = json!({"action": "deny", "from": {"labels": {"role": "guest"}}});
    let request = Request::AddPolicy {
        network: APP.into(),
        policy: serde_json::from_value(policy).unwrap(),
        owner: None,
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

/// Performs `action` if it applies.
fn act(world: &mut World, action: Action) {
    match action {
        Action::CrashAgent => world.crash_agent(),
        Action::CrashDaemon => world.crash_daemon(),
        Action::PowerCut => {
            world.crash_daemon();
            world.crash_agent();
            world.host.ports.clear();
            world.daemon.containers.iter_mut().for_each(|container| container.is_running = false);
        }
        Action::CleanUp => clean_up(world),

        // The other actions need Docker's API.
        _ if !world.is_api_up() => return,
        Action::RemoveNetwork => {
            let usable = world.daemon.networks.iter_mut().filter(|network| network.is_usable());
            let Some(network) = usable.choose(&mut world.random) else { return };
            network.close();
        }
        Action::CreateNetwork => {
            let networks = &mut world.daemon.networks;
            let is_free =
                |name: &&str| !networks.iter().any(|other| other.name == *name && other.has_name());
            let Some(name) = [APP, BACK].into_iter().find(is_free) else { return };
            networks.push(Network::new(networks.len(), name));
        }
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

fn clean_up(world: &mut World) {
    for name in [APP, BACK] {
        let network = world.agent.as_ref().and_then(|agent| agent.network(name));
        if let Some(id) = network.filter(|id| !world.host.registry.bound().contains(id)) {
            world.control(Event::Request(RequestId(0), Request::EndNetwork(id)));
        }
    }
}

fn add_container(World { random, daemon, .. }: &mut World, has_run: bool) -> Option<usize> {
    let (name, service) = *NAMES.choose(random)?;

    let mut endpoints = Vec::new();
    for &wanted in *NETWORKS.choose(random)? {
        let is_wanted = |network: &Network| network.name == wanted && network.is_usable();
        let Some(network) = daemon.networks.iter().position(is_wanted) else { continue };
        let fixed = (wanted == APP && random.random_bool(0.2)).then_some(FIXED);
        endpoints.push(Endpoint { network, fixed, ..Endpoint::default() });
    }

    let holder = daemon.existing().find(|(_, container)| container.name == name);
    if endpoints.is_empty() || holder.is_some_and(|(_, container)| container.is_in_use()) {
        return None;
    }
    if let Some((at, _)) = holder {
        daemon.remove(at);
    }

    let at = daemon.create(Container {
        name: name.into(),
        service,
        role: if random.random_bool(0.7) { "staff" } else { "guest" },
        restarts: random.random_bool(0.8),
        has_check: random.random(),
        has_run,
        endpoints,
        ..Container::default()
    });
    if !has_run {
        daemon.start(at);
    }
    Some(at)
}

fn change_container(world: &mut World, action: Action) -> Option<usize> {
    if let Action::Run | Action::Connect = action {
        return add_container(world, matches!(action, Action::Connect));
    }

    let World { random, daemon, .. } = world;
    let applies = |container: &Container| match action {
        _ if container.is_locked() => false,
        Action::Start => daemon.can_start(container),
        _ => container.is_running,
    };
    let (at, _) = daemon.existing().filter(|(_, container)| applies(container)).choose(random)?;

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

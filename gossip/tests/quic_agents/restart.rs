use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use tokio::{runtime::Runtime, time::Instant};
use weft_gossip::{
    identity::Identity,
    quic::{Session, SessionId},
};

use crate::{
    cluster::{Agent, Cluster, TIMEOUT, back_off, without_timeouts},
    member::{Member, all_alive},
};

/// Three members, of which the last runs on its own runtime so that it can be killed without
/// closing its connections.
struct Lab {
    runtime: Runtime,
    _dir: tempfile::TempDir,
    stay: Vec<Member>,
    dies: Option<(Runtime, Member)>,
    identity: Identity,
    seeds: Vec<SocketAddr>,
}

impl Lab {
    fn start() -> Self {
        let runtime = Runtime::new().unwrap();
        let cluster = runtime.block_on(async { Cluster::start() });
        let (one, two, three) = runtime.block_on(async {
            let one = cluster.admit("beta").await;
            let two = cluster.admit("gamma").await;
            (one, two, cluster.admit("delta").await)
        });
        let agents = runtime.block_on(async {
            [one, two].map(|identity| {
                Agent::start_with(identity, |config| config.timing = without_timeouts())
            })
        });
        let seeds: Vec<_> = agents.iter().map(Agent::address).collect();
        let stay = runtime.block_on(async {
            agents.into_iter().map(|agent| Member::start(agent, 1, &seeds)).collect()
        });
        let dies = Runtime::new().unwrap();
        let member = dies.block_on(async { Member::start(Agent::start(three.clone()), 1, &seeds) });
        let lab = Self {
            runtime,
            _dir: cluster.dir,
            stay,
            dies: Some((dies, member)),
            identity: three,
            seeds,
        };
        lab.runtime.block_on(async {
            let (_, dies) = lab.dies.as_ref().unwrap();
            all_alive(&[&lab.stay[0], &lab.stay[1], dies]).await;
        });
        lab
    }

    fn dies(&self) -> &Member {
        &self.dies.as_ref().unwrap().1
    }

    /// Kills the last member and restarts it after `pause` with `seeds` seed addresses. Waits until
    /// every pair agrees on a set of only new sessions.
    fn restart(&mut self, generation: u32, pause: Duration, seeds: usize) {
        let before: Vec<_> = self.stay.iter().map(|m| ids(m, self.dies())).collect();
        assert!(
            before.iter().all(|ids| !ids.is_empty()),
            "members must be connected before the restart"
        );
        let (runtime, member) = self.dies.take().unwrap();
        let address = member.agent.address();
        runtime.shutdown_background();
        drop(member);
        self.runtime.block_on(async { tokio::time::sleep(pause).await });

        let end = Instant::now() + TIMEOUT;
        while std::net::UdpSocket::bind(address).is_err() {
            assert!(Instant::now() < end, "{address} is still in use");
            std::thread::yield_now();
        }
        let begin = Instant::now();
        let runtime = Runtime::new().unwrap();
        let member = runtime.block_on(async {
            let identity = self.identity.clone();
            let agent = Agent::start_with(identity, |config| config.bind = address);
            Member::start(agent, generation, &self.seeds[..seeds])
        });
        loop {
            let renewed = self.stay.iter().zip(&before).all(|(stays, before)| {
                let (here, there) = (ids(stays, &member), ids(&member, stays));
                !here.is_empty() && here == there && here.is_disjoint(before)
            });
            if renewed {
                break;
            }
            let state = || self.stay.iter().map(|m| m.agent.state()).collect::<Vec<_>>().join("\n");
            assert!(begin.elapsed() < TIMEOUT, "{}", state());
            self.runtime.block_on(back_off(begin));
        }
        self.dies = Some((runtime, member));
    }
}

#[test]
fn sessions_recover_after_kill_without_waiting_for_timeout() {
    let mut lab = Lab::start();

    let cases = [(0, 2), (30, 1), (400, 2), (1000, 1), (2000, 2), (5000, 1)];
    for (generation, (pause, seeds)) in (2..).zip(cases) {
        lab.restart(generation, Duration::from_millis(pause), seeds);
        lab.runtime.block_on(async {
            all_alive(&[&lab.stay[0], &lab.stay[1], lab.dies()]).await;
        });
    }

    lab.dies.take().unwrap().0.shutdown_background();
}

fn ids(here: &Member, there: &Member) -> BTreeSet<SessionId> {
    let sessions = here.agent.carrier.sessions(there.node());
    sessions.iter().map(Session::id).collect()
}

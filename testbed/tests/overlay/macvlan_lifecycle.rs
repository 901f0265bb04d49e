//! The life cycle of macvlan containers, including agent restarts and cleanup.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::{Lab, Lan, NetworkView, Stop, eventually, holds_for};

const TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for namespace cleanup, which the kernel serialises across the whole machine.
const CLEANUP_TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn endpoints_survive_agent_and_end_with_namespace() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    let lan = Lan::beside(host)?;
    let before = lan.belongings()?;
    host.weft(Lan::CREATE)?.ok()?;
    let [one, two] = lan.pair("lan")?;
    let third = host.container("third")?;
    third.attach("lan", "")?;
    for (how, ends) in [(Stop::Killed, None), (Stop::Gracefully, Some(&third))] {
        let known = NetworkView::read(host, "lan")?;
        host.stop_agent(how)?;
        Lan::meet(&one, &two, "lan")?;
        one.pings("10.70.0.1")?;
        // One container exits while the agent is down.
        if let Some(ends) = ends {
            ends.kill();
        }
        host.start_agent()?;
        eventually(TIMEOUT, "names resolve again", || one.ping("two"))?;
        let mut left = known.endpoints.clone();
        left.retain(|name| ends.is_none_or(|ended| ended.name() != name));
        eventually(TIMEOUT, "the endpoints match the running containers", || {
            let now = NetworkView::read(host, "lan")?;
            ensure!(now.id == known.id && now.endpoints == left, "got {now:?}, expected {left:?}");
            Ok(())
        })?;
    }
    // The restarted agent does not allocate addresses that are in use.
    let four = host.container("four")?;
    let ip = four.attach("lan", "")?.ip4;
    ensure!([&one, &two].iter().all(|other| other.on("lan").unwrap().ip4 != ip), "{ip:?}");

    // A namespace outlives its first process while another process uses it.
    let web = host.weft("run --network lan --name web -d -- sleep 600")?.ok()?;
    let beside = "run --network container:web --name beside";
    host.weft(&format!("{beside} -- ping -n -c1 -W30 one"))?.ok()?;
    let keeper = host.weft(&format!("{beside} -d -- sleep 600"))?.ok()?;
    host.sh(&format!("kill -KILL {web}"))?;
    one.reaches("web", TIMEOUT)?;
    holds_for(Duration::from_secs(2), "web is reachable", || one.pings("web"))?;
    // A restarted agent finds the namespace through the remaining process.
    host.stop_agent(Stop::Killed)?;
    host.start_agent()?;
    let keeper = keeper.trim();
    let lookup = format!("nsenter --target {keeper} --net --mount -- getent ahostsv4 one");
    eventually(TIMEOUT, "names resolve in the shared namespace", || host.sh(&lookup))?;
    one.reaches("web", TIMEOUT)?;
    host.sh(&format!("kill -KILL {keeper}"))?;
    eventually(CLEANUP_TIMEOUT, "the endpoint web is removed", || {
        let now = NetworkView::read(host, "lan")?;
        ensure!(!now.endpoints.contains(&"web".to_owned()), "{now:?}");
        ensure!(one.resolve("web").is_err(), "web still resolves");
        Ok(())
    })?;
    // A bind-mounted namespace can be attached too.
    host.sh("ip netns add box")?;
    host.weft("attach /run/netns/box --network lan --name box")?.ok()?;
    one.reaches("box", TIMEOUT)?;
    host.sh("ip netns del box")?;
    for container in [one, two, four] {
        container.kill();
    }
    eventually(CLEANUP_TIMEOUT, "all endpoints and interfaces are removed", || {
        let now = NetworkView::read(host, "lan")?;
        ensure!(now.endpoints.is_empty(), "{now:?}");
        let left = lan.belongings()?;
        ensure!(left == before, "got {left}, expected {before}");
        Ok(())
    })?;
    host.weft("network rm lan")?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn container_churn_leaks_no_descriptors() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    let _lan = Lan::beside(host)?;
    host.weft(Lan::CREATE)?.ok()?;
    let one = host.container("one")?;
    one.attach("lan", "")?;
    // Each container costs the agent descriptors for DNS sockets, redirect rules and process
    // watches.
    let descriptors = || -> anyhow::Result<usize> {
        let count = "for p in /proc/[0-9]*; do
                       tr '\\0' ' ' <$p/cmdline 2>/dev/null | grep -q 'weft agent' || continue
                       ls $p/fd
                     done | wc -l";
        Ok(host.sh(count)?.trim().parse()?)
    };
    let settled = || {
        eventually(CLEANUP_TIMEOUT, "only the endpoint `one` remains", || {
            let now = NetworkView::read(host, "lan")?;
            ensure!(now.endpoints == ["one"], "{now:?}");
            Ok(())
        })
    };
    let round = |round: u8| -> anyhow::Result<()> {
        host.sh(&format!(
            "for n in 1 2 3 4 5 6 7 8; do
               weft run --network lan --name r{round}-$n -- ping -n -c1 -W30 one >/dev/null &
               pids=\"$pids $!\"
             done
             for pid in $pids; do wait $pid; done"
        ))?;
        settled()
    };
    round(0)?;
    let before = descriptors()?;
    ensure!(before > 10, "found only {before} descriptors of the agent");
    (1..4).try_for_each(round)?;
    eventually(TIMEOUT, "the agent has closed the containers' descriptors", || {
        let now = descriptors()?;
        ensure!(now <= before, "{now} descriptors, up from {before}");
        Ok(())
    })?;
    for _ in 0..8 {
        one.detach("lan")?;
        one.attach("lan", "")?;
        one.pings("one")?;
    }
    eventually(TIMEOUT, "the agent has closed the old endpoints' descriptors", || {
        let now = descriptors()?;
        ensure!(now <= before + 2, "{now} descriptors, up from {before}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

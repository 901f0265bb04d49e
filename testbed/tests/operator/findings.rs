//! Checks which hosts report an injected fault in `weft status`.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{Lab, Stop, eventually};

/// The tests of the failure detector and the path prober bound detection times, in virtual time.
const TIMEOUT: Duration = Duration::from_mins(1);

type Act<'a> = &'a dyn Fn() -> anyhow::Result<()>;

#[test]
fn faults_raise_findings_and_repairs_clear_them() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app")?;
    lab.create_network("secret --encrypted")?;
    let mut containers = Vec::new();
    for host in lab.hosts() {
        let container = host.container("shop")?;
        container.attach("app", "")?;
        container.attach("secret", "")?;
        containers.push(container);
    }
    let (one, two) = (lab.host(1), lab.host(2));
    all_clear(&lab)?;

    let close = |port: &str| {
        two.sh(&format!(
            "nft 'add table inet t; add chain inet t i {{ type filter hook input priority -300; }}; \
             add rule inet t i udp dport {port} drop'"
        ))
        .map(drop)
    };
    let open = || two.sh("nft delete table inet t").map(drop);
    let service = "service create shop --network app --port 80 --check tcp:80 --check-interval 1s";
    // Each case: description, injection, repair, finding id, and the hosts that report the finding.
    let faults: [(&str, Act<'_>, Act<'_>, &str, &[u8]); 5] = [
        (
            "the path MTU to h2 is 1400 bytes",
            &|| lab.narrow(2, Some(1400)),
            &|| lab.narrow(2, None),
            "vxlan-narrow",
            &[1, 2],
        ),
        ("h2 drops VXLAN", &|| close("4789"), &open, "vxlan-unreachable", &[1, 2, 3]),
        (
            "the agent on h2 is killed",
            &|| two.stop_agent(Stop::Killed),
            &|| two.start_agent(),
            "agent-unreachable",
            &[1, 3],
        ),
        ("the link of h2 is down", &|| lab.cut(2), &|| lab.mend(2), "node-silent", &[1, 2, 3]),
        (
            "all backends of a service are down",
            &|| one.weft(service)?.ok().map(drop),
            &|| one.weft("service rm shop --network app")?.ok().map(drop),
            "service-down",
            &[1, 2, 3],
        ),
    ];
    for (what, inject, repair, finding, places) in faults {
        inject()?;
        for &place in places {
            let host = lab.host(place);
            eventually(TIMEOUT, &format!("the finding {finding} appears ({what})"), || {
                host.finding(finding, &[])
            })?;
        }
        repair()?;
        all_clear(&lab).with_context(|| format!("findings remain after the repair of: {what}"))?;
    }

    // If the control port is blocked, agents relay through another node and `weft nodes` shows it.
    close("6790")?;
    eventually(TIMEOUT, "h1 reaches h2 through a relay", || {
        let nodes = one.weft_json("nodes")?;
        let h2 = nodes.as_array().into_iter().flatten().find(|node| node["name"] == "h2");
        ensure!(h2.is_some_and(|node| node["relayed"] == true), "{nodes}");
        one.weft("status")?.ok()
    })?;
    lab.finish();
    Ok(())
}

/// Waits until no host reports a finding.
fn all_clear(lab: &Lab) -> anyhow::Result<()> {
    for host in lab.hosts() {
        eventually(TIMEOUT, "`weft status` reports no findings", || host.weft("status")?.ok())?;
    }
    Ok(())
}

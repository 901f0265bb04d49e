//! Starts and ends incidents on weft's hosts.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::{Disk, Lab, Stop, eventually, pace};

use super::{
    incident::{API, Incident, PAGE, WEB},
    project::HOSTS,
    site::Site,
};
use crate::harness::{
    filter::{Filter, both_ways},
    outcome::{Failure, Outcome},
};

pub(super) fn begin(incident: Incident, site: &Site<'_>, lab: &Lab) -> Outcome {
    match incident {
        Incident::LinkAway { host } => {
            OUTAGE.block(lab, &both_ways(host, 1..=HOSTS), "ether type ip")?;
            pace(Duration::from_secs(5));
            OUTAGE.clear(lab)?;
        }
        Incident::AgentDown { host, frozen: true } => site.node(host).freeze_agent(true)?,
        Incident::AgentDown { host, frozen: false } => {
            site.node(host).stop_agent(Stop::Gracefully)?
        }
        Incident::RouteLost { hosts: [one, other] } => {
            OUTAGE.block(lab, &both_ways(one, [other]), "ether type ip")?;
        }
        Incident::ReplicaDies { disk } => {
            let host = API.second_host();
            disk.set_on(lab.host(host))?;
            site.script(host, API, "docker update --restart no $(containers); signal KILL")?;
            await_single_replica(site)?;
        }
        Incident::SlowDisk => {
            Disk::Slow.set_on(lab.host(WEB.host()))?;
            site.script(WEB.host(), WEB, "REPLICAS=1; up --force-recreate")?;
        }
        Incident::BriefReplica => {
            site.drain_host(PAGE.host())?;
            let run_briefly = "REPLICAS=1; up; sleep 4; docker rm -f $(containers)";
            site.script(PAGE.second_host(), PAGE, run_briefly)?;
        }
    }
    Ok(())
}

pub(super) fn end(incident: Incident, site: &Site<'_>, lab: &Lab) -> Outcome {
    match incident {
        Incident::LinkAway { .. } => {}
        Incident::AgentDown { host, frozen: true } => site.node(host).freeze_agent(false)?,
        Incident::AgentDown { host, frozen: false } => site.node(host).start_agent()?,
        Incident::RouteLost { .. } => OUTAGE.clear(lab)?,
        Incident::ReplicaDies { .. } => {
            let host = API.second_host();
            Disk::Good.set_on(lab.host(host))?;
            let start = "docker restart $(docker update --restart unless-stopped $(containers))";
            site.script(host, API, start)?;
        }
        Incident::SlowDisk => Disk::Good.set_on(lab.host(WEB.host()))?,
        Incident::BriefReplica => {
            site.node(PAGE.host()).cli(&format!("drain h{} --undo", PAGE.host()))?;
        }
    }
    Ok(())
}

/// Waits until the dead replicas have left DNS. Traefik's retries would hide them from the clients.
fn await_single_replica(site: &Site<'_>) -> Outcome {
    let survivor = site.address(API)?;
    let look_up = "docker exec $(containers) getent ahostsv4 api | cut -d' ' -f1 | sort -u";
    let resolved = eventually(TIMEOUT, "api resolves only to its running replica", || {
        let addresses = site.script(WEB.host(), WEB, look_up)?;
        ensure!(addresses == survivor, "{addresses}");
        Ok(())
    });
    resolved.map_err(|error| Failure::violation("broken-backend-used", format!("{error:#}")))
}

const OUTAGE: Filter = Filter("outage");
const TIMEOUT: Duration = Duration::from_mins(1);

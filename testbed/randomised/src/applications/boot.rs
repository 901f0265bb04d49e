//! Scripts that restart Docker, and a check that a proxy then uses the backend on its own host.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::eventually;

use super::{
    model::Model,
    project::{Project, Service},
    site::Site,
    step::{Script, Setup, Step},
};
use crate::harness::outcome::{Failure, Outcome};

const TIMEOUT: Duration = Duration::from_mins(1);

/// Returns a run with a proxy and a backend on each host, beside a second project.
pub(super) fn script() -> Script {
    let [db, page] = [Service::Db, Service::Page].map(|it| it.of(Project::Shop));
    let steps = vec![
        Step::Deploy { project: Project::Shop },
        Step::Deploy { project: Project::Staging },
        Step::Pause { service: db },
        Step::Pause { service: page },
        Step::RestartDocker { host: 1 },
        Step::Reboot { host: 2 },
    ];
    Script { setup: Setup { spread: true, ..Setup::default() }, steps }
}

/// Returns a run that restarts Docker under a backend in a crash loop, and under one that a
/// lock-down blocks. Their proxies run on other hosts.
pub(super) fn during_outage() -> Script {
    let [looping, blocked] = [Project::Shop, Project::Staging].map(|it| Service::Page.of(it));
    let steps = vec![
        Step::Deploy { project: Project::Shop },
        Step::CrashLoop { service: looping },
        Step::RestartDocker { host: looping.host() },
        Step::Start { service: looping },
        Step::LockDown,
        Step::Deploy { project: Project::Staging },
        Step::RestartDocker { host: blocked.host() },
        Step::Unlock,
    ];
    Script { setup: Setup::default(), steps }
}

/// Must run before any nginx is reloaded.
pub(super) fn check(site: &Site<'_>, step: Step, model: &Model) -> Outcome {
    let (Step::Reboot { host } | Step::RestartDocker { host }) = step else { return Ok(()) };
    for web in model.parts().filter(|it| it.service == Service::Web && model.is_spread(*it)) {
        let (node, page) = (&site.node(host).host, Service::Page.of(web.project));
        let request =
            format!("curl -si --noproxy '*' -m 10 http://{}:{}/", node.address(), web.port());
        let used = eventually(TIMEOUT, &format!("{web} on h{host} uses its local backend"), || {
            let (local, response) = (site.address_on(host, page)?, node.sh(&request)?);
            ensure!(response.contains(&format!(" {}:8080", local.trim())), "{response}");
            Ok(())
        });
        used.map_err(|error| Failure::violation("local-backend-unused", format!("{error:#}")))?;
    }
    Ok(())
}

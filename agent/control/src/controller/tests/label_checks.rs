//! Checks from labels on a network without label ports.

use weft_model::{CheckResult, Labels};

use super::*;
use crate::request::Description;

#[test]
fn new_container_must_pass_its_check() {
    let mut site = Site::start();
    assert_eq!(site.state(), "starting");

    site.report(failure());
    assert_eq!(site.state(), "unhealthy");
}

#[test]
fn dormant_check_wakes_at_its_first_success() {
    let mut site = Site::start();
    site.lab.node.local_mut(site.web).endpoint.must_pass_check = false;
    site.describe();
    assert_eq!(site.state(), "ready");

    site.report(failure());
    assert_eq!(site.state(), "ready");

    site.report(CheckResult::Healthy);
    site.report(failure());
    assert_eq!(site.state(), "unhealthy");
}

fn failure() -> CheckResult {
    CheckResult::Unhealthy("refused".into())
}

/// A host with a backend of `web` that has a check in its labels.
struct Site {
    lab: Lab,
    app: NetworkId,
    web: EndpointId,
}

impl Site {
    fn start() -> Self {
        let mut lab = Lab::new();
        lab.tick_after(20);
        let Ok(Answer::Network(app)) = lab.create("app") else { panic!("no network") };
        let Some(Ok(Answer::Endpoint(web))) = lab.attach("web") else { panic!("no endpoint") };

        let mut site = Self { lab, app, web };
        site.describe();
        site
    }

    /// Delivers the container's labels, as an engine does after the attach and after an agent's start.
    fn describe(&mut self) {
        let description = Description {
            name: "web".parse().unwrap(),
            aliases: Vec::new(),
            service: "web".parse().ok(),
            labels: Labels::from([("weft.check".into(), "tcp:80".into())]),
        };
        self.lab.ask(9, Request::Describe(self.web, description)).unwrap().unwrap();
    }

    fn report(&mut self, result: CheckResult) {
        let condition =
            crate::fixture::checked(self.web, [("web".parse().unwrap(), result)].into());
        self.lab.step(Event::CheckResults(Arc::new([(self.app, vec![condition])].into())));
    }

    fn state(&self) -> &'static str {
        let service = self.lab.node.cache.cluster.service(self.app, &"web".parse().unwrap());
        service.unwrap().backends().next().unwrap().state.as_str()
    }
}

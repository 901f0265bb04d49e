//! The changes that take effect while the disk is full or hangs, and those that wait for it.

use serde_json::{from_value, json};
use weft_model::{CheckResult, Condition, DrainCause};

use super::*;
use crate::{
    cluster::{Listing, RunState},
    request::{DrainTarget, ServiceOrder},
};

#[test]
fn check_results_take_effect_and_are_stored_later() {
    for mut site in [Site::with_full_disk(), Site::with_hanging_disk()] {
        let failure = CheckResult::Unhealthy("refused".into());
        for result in [failure.clone(), CheckResult::Healthy, failure] {
            site.report(&result);
            site.lab.tick_after(2);

            assert_eq!(site.is_in_pool(), result == CheckResult::Healthy);
            assert!(site.published().health.checks.values().eq([&result]));
        }

        site.lab.repair_disk();
        assert!(!site.is_in_pool());
        assert_eq!(site.lab.disk.endpoints.health(site.web), site.published().health);
    }
}

#[test]
fn endpoint_without_a_port_is_not_published_again_by_its_detach() {
    for mut site in [Site::with_full_disk(), Site::with_hanging_disk()] {
        // The check of its sandbox has not ended.
        let effects = site.lab.node.step(site.lab.node.now, Event::PortGone(site.web));
        for effect in effects.into_iter().filter(|effect| !matches!(effect, Effect::Kernel(_))) {
            site.lab.carry_out(effect);
        }

        site.lab.detach("web");

        assert_eq!(site.lab.as_member().endpoints.values().flatten().count(), 0);
    }
}

#[test]
fn pause_and_stop_signal_take_effect() {
    for mut site in [Site::with_full_disk(), Site::with_hanging_disk()] {
        site.request(Request::Mark(site.web, Mark::Paused(true)));
        site.request(Request::DrainStopping { endpoints: [site.web].into(), seconds: 10 });
        site.lab.tick_after(2);

        let condition = site.published();
        assert!(condition.health.is_paused);
        assert_eq!(condition.drain, Some(DrainCause::GracefulStop));

        site.request(Request::Mark(site.web, Mark::Paused(false)));
        site.lab.tick_after(10);
        let condition = site.published();
        assert!(!condition.health.is_paused && !condition.is_draining());
    }
}

#[test]
fn health_in_a_listing_takes_effect() {
    for mut site in [Site::with_full_disk(), Site::with_hanging_disk()] {
        for state in [RunState::Healthy, RunState::Unhealthy] {
            let listing = Listing { state, ..Listing::default() };
            site.request(Request::SetListing(site.web, Some(listing.into())));

            let parts: Vec<_> =
                site.lab.as_member().listings[&site.app].values().cloned().collect();
            assert_eq!(Listing::join(&parts).unwrap().state, state);
        }
    }
}

#[test]
fn exit_is_published_as_a_drain_until_it_is_stored() {
    for mut site in [Site::with_full_disk(), Site::with_hanging_disk()] {
        site.exit();
        assert!(!site.is_in_pool());

        for _ in 0..3 {
            site.lab.tick_after(2);
            assert!(!site.is_in_pool());
            assert_eq!(site.published().drain, Some(DrainCause::FinalStop));
            assert!(site.lab.as_member().endpoints[&site.app].contains_key(&site.web));
        }

        site.lab.repair_disk();
        assert_eq!(site.lab.attached(), []);
    }
}

#[test]
fn delayed_detach_drains_until_it_is_refused() {
    let mut site = Site::with_hanging_disk();

    assert!(site.lab.detach("web").is_none());
    assert!(!site.published().is_draining(), "a prompt write must cause no acks");
    site.lab.tick_after(1);
    assert!(!site.is_in_pool());

    site.lab.step(Event::Disk(Err("input/output error".into())));
    assert!(site.is_in_pool());
}

#[test]
fn drain_by_the_operator_waits_for_the_disk() {
    for mut site in [Site::with_full_disk(), Site::with_hanging_disk()] {
        let drain = Request::Drain { target: DrainTarget::Endpoint(site.web), draining: true };
        assert!(!matches!(site.lab.ask(8, drain), Some(Ok(_))));

        // The result must not take the unwritten drain along.
        site.report(&CheckResult::Warming(50));
        site.lab.tick_after(2);
        assert!(site.is_in_pool() && !site.published().is_draining());
    }
}

#[test]
fn write_is_reported_after_30_seconds() {
    let mut site = Site::with_hanging_disk();
    site.report(&CheckResult::Warming(50));

    site.lab.tick_after(29);
    assert_eq!(site.lab.node.snapshot().disk_failure, None);
    site.lab.tick_after(1);
    assert!(site.lab.node.snapshot().disk_failure.is_some());

    site.lab.repair_disk();
    assert_eq!(site.lab.node.snapshot().disk_failure, None);
}

#[test]
fn port_change_waits_for_100_seconds() {
    let Site { mut lab, web, .. } = Site::with_hanging_disk();
    let port = from_value(json!({"host_port": 8080, "container_port": 80})).unwrap();
    assert!(lab.ask(9, Request::Ports(web, Some(vec![port]))).is_none());

    lab.tick_after(99);
    assert!(lab.answers.is_empty());
    lab.tick_after(1);
    assert!(lab.answers[&9].as_ref().unwrap_err().message.contains("disk"));

    lab.repair_disk();
    assert_eq!(lab.disk.endpoints.by_id[&web].ports, []);
}

/// A host with the only backend of a service that has a health check.
struct Site {
    lab: Lab,
    app: NetworkId,
    web: EndpointId,
}

impl Site {
    fn with_full_disk() -> Self {
        let mut site = Self::healthy();
        site.lab.disk_is_full = true;
        site
    }

    fn with_hanging_disk() -> Self {
        let mut site = Self::healthy();
        site.lab.disk_hangs = true;
        site
    }

    fn healthy() -> Self {
        let mut lab = Lab::new();
        lab.tick_after(20);
        let Ok(Answer::Network(app)) = lab.create("app") else { panic!("no network") };
        let Some(Ok(Answer::Endpoint(web))) = lab.attach("web") else { panic!("no endpoint") };
        let mut site = Self { lab, app, web };

        let check =
            json!({"probe": "engine", "interval": 1000, "timeout": 1000, "rise": 1, "fall": 1});
        let service = json!({"name": "web", "network": "app", "check": check});
        site.request(Request::Service(ServiceOrder::Create(from_value(service).unwrap())));
        let update = from_value(json!({"docker_api": ["traefik."]})).unwrap();
        site.request(Request::UpdateNetwork { network: "app".into(), update });

        site.report(&CheckResult::Healthy);
        assert!(site.is_in_pool());
        site
    }

    fn request(&mut self, request: Request) {
        self.lab.ask(9, request).unwrap().unwrap();
    }

    fn report(&mut self, result: &CheckResult) {
        let verdicts = [("web".parse().unwrap(), result.clone())].into();
        let condition = crate::fixture::checked(self.web, verdicts);
        self.lab.step(Event::CheckResults(Arc::new([(self.app, vec![condition])].into())));
    }

    /// Ends the sandbox. As in an agent, the result of its check follows the other effects of the
    /// lost port.
    fn exit(&mut self) {
        self.lab.sandboxes_exist = false;
        let mut effects = self.lab.node.step(self.lab.node.now, Event::PortGone(self.web));
        effects.sort_by_key(|effect| matches!(effect, Effect::Kernel(_)));
        for effect in effects {
            self.lab.carry_out(effect);
        }
    }

    fn published(&self) -> Condition {
        self.lab.as_member().conditions[&self.app][&self.web].clone()
    }

    fn is_in_pool(&self) -> bool {
        let mut pools =
            self.lab.services.networks.values().flat_map(|network| network.frontends.values());
        pools.any(|pool| pool.backends.contains_key(&self.web))
    }
}

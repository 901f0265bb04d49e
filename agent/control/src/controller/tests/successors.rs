//! The conditions under which a replica on h2 makes the drained h1 withdraw its backend.

use serde_json::{from_value, json};
use weft_model::{
    AddressGrant, Bucket, Condition, Endpoint, EngineCheck, Hold, HoldRecord, Network, WantRecord,
};

use super::*;
use crate::{
    cluster::{Listing, RunState},
    fixture::endpoint,
    request::{DrainTarget, ServiceOrder},
};

#[test]
fn standby_that_is_ready_at_the_drain_succeeds_at_once() {
    let mut site = Site::new("standby");
    site.start_replica();

    site.drain();

    assert!(site.is_withdrawn());
}

#[test]
fn replica_that_is_ready_at_the_drain_succeeds_with_its_ack() {
    let mut site = Site::new("none");
    site.start_replica();

    site.drain();
    assert!(!site.keeps_serving());
    site.publish_on_h2(Key::Drained(site.app.id), &Record::Drained([site.web].into()));

    assert!(site.is_withdrawn());
}

#[test]
fn replica_that_is_ready_at_the_drain_needs_no_ack_after_10_seconds() {
    let mut site = Site::new("none");
    site.start_replica();
    site.drain();

    site.lab.tick_after(9);
    assert!(!site.is_withdrawn());
    site.lab.tick_after(1);
    assert!(site.is_withdrawn());
}

#[test]
fn replica_that_lost_power_just_before_the_drain_never_succeeds() {
    let mut site = Site::new("none");
    site.start_replica();

    site.drain();
    site.drain();
    site.lab.tick_after(3);
    site.change_h2(|h2| h2.liveness = Liveness::Suspect);
    site.lab.tick_after(60);

    assert!(site.keeps_serving());
}

#[test]
fn late_replica_must_stay_ready_for_30_seconds() {
    let mut site = Site::new("none");
    site.drain();

    site.start_replica();
    site.lab.tick_after(20);
    assert!(!site.keeps_serving());
    site.change_h2(|h2| h2.endpoints.clear());
    assert!(site.keeps_serving());

    site.start_replica();
    site.lab.tick_after(29);
    assert!(!site.is_withdrawn());
    site.lab.tick_after(1);
    assert!(site.is_withdrawn());

    site.change_h2(|h2| h2.endpoints.clear());
    assert!(!site.keeps_serving());
}

#[test]
fn repeated_drain_accepts_a_late_replica() {
    let mut site = Site::new("none");
    site.drain();
    site.start_replica();

    site.drain();

    assert!(site.is_withdrawn());
}

#[test]
fn late_standby_succeeds_at_once() {
    let mut site = Site::new("standby");
    site.drain();

    site.start_replica();

    assert!(site.is_withdrawn());
}

#[test]
fn replica_must_pass_the_check_of_its_engine() {
    for (prefer, failure) in [("none", None), ("none", Some("it fails".into())), ("standby", None)]
    {
        let mut site = Site::new(prefer);
        site.drain();

        // The result of the check follows the record.
        site.replica.labels.insert("weft.engine.container".into(), "c0ffeec0ffee".into());
        site.start_replica();
        let mut condition = Condition::new(site.replica.id);
        condition.health.engine = Some(failure.map_or(EngineCheck::Pending, EngineCheck::Failed));
        site.publish_on_h2(
            Key::Conditions(site.app.id, Bucket::FIRST),
            &Record::Conditions(vec![condition]),
        );
        site.drain();
        site.lab.tick_after(60);
        assert!(!site.is_withdrawn(), "{prefer}");

        site.change_h2(|h2| h2.conditions.clear());
        site.lab.tick_after(30);
        assert!(site.is_withdrawn(), "{prefer}");
    }
}

#[test]
fn only_a_plain_standby_succeeds_behind_a_stopped_agent() {
    for (prefer, is_encrypted, succeeds) in
        [("none", false, false), ("standby", true, false), ("standby", false, true)]
    {
        let mut site = Site::new(prefer);
        if is_encrypted {
            site.lab.ask(9, Request::EncryptNetwork { network: "app".into() }).unwrap().unwrap();
        }
        site.start_replica();
        let listing = Record::Listings(Listing::default().split(site.replica.id).unwrap());
        site.stop_agent_of_h2();
        site.publish_on_h2(Key::Listings(site.app.id, Bucket::FIRST), &listing);

        site.drain();
        site.lab.tick_after(60);

        assert_eq!(site.is_withdrawn(), succeeds, "{prefer}, encrypted: {is_encrypted}");
        assert_eq!(site.listed_successors().contains(&site.replica.id), succeeds);
    }
}

#[test]
fn replica_from_an_earlier_boot_never_succeeds() {
    for prefer in ["none", "standby"] {
        let mut site = Site::after_outage_of_h2(prefer);

        site.drain();
        site.lab.tick_after(5);
        site.change_h2(|h2| h2.endpoints.clear());

        assert!(site.keeps_serving(), "{prefer}");
    }
}

#[test]
fn returning_host_confirms_its_replica_with_an_ack() {
    let mut site = Site::after_outage_of_h2("standby");

    site.publish_on_h2(Key::Drained(site.app.id), &Record::Drained([site.web].into()));

    assert!(site.is_withdrawn());
}

#[test]
fn ack_counts_only_among_current_records() {
    let returning: fn() -> Site = || Site::after_outage_of_h2("standby");
    let ready_at_the_drain: fn() -> Site = Site::drained_with_ready_replica;

    for start in [returning, ready_at_the_drain] {
        check_outdated_records(start, |site| {
            site.publish_on_h2(Key::Drained(site.app.id), &Record::Drained([site.web].into()));
        });
    }
}

#[test]
fn probation_times_out_only_on_current_records() {
    let ready_at_the_drain: fn() -> Site = Site::drained_with_ready_replica;
    let late: fn() -> Site = || {
        let mut site = Site::new("none");
        site.drain();
        site.start_replica();
        site
    };

    for start in [ready_at_the_drain, late] {
        check_outdated_records(start, |site| {
            site.lab.tick_after(60);
        });
    }
}

#[test]
fn returning_host_needs_no_ack_after_30_seconds() {
    let mut site = Site::after_outage_of_h2("standby");

    site.lab.tick_after(29);
    assert!(!site.is_withdrawn());
    site.lab.tick_after(1);
    assert!(site.is_withdrawn());
}

#[test]
fn returning_host_with_doubtful_records_does_not_time_out() {
    let agent_stops_again: fn(&mut Site) = Site::stop_agent_of_h2;
    let writes_are_missing: fn(&mut Site) = |site| site.change_h2(|h2| h2.is_missing_writes = true);
    let agent_is_starting: fn(&mut Site) =
        |site| site.change_h2(|h2| h2.may_predate_restart = true);

    for cast_doubt in [agent_stops_again, writes_are_missing, agent_is_starting] {
        let mut site = Site::after_outage_of_h2("standby");

        cast_doubt(&mut site);
        site.lab.tick_after(60);

        assert!(!site.is_withdrawn());
    }
}

#[test]
fn host_that_returns_without_its_agent_needs_no_ack_after_30_seconds() {
    let mut site = Site::new("standby");
    site.start_replica();
    site.change_h2(|h2| h2.liveness = Liveness::Suspect);
    site.drain();

    site.stop_agent_of_h2();
    site.change_h2(|h2| h2.may_predate_restart = true);
    site.change_h2(|h2| h2.liveness = Liveness::Alive);
    site.lab.tick_after(30);

    assert!(site.is_withdrawn());
}

#[test]
fn withdrawal_is_stored_before_it_is_published() {
    let mut site = Site::new("standby");
    site.drain();
    site.lab.disk_hangs = true;

    site.start_replica();
    site.lab.ask(9, Request::Mark(site.web, Mark::Paused(true))).unwrap().unwrap();
    assert!(!site.is_withdrawn());

    site.lab.repair_disk();
    assert!(site.is_withdrawn());
}

#[test]
fn listed_replica_must_stay_healthy_for_30_seconds() {
    let mut site = Site::new("none");
    site.drain();
    site.start_replica();

    for state in [RunState::Starting, RunState::Healthy] {
        let listing = Listing { state, ..Listing::default() };
        let record = Record::Listings(listing.split(site.replica.id).unwrap());
        site.publish_on_h2(Key::Listings(site.app.id, Bucket::FIRST), &record);
        site.lab.tick_after(29);
        assert!(site.listed_successors().is_empty());
    }

    site.lab.tick_after(1);
    assert_eq!(site.listed_successors(), [site.replica.id].into());
}

/// Checks that `end_probation` withdraws nothing while the records of h2 are outdated, and that the
/// current records then decide.
fn check_outdated_records(start: fn() -> Site, end_probation: fn(&mut Site)) {
    let writes_are_missing: fn(&mut Member) = |h2| h2.is_missing_writes = true;
    let agent_has_restarted: fn(&mut Member) = |h2| h2.may_predate_restart = true;

    for outdate in [writes_are_missing, agent_has_restarted] {
        for is_replica_gone in [true, false] {
            let mut site = start();
            site.change_h2(outdate);
            end_probation(&mut site);
            assert!(!site.is_withdrawn());

            site.change_h2(|h2| {
                h2.is_missing_writes = false;
                h2.may_predate_restart = false;
                if is_replica_gone {
                    h2.endpoints.clear();
                }
            });
            assert_eq!(site.keeps_serving(), is_replica_gone);
            assert_eq!(site.is_withdrawn(), !is_replica_gone);
        }
    }
}

/// The controller of h1, which has the backend `web`, and the records of h2.
struct Site {
    lab: Lab,
    app: Network,
    web: EndpointId,
    replica: Endpoint,
}

impl Site {
    fn new(prefer: &str) -> Self {
        let mut lab = Lab::new();
        lab.tick_after(20);
        let Ok(Answer::Network(app)) = lab.create("app") else { panic!("no network") };
        let Some(Ok(Answer::Endpoint(web))) = lab.attach("web") else { panic!("no endpoint") };
        let service =
            from_value(json!({"name": "web", "network": "app", "prefer": prefer})).unwrap();
        lab.ask(9, Request::Service(ServiceOrder::Create(service))).unwrap().unwrap();

        let app = lab.disk.networks.by_id[&app].clone();
        let ip = app.pools[0].subnet.first_host().to_string().replace(".0.1", ".3.9");
        let replica = endpoint(&app, "web", &ip);
        lab.others = ClusterView::clone(&Builder::default().node(2).network(2, &app).view());

        let mut site = Self { lab, app, web, replica };
        site.delegate_address();
        site
    }

    fn drained_with_ready_replica() -> Self {
        let mut site = Self::new("none");
        site.start_replica();
        site.drain();
        site
    }

    /// Drains h1 while h2 is unreachable, and lets h2 return with its earlier records.
    fn after_outage_of_h2(prefer: &str) -> Self {
        let mut site = Self::new(prefer);
        site.start_replica();
        site.change_h2(|h2| h2.liveness = Liveness::Suspect);
        site.drain();
        site.lab.tick_after(60);

        site.change_h2(|h2| h2.liveness = Liveness::Alive);
        assert!(!site.is_withdrawn());
        site
    }

    /// Lets h2 request the address of its replica from h1, and accept it.
    fn delegate_address(&mut self) {
        let app = self.app.id;
        let AddressGrant { ip, unit, .. } = self.replica.addresses[0];
        let wants = WantRecord { addresses: [ip].into(), ..WantRecord::default() };
        self.publish_on_h2(Key::Want(app), &Record::Want(wants.into()));

        let seq = self.lab.as_member().loans[&app].loans[&unit].seq;
        let held = [(unit, Hold { seq, transferred: BTreeSet::new() })].into();
        let holds = HoldRecord { held, ..HoldRecord::default() };
        self.publish_on_h2(Key::Hold(app), &Record::Hold(holds.into()));
        self.replica.addresses[0].seq = seq;
    }

    fn drain(&mut self) {
        self.lab
            .ask(9, Request::Drain { target: DrainTarget::Node, draining: true })
            .unwrap()
            .unwrap();
    }

    fn start_replica(&mut self) {
        let record = Record::Endpoints(vec![Arc::new(self.replica.clone())]);
        self.publish_on_h2(Key::Endpoints(self.app.id, Bucket::FIRST), &record);
        assert_eq!(self.lab.node.snapshot().cluster.endpoints(self.app.id).count(), 2);
    }

    fn stop_agent_of_h2(&mut self) {
        self.lab.others.stopped = Arc::new([node_id(2)].into());
        self.lab.publish(Vec::new());
    }

    fn publish_on_h2(&mut self, key: Key, record: &Record) {
        self.change_h2(|h2| h2.add(key, record));
    }

    fn change_h2(&mut self, change: impl FnOnce(&mut Member)) {
        change(Arc::make_mut(self.lab.others.members.get_mut(&node_id(2)).unwrap()));
        self.lab.publish(Vec::new());
    }

    fn is_withdrawn(&self) -> bool {
        let member = self.lab.as_member();
        member.conditions[&self.app.id][&self.web].successors.get("web") == Some(self.replica.id)
    }

    fn keeps_serving(&self) -> bool {
        self.lab.node.snapshot().cluster.fallbacks(self.app.id).count() == 1
    }

    fn listed_successors(&mut self) -> BTreeSet<EndpointId> {
        match self.lab.ask(9, Request::ListedSuccessors) {
            Some(Ok(Answer::Endpoints(proven))) => proven,
            other => panic!("unexpected response {other:?}"),
        }
    }
}

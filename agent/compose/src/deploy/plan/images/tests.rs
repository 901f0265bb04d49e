use std::assert_matches;

use weft_executor::{paths::Paths, protocol::images::Provenance};

use super::{
    situation::{BaseBuild, Build, Demand, ImageStore, ImageUser, KeptImage, PullPolicy},
    *,
};
use crate::deploy::facts::{
    recipes::{Exposure, Identity, IgnoreLine},
    records::{ImagesRecord, KeptBuild, KeptRecord},
};

const TAG: &str = "app:latest";

#[test]
fn unchanged_project_needs_nothing() {
    for site in [Site::pulled(), Site::built("sources")] {
        let plan = site.runs("web", 1, "v1").runs("web", 2, "v1").places("web", [1, 2]).plan();

        assert!(plan.supplies.is_empty() && plan.changes.is_empty() && plan.notes.is_empty());
    }
}

#[test]
fn moved_service_keeps_its_containers_image() {
    // Both hosts have since pulled another version.
    let site = Site::pulled().runs("db", 1, "v1").tags(1, "v2").tags(2, "v3");

    let plan = site.places("db", [2]).plan();

    assert_eq!(supplies(&plan), ["v1 from h1 to h2"]);
    assert_eq!(plan.kept["db"], "v1");
    assert!(!plan.endangers_data());
}

#[test]
fn service_that_gains_a_host_keeps_its_version_on_all() {
    let plan = Site::pulled().runs("web", 1, "v1").tags(1, "v2").places("web", [1, 2]).plan();

    assert_eq!(supplies(&plan), ["v1 from h1 to h1 h2"]);
    assert!(plan.changes.is_empty());
}

#[test]
fn interrupted_move_remembers_the_version() {
    let mut site = Site::pulled().runs("db", 1, "v1").tags(1, "v2").tags(2, "v1");
    site.store(1).containers.clear();
    site.0.remembered.insert("db".into(), "v1".into());

    assert!(site.places("db", [2]).plan().supplies.is_empty());
}

#[test]
fn moving_another_databases_tag_needs_consent() {
    for has_data in [true, false] {
        let mut site = Site::pulled().runs("db", 1, "v1").tags(2, "v2");
        let other = ImageUser {
            name: "blog-db-1".into(),
            tag: TAG.into(),
            image: Some(image("v2")),
            has_data,
            ..ImageUser::default()
        };
        site.store(2).containers.push(other);

        let plan = site.places("db", [2]).plan();

        assert!(
            matches!(&plan.notes[..], [Note::MovedTag { users, .. }] if users.contains("blog-db-1"))
        );
        assert_eq!(plan.endangers_data(), has_data);
    }
}

#[test]
fn database_decides_a_shared_tag() {
    let site = Site::pulled().runs("db", 1, "v1").runs("web", 3, "v2");

    let plan = site.places("web", [2]).places("db", [2]).plan();

    assert_eq!(supplies(&plan), ["v1 from h1 to h2"]);
    assert_matches!(&plan.notes[0], Note::MovedTag { has_data: false, .. });
}

#[test]
fn lost_image_of_a_database_needs_consent() {
    let mut site = Site::pulled().runs("db", 1, "v2");
    site.store(1).containers[0].image = None;

    assert!(site.places("db", [2]).plan().endangers_data());
}

#[test]
fn differing_replicas_are_named_and_left() {
    let plan =
        Site::pulled().runs("web", 1, "v1").runs("web", 2, "v2").places("web", [1, 2]).plan();

    assert!(plan.supplies.is_empty());
    assert_matches!(plan.notes[..], [Note::ReplicasDiffer { .. }]);
}

#[test]
fn pull_resolves_a_tag_once() {
    let site = || Site::pulled().runs("web", 2, "v1").runs("web", 3, "v1").places("web", [2, 3]);
    let mut requested = site();
    requested.0.pulls_all = true;
    let mut by_policy = site();
    by_policy.0.demands[0].policy = PullPolicy::parse("always");

    for site in [requested, by_policy] {
        assert_eq!(supplies(&site.plan()), ["pull on h2 h3 h1 to h2 h3"]);
    }
}

#[test]
fn periodic_pull_waits_for_its_time() {
    for (policy, is_due) in
        [("daily", true), ("every_1d12h", true), ("every_2d1s", false), ("weekly", false)]
    {
        let mut site = Site::pulled().runs("web", 1, "v1").places("web", [1]);
        site.0.demands[0].policy = PullPolicy::parse(policy);
        site.0.now = 2 * 86_400;

        assert_eq!(!site.plan().supplies.is_empty(), is_due, "{policy}");
    }
}

#[test]
fn service_outside_the_scope_is_neither_pulled_nor_built() {
    for site in [Site::pulled(), Site::built("old")] {
        let mut site = site.runs("db", 1, "v1").places("db", [1]).edited();
        site.0.pulls_all = true;
        site.0.demands[0].is_updated = false;

        assert!(site.plan().supplies.is_empty());
    }
}

#[test]
fn new_service_gets_this_hosts_image_or_one_pull() {
    assert_eq!(
        supplies(&Site::pulled().tags(1, "v1").tags(2, "v0").places("web", [2, 3]).plan()),
        ["v1 from h1 to h2 h3"]
    );
    assert_eq!(supplies(&Site::pulled().places("web", [1, 2]).plan()), ["pull on h1 h2 to h1 h2"]);

    let mut site = Site::pulled().places("web", [2]);
    site.0.demands[0].policy = PullPolicy::Never;
    assert_eq!(Plan::new(&site.0).err(), Some(Refusal::NoImage { tag: TAG.into() }));
}

#[test]
fn image_that_was_loaded_here_reaches_the_other_replicas_or_is_named() {
    let site = Site::pulled().runs("web", 1, "v1").runs("web", 2, "v1").tags(1, "v2");
    assert_eq!(supplies(&site.places("web", [1, 2]).plan()), ["v2 from h1 to h2"]);

    let plan = Site::pulled().runs("web", 2, "v1").tags(1, "v2").places("web", [2]).plan();
    assert!(plan.supplies.is_empty());
    assert_matches!(plan.notes[..], [Note::NewerHere { .. }]);
}

#[test]
fn edit_builds_once_on_this_host() {
    let site = Site::built("old").runs("db", 2, "v1").runs("db", 3, "v1");

    let plan = site.places("db", [2, 3]).edited().plan();

    assert_eq!(supplies(&plan), ["build on h1 for Sources to h2 h3"]);
}

#[test]
fn earlier_release_reuses_its_kept_build() {
    let site = || {
        let site = Site::built("new").runs("db", 2, "v2").runs("db", 3, "v2");
        site.keeps(2, "edited", "v1").places("db", [2, 3]).edited()
    };

    let plan = site().plan();
    assert_eq!(supplies(&plan), ["v1 from h2 to h2 h3"]);
    assert!(plan.supplies[0].is_reused && plan.notes.is_empty());
    assert!(plan.supplies[0].record.as_ref().is_some_and(Built::is_reusable));

    let mut pulled = site();
    pulled.0.pulls_all = true;
    let mut by_policy = site();
    by_policy.0.demands[0].policy = PullPolicy::Build;
    let mut foreign = site();
    foreign.store(1).kept = std::mem::take(&mut foreign.store(2).kept);
    foreign.store(1).architecture = "arm64".into();
    let remote = site().with_build(|build| build.is_remote = true);
    let other_settings = site().with_build(|build| build.identity.settings = "other".into());
    for site in [pulled, by_policy, foreign, remote, other_settings] {
        assert_matches!(site.plan().supplies[0].supplier, Supplier::Build { .. });
    }
}

#[test]
fn kept_build_that_equals_the_present_one_gets_its_own_record() {
    let site = Site::built("new").runs("web", 1, "v1").keeps(1, "edited", "v1");

    let plan = site.places("web", [1]).edited().plan();

    assert!(plan.changes.is_empty());
    assert_eq!(plan.supplies[0].record.as_ref().unwrap().sources, "edited");
}

#[test]
fn only_a_build_with_known_sources_is_kept() {
    let old = || Built { sources: "old".into(), ..Built::default() };
    let new = Built::default();
    assert!(kept::is_worth_keeping(&old(), &new));

    for outgoing in [
        Built { is_assumed: true, ..old() },
        Built { has_data: true, ..old() },
        Built { is_remote: true, ..old() },
        new.clone(),
    ] {
        assert!(!kept::is_worth_keeping(&outgoing, &new));
    }
    assert!(!kept::is_worth_keeping(&old(), &Built { is_remote: true, ..new }));
}

#[test]
fn host_has_three_builds_of_each_present_service() {
    let built = |sources: &str| Built { sources: sources.into(), ..Built::default() };
    let builds = [(TAG, "1"), (TAG, "2"), ("removed", "a"), (TAG, "3"), (TAG, "4"), ("other", "b")];
    let builds = builds.map(|(tag, sources)| KeptBuild::new("shop", tag, built(sources))).into();
    let images = ImagesRecord { built: [(TAG.into(), built("3"))].into() };

    let surplus =
        kept::surplus(&KeptRecord { builds }, &images, &[TAG.into(), "other".into()].into());

    let sources: Vec<_> = surplus.iter().map(|kept| &kept.built.sources).collect();
    assert_eq!(sources, ["3", "a", "1"]);
}

#[test]
fn each_architecture_and_set_of_arguments_has_its_own_build() {
    let mut site = Site::built("sources").places("web", [1, 2, 3]);
    site.store(2).architecture = "arm64".into();
    site.0.demands[2].build.as_mut().unwrap().identity.settings = "other arguments".into();

    let mut builds = supplies(&site.plan());
    builds.sort();

    assert_eq!(
        builds,
        [
            "build on h1 for Missing to h1",
            "build on h1 for Missing to h3",
            "build on h2 for Missing to h2"
        ]
    );
}

#[test]
fn new_replica_of_a_build_causes_no_build() {
    let plan = Site::built("sources").runs("web", 1, "v1").places("web", [1, 2]).plan();

    assert_eq!(supplies(&plan), ["v1 from h1 to h2"]);
    assert!(!plan.supplies[0].is_published);
}

#[test]
fn built_database_does_not_return_to_an_earlier_build() {
    // The database has left h1, and `--pull` has since given it a new base image.
    let mut site = Site::built("sources").runs("db", 1, "v1").runs("db", 2, "v2");
    site.store(1).containers.clear();
    site.0.before.insert("db".into(), [id(2)].into());

    assert_eq!(supplies(&site.places("db", [1]).plan()), ["v2 from h2 to h1"]);
}

#[test]
fn database_that_is_down_keeps_its_version() {
    let down = || {
        let mut site = Site::pulled().runs("db", 2, "v1").tags(1, "v2");
        site.store(2).containers.clear();
        site.places("db", [2])
    };

    assert!(down().places("backup", [2]).plan().supplies.is_empty());
    assert!(down().runs("backup", 1, "v2").places("backup", [2]).plan().endangers_data());
}

#[test]
fn manual_build_on_this_host_is_not_undone() {
    let site = Site::built("sources").runs("web", 1, "v1").runs("web", 2, "v1").tags(1, "v2");

    let plan = site.places("web", [1, 2]).plan();

    assert_eq!(supplies(&plan), ["build on h1 for Unrecorded to h1 h2"]);
}

#[test]
fn repeated_command_brings_the_operators_image_to_the_other_replicas() {
    for new_site in [Site::pulled, || Site::built("sources")] {
        let site = new_site().runs("web", 1, "v1").runs("web", 2, "v1").runs("web", 3, "v1");
        let first = site.tags(1, "v2").places("web", [1, 2, 3]).plan();

        // The command has stopped after h2.
        let site = new_site().runs("web", 1, "v2").runs("web", 2, "v2").runs("web", 3, "v1");
        let mut site = site.places("web", [1, 2, 3]);
        assert!(site.plan().supplies.is_empty());
        site.0.superseded = first.superseded;
        let repeated = site.plan();

        assert_eq!(supplies(&repeated), ["v2 from h1 to h3"]);
        assert_eq!(repeated.changes, [((id(3), "web".into()), Change::Certain)].into());
        assert_eq!(repeated.superseded, site.0.superseded);
        assert!(repeated.notes.is_empty());
    }
}

#[test]
fn operator_can_return_to_a_superseded_image() {
    let site = Site::pulled().runs("web", 1, "v2").runs("web", 2, "v2").runs("web", 3, "own");
    let mut site = site.tags(1, "v1").places("web", [1, 2, 3]);
    site.0.superseded.insert(TAG.into(), ["v1".into()].into());

    let plan = site.plan();

    assert_eq!(supplies(&plan), ["v1 from h1 to h2"]);
    assert_eq!(plan.superseded[TAG], ["v2".into()].into());
}

#[test]
fn unrecorded_image_is_built_once_unless_its_service_has_data() {
    let unrecorded = |service, host| {
        let mut site = Site::built("sources").runs(service, 1, "v1");
        site.store(1).built.clear();
        site.places(service, [host]).plan()
    };

    assert_eq!(supplies(&unrecorded("web", 1)), ["build on h1 for Unrecorded to h1"]);
    for host in [1, 2] {
        let plan = unrecorded("db", host);
        assert_matches!(plan.supplies[0].supplier, Supplier::Existing { .. });
        assert!(plan.supplies[0].record.as_ref().unwrap().is_assumed);
        assert_eq!(plan.notes, [Note::Unrecorded { service: "db".into() }]);
    }
}

#[test]
fn assumed_image_is_noted_again_only_when_its_service_moves() {
    let notes = |host| {
        let mut site = Site::built("sources").runs("db", 1, "v1");
        site.store(1).built.get_mut(TAG).unwrap().is_assumed = true;
        site.places("db", [host]).plan().notes
    };

    assert_eq!(notes(1), []);
    assert_eq!(notes(2), [Note::Unrecorded { service: "db".into() }]);
}

#[test]
fn image_with_data_does_not_travel() {
    let site = || {
        let mut site = Site::built("sources").runs("web", 1, "v1");
        site.store(1).built.get_mut(TAG).unwrap().has_data = true;
        site
    };

    assert!(site().places("web", [1]).plan().supplies.is_empty());
    assert_eq!(
        supplies(&site().places("web", [1, 2]).plan()),
        ["build on h1 for HasData to h1 h2"]
    );
}

#[test]
fn only_a_service_that_runs_its_own_build_follows_its_sources() {
    for (provenance, expected) in [
        (Provenance::Pulled, "v1 from h1 to h2"),
        (Provenance::Unknown, "v1 from h1 to h2"),
        (Provenance::Project("upstream".into()), "v1 from h1 to h2"),
        (Provenance::Project("shop".into()), "build on h1 for Unrecorded to h2"),
        (Provenance::Local, "build on h1 for Unrecorded to h2"),
    ] {
        let site = Site::built("sources").runs("web", 1, "v1").unrecorded(1, provenance);

        assert_eq!(supplies(&site.places("web", [2]).named().plan()), [expected]);
    }
}

#[test]
fn published_release_stays_published_after_a_transfer() {
    let site = || Site::built("sources").runs("db", 1, "v1");
    let plan = site().unrecorded(1, Provenance::Pulled).places("db", [2]).named().plan();
    assert!(plan.notes.is_empty() && plan.supplies[0].is_published);

    let mut site = site().unrecorded(1, Provenance::Local).places("db", [1]).named().edited();
    site.store(1).built.insert(TAG.into(), plan.supplies[0].record.clone().unwrap());
    assert!(site.plan().supplies.is_empty());

    site.0.pulls_all = true;
    let plan = site.plan();
    assert_eq!(supplies(&plan), ["pull on h1 to h1"]);
    assert!(plan.supplies[0].job.is_none());
}

#[test]
fn missing_named_image_is_pulled_first() {
    let site = || Site::built("sources").places("web", [2]).named();
    let plan = site().plan();
    assert_eq!(supplies(&plan), ["pull on h2 h1 to h2"]);
    assert_eq!(plan.supplies[0].job.as_ref().unwrap().host, id(1));

    assert!(site().exposing(&data()).plan().supplies[0].job.is_none());

    let mut never_pulled = site();
    never_pulled.0.demands[0].policy = PullPolicy::Never;
    assert_eq!(supplies(&never_pulled.plan()), ["build on h1 for Missing to h2"]);
}

#[test]
fn new_version_in_image_comes_the_same_way_as_the_last() {
    for (provenance, expected) in [
        (Provenance::Pulled, "pull on h1 to h1"),
        (Provenance::Local, "build on h1 for Missing to h1"),
    ] {
        let mut site = Site::built("sources").runs("db", 1, "v1").unrecorded(1, provenance.clone());
        site.store(1).tags.clear();
        site.store(1).containers[0].tag = "app:old".into();

        let plan = site.places("db", [1]).named().plan();

        assert_eq!(supplies(&plan), [expected]);
        assert_eq!(plan.supplies[0].job.is_some(), provenance == Provenance::Local);
    }
}

#[test]
fn context_with_data_is_built_only_for_this_host() {
    let local = Site::built("sources").places("web", [1]).exposing(&data()).plan();
    assert!(local.supplies[0].job.as_ref().unwrap().record.has_data);

    let built = Site::built("sources").places("web", [1, 2]);
    let existing = Site::built("sources").runs("web", 1, "v1").places("web", [2]);
    let mut foreign = Site::built("sources").places("web", [2]);
    foreign.store(2).architecture = "arm64".into();
    for site in [built, existing, foreign] {
        let expected =
            Refusal::Exposed { services: ["web".into()].into(), exposures: [data()].into() };
        assert_eq!(site.exposing(&data()).refusal(), expected);
    }
}

#[test]
fn image_may_take_only_its_own_services_secret() {
    let secret = Exposure::Secret { ignore: ignore_line(), users: ["db".into()].into() };
    let site = || Site::built("sources").places("db", [2]);

    assert!(!site().exposing(&secret).plan().supplies[0].record.as_ref().unwrap().has_data);
    assert_matches!(site().places("web", [3]).exposing(&secret).refusal(), Refusal::Exposed { .. });
}

#[test]
fn secret_does_not_pass_between_other_hosts_either() {
    let secret = Exposure::Secret { ignore: ignore_line(), users: ["db".into()].into() };
    let site = || Site::built("sources").runs("db", 2, "v1").places("db", [2]).places("web", [3]);

    assert_matches!(site().exposing(&secret).refusal(), Refusal::Exposed { .. });
    assert_eq!(supplies(&site().exposing(&data()).plan()), ["v1 from h2 to h3"]);
}

#[test]
fn operators_build_is_repeated_if_it_is_older_than_the_ignore_file() {
    let site = Site::built("sources").runs("db", 1, "v1").unrecorded(1, Provenance::Local);
    let mut site = site.places("db", [2]).with_build(|build| build.ignored_since = 1);
    assert_eq!(supplies(&site.plan()), ["build on h1 for HasData to h2"]);

    site.0.demands[0].is_updated = false;
    assert_eq!(site.refusal(), Refusal::ImageHasData { service: "db".into() });
}

#[test]
fn ssh_key_serves_only_builds_on_this_host() {
    let mut site =
        Site::built("sources").places("web", [2]).with_build(|build| build.uses_ssh = true);
    assert_eq!(supplies(&site.plan()), ["build on h1 for Missing to h2"]);

    site.store(2).architecture = "arm64".into();
    assert_eq!(site.refusal(), Refusal::RemoteSsh { service: "web".into() });
}

#[test]
fn move_does_not_take_the_sources_away() {
    let mounts = Paths::from_iter(["/srv/shop/app"]);
    let site = Site::built("sources").runs("db", 1, "v1").places("db", [2]);
    let mut site = site.with_build(|build| build.mounted_sources = mounts.clone());
    assert_eq!(supplies(&site.plan()), ["v1 from h1 to h2"]);

    site.0.leaving = mounts;
    assert_matches!(site.refusal(), Refusal::MovedSources { .. });
}

#[test]
fn build_starts_from_the_up_to_date_base() {
    let identity = |sources: &str| Identity { sources: sources.into(), ..Identity::default() };
    let suppliers = |mut site: Site, sources: &str| {
        let base =
            BaseBuild { tag: TAG.into(), identity: Some(identity(sources)), is_named: false };
        let mut derived = Site::built("derived").places("worker", [1]).0.demands.remove(0);
        derived.tag = "a-worker:latest".into();
        derived.build = Some(Build { recipe: 1, bases: vec![base], ..Build::default() });
        site.0.demands.push(derived);
        site.plan().supplies.pop().unwrap().job.unwrap().bases
    };
    let base_on = |host| Site::built("old").runs("web", host, "v1");

    assert_eq!(suppliers(base_on(1), "old"), [BaseSupplier::Tag]);
    assert_eq!(suppliers(base_on(1), "edited"), [BaseSupplier::Build]);
    let mut with_data = base_on(1);
    with_data.store(1).built.get_mut(TAG).unwrap().has_data = true;
    assert_eq!(suppliers(with_data, "old"), [BaseSupplier::Build]);
    assert_eq!(suppliers(base_on(2), "old"), [BaseSupplier::Build]);
    assert_eq!(
        suppliers(base_on(2).places("web", [2]).edited(), "edited"),
        [BaseSupplier::Supplied { host: id(2) }]
    );
}

#[test]
fn hooks_image_comes_only_to_a_host_that_lacks_it() {
    let mut site = Site::pulled().tags(1, "v1").tags(3, "v1").places("web", [2, 3]);
    site.0.before.insert("web".into(), [id(3)].into());
    site.0.demands.iter_mut().for_each(|demand| demand.is_auxiliary = true);

    let plan = site.plan();

    assert_eq!(supplies(&plan), ["v1 from h1 to h2"]);
    assert!(plan.kept.is_empty());
}

fn data() -> Exposure {
    Exposure::Data(ignore_line())
}

fn ignore_line() -> IgnoreLine {
    IgnoreLine { file: "/srv/shop/.dockerignore".into(), line: "data".into() }
}

/// Three hosts, of which h1 runs the command. Every service has the image [`TAG`], and only `db`
/// has data. The second field has the sources of a built image.
struct Site(Situation, Option<Identity>);

impl Site {
    fn pulled() -> Self {
        let store = || ImageStore { architecture: "amd64".into(), ..ImageStore::default() };
        let situation = Situation {
            project: "shop".into(),
            here: id(1),
            hosts: [1, 2, 3].map(|host| (id(host), store())).into(),
            demands: Vec::new(),
            before: BTreeMap::new(),
            after: BTreeMap::new(),
            local_builds: BTreeMap::new(),
            remembered: BTreeMap::new(),
            superseded: BTreeMap::new(),
            leaving: Paths::default(),
            pulls_all: false,
            now: 0,
        };
        Self(situation, None)
    }

    fn built(sources: &str) -> Self {
        Self(Self::pulled().0, Some(Identity { sources: sources.into(), ..Identity::default() }))
    }

    fn store(&mut self, host: u8) -> &mut ImageStore {
        self.0.hosts.get_mut(&id(host)).unwrap()
    }

    fn tags(mut self, host: u8, version: &str) -> Self {
        self.store(host).tags.insert(TAG.into(), image(version));
        self
    }

    /// Gives `host` a running container of `service`, as a deployment would have.
    fn runs(mut self, service: &str, host: u8, version: &str) -> Self {
        self.0.before.entry(service.into()).or_default().insert(id(host));
        self.store(host).containers.push(ImageUser {
            name: format!("shop-{service}-1"),
            service: Some(service.into()),
            tag: TAG.into(),
            image: Some(image(version)),
            is_running: true,
            has_data: service == "db",
        });
        if let Some(Identity { sources, .. }) = self.1.clone() {
            let built = Built { sources, fingerprint: version.into(), ..Built::default() };
            self.store(host).built.insert(TAG.into(), built);
        }
        self.tags(host, version)
    }

    /// Gives `host` an earlier build from `sources`.
    fn keeps(mut self, host: u8, sources: &str, version: &str) -> Self {
        let built =
            Built { sources: sources.into(), fingerprint: version.into(), ..Built::default() };
        self.store(host).kept.push(KeptImage { tag: TAG.into(), built, image: image(version) });
        self
    }

    fn places<const N: usize>(mut self, service: &str, hosts: [u8; N]) -> Self {
        self.0.after.insert(service.into(), hosts.map(id).into());
        self.0.demands.extend(hosts.map(|host| Demand {
            service: service.into(),
            host: id(host),
            tag: TAG.into(),
            is_auxiliary: false,
            platform: None,
            policy: PullPolicy::Missing,
            build: self.1.clone().map(|identity| Build { identity, ..Build::default() }),
            is_updated: true,
            has_data: service == "db",
        }));
        self
    }

    fn edited(self) -> Self {
        self.with_build(|build| build.identity.sources = "edited".into())
    }

    /// Gives the services both `image:` and `build:`.
    fn named(self) -> Self {
        self.with_build(|build| build.is_named = true)
    }

    fn exposing(self, exposure: &Exposure) -> Self {
        self.with_build(|build| build.exposures.push(exposure.clone()))
    }

    fn with_build(mut self, change: impl Fn(&mut Build)) -> Self {
        self.0.demands.iter_mut().filter_map(|demand| demand.build.as_mut()).for_each(change);
        self
    }

    /// Turns the image on `host` into one that no deployment has recorded.
    fn unrecorded(mut self, host: u8, provenance: Provenance) -> Self {
        let store = self.store(host);
        store.built.clear();
        let running = store.containers.iter_mut().filter_map(|container| container.image.as_mut());
        for image in store.tags.values_mut().chain(running) {
            image.provenance = provenance.clone();
        }
        self
    }

    fn refusal(&self) -> Refusal {
        Plan::new(&self.0).err().unwrap()
    }

    fn plan(&self) -> Plan {
        Plan::new(&self.0).unwrap()
    }
}

fn id(host: u8) -> NodeId {
    [host; 16].into()
}

fn image(version: &str) -> Image {
    Image { fingerprint: version.into(), ..Image::default() }
}

/// Describes each supply as `ORIGIN to HOSTS`.
fn supplies(plan: &Plan) -> Vec<String> {
    let name = |host: &NodeId| format!("h{}", (1..=3).find(|number| id(*number) == *host).unwrap());
    let names = |hosts: Vec<&NodeId>| hosts.into_iter().map(name).collect::<Vec<_>>().join(" ");

    let mut lines = Vec::new();
    for supply in &plan.supplies {
        let supplier = match &supply.supplier {
            Supplier::Build { host, reason, .. } => {
                format!("build on {} for {reason:?}", name(host))
            }
            Supplier::Pull(hosts) => format!("pull on {}", names(hosts.iter().collect())),
            Supplier::Existing { host, image } => {
                format!("{} from {}", image.fingerprint, name(host))
            }
        };
        lines.push(format!("{supplier} to {}", names(supply.receivers.iter().collect())));
    }
    lines
}

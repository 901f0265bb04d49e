//! The return to an earlier release, whose builds the hosts have kept.

use super::{STEPS_OF_UPDATE, Scenario};
use crate::deploy::simulation::operator::{Edit, SETTLING_TIME};

impl Scenario {
    /// Releases four versions of `web` with interruptions, and goes back to the second and the first.
    pub(crate) async fn go_back(&mut self) {
        self.deploy_first().await;
        for version in ["a", "b", "c", "d"] {
            self.operator.wait(SETTLING_TIME).await;
            self.operator.edit("web", Edit::Image, version);
            let fault = self.fault(STEPS_OF_UPDATE);
            self.operator.deploy(&[], Some(fault)).await;

            let ending = self.operator.deploy(&[], None).await;
            self.operator.expect_success(&ending);
        }

        for (version, is_kept) in [("b", true), ("a", false), ("d", true), ("c", false)] {
            self.operator.wait(SETTLING_TIME).await;
            self.operator.edit("web", Edit::Image, version);
            let log_start = self.operator.world.lock().log.len();
            let ending = self.operator.deploy(&[], None).await;
            self.operator.expect_success(&ending);

            let steps = self.operator.world.lock().log[log_start..].to_owned();
            for step in ["BuildInPlace", "LoadImage"] {
                assert_eq!(steps.contains(step), !is_kept, "{step} for version {version}");
            }
            assert_eq!(ending.plan.contains("earlier build"), is_kept, "{}", ending.plan);
        }
        self.operator.expect_no_change().await;

        for host in &self.operator.world.lock().hosts {
            let builds = host.tags.values().filter(|id| id.starts_with("sha256:web-"));
            assert!(builds.count() <= 3, "{} has the tags {:?}", host.name, host.tags);
        }

        self.operator.wait(SETTLING_TIME).await;
        self.operator.place("web", ["h1".into()].into());
        let ending = self.operator.deploy(&[], None).await;
        self.operator.expect_success(&ending);
        for host in &self.operator.world.lock().hosts[1..] {
            let has_kept = host.tags.keys().any(|tag| tag.starts_with("weft.invalid/kept"));
            assert!(!has_kept, "{} has the tags {:?}", host.name, host.tags);
        }
    }
}

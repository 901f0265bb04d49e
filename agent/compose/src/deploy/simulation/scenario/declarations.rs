//! The writable mounts that the operator declares as files.

use rand::seq::IndexedRandom as _;

use super::{STEPS_OF_MOVE, STEPS_OF_UPDATE, Scenario};
use crate::deploy::simulation::{
    definition::Mount,
    invariants,
    operator::{Edit, SETTLING_TIME},
};

impl Scenario {
    /// Declares the mounts of `web` after a refusal, and edits them beside a file that `web` writes.
    pub(crate) async fn declare_files(&mut self) {
        let web = self.operator.wish.definition.service("web").clone();
        self.operator.place("web", ["h1".into(), "h2".into()].into());
        let before = self.operator.world.lock().hosts.clone();

        let refusal = self.operator.deploy(&[], None).await.result.unwrap_err().to_string();
        invariants::check_unchanged(&before, &self.operator.world.lock().hosts);
        let listed = refusal.lines().filter_map(|line| line.strip_prefix("    - "));
        self.operator.declare_files(listed.map(Into::into).collect());
        self.converge(STEPS_OF_MOVE).await;

        let upload = web.bound_path(Mount::Directory).unwrap().join("upload");
        self.operator.world.lock().hosts[1].replace_file(&upload, "photo");
        for _ in 0..2 {
            self.operator.wait(SETTLING_TIME).await;
            let mount = *web.mounts.choose(&mut self.random).unwrap();
            let edit =
                *[Edit::Replace(mount), Edit::Overwrite(mount)].choose(&mut self.random).unwrap();
            let version = self.next_version();
            self.operator.edit("web", edit, &version);
            self.converge(STEPS_OF_UPDATE).await;
        }
        self.operator.expect_no_change().await;

        self.operator.wait(SETTLING_TIME).await;
        self.operator.place("web", ["h1".into()].into());
        let ending = self.operator.deploy(&[], None).await;
        self.operator.expect_success(&ending);
        assert!(ending.plan.contains("leaves h2 without ./web-site/upload,"), "{}", ending.plan);
        assert_eq!(self.operator.world.lock().hosts[1].text(&upload).unwrap(), "photo");
    }
}

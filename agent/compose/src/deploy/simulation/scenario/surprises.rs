//! The releases and the edits on hosts that a command could take for a success.

use std::path::Path;

use rand::RngExt as _;

use super::{STEPS_OF_UPDATE, Scenario};
use crate::deploy::simulation::{
    definition::{BROKEN, CRASHES_AFTER, EXITS, Mount, OVERRIDE_FILE, SELECTION_FILE, Service},
    invariants,
    operator::{Edit, SETTLING_TIME},
};

const PRIVATE_MODE: u32 = 0o600;

impl Scenario {
    /// Breaks the file of `web` in a release that also changes the override, or has to write it again.
    pub(crate) async fn break_file_with_override(&mut self) {
        self.deploy_and_settle().await;

        // A directory without an override is recognised only by the containers on its host.
        if self.random.random_bool(0.5) || !self.operator.wish.hosts["web"].contains("h1") {
            self.add_worker();
        } else {
            self.operator.note("FRESH CLONE".into());
            let here = &mut self.operator.world.lock().hosts[0];
            here.remove_file(OVERRIDE_FILE);
            here.remove_file(SELECTION_FILE);
        }
        self.break_and_mend(self.web(), Edit::Replace(Mount::File), BROKEN).await;
    }

    pub(crate) async fn end_worker(&mut self) {
        let worker = self.add_worker();
        self.deploy_and_settle().await;

        self.break_and_mend(worker, Edit::Setting, EXITS).await;
    }

    /// The command may end before the first crash. Otherwise it must fail.
    pub(crate) async fn crash_late(&mut self) {
        self.deploy_and_settle().await;

        let seconds = self.random.random_range(12..36);
        self.operator.edit("web", Edit::Setting, &format!("{CRASHES_AFTER}{seconds}"));
        self.operator.is_release_broken = true;
        if self.operator.deploy(&[], None).await.result.is_ok() {
            invariants::check_no_crash(&self.operator.world.lock().hosts, "web");
        }
        self.pause().await;

        self.operator.edit("web", Edit::Setting, "mended");
        let ending = self.operator.deploy(&[], None).await;
        self.operator.expect_success(&ending);
    }

    /// Changes the mode and then the content of a file on another host, and each time also edits it here.
    pub(crate) async fn edit_on_host(&mut self) {
        self.deploy_and_settle().await;
        let path = self.web().versioned_file(Mount::File).unwrap();
        let host = self.other_host_of_web();

        self.operator.note(format!("CHMOD on h{}", host + 1));
        let text = self.operator.world.lock().hosts[host].text(&path).unwrap().clone();
        self.operator.world.lock().hosts[host].replace_file(&path, &text).mode = PRIVATE_MODE;
        for _ in 0..2 {
            self.edit_file_here();
            self.converge(STEPS_OF_UPDATE).await;
            assert_eq!(
                self.operator.world.lock().hosts[host].file(&path).unwrap().mode,
                PRIVATE_MODE
            );
        }

        self.deploy_own_version(host, &path, "own").await;
        self.edit_file_here();
        self.expect_conflict().await;

        // Either answer ends the refusal.
        self.deploy_own_version(host, &path, "own, with the change").await;
        self.edit_file_here();
        self.expect_conflict().await;
        self.operator.world.lock().hosts[host].remove_file(&path);
        self.converge(STEPS_OF_UPDATE).await;
        self.operator.expect_no_change().await;
    }

    async fn deploy_and_settle(&mut self) {
        self.deploy_first().await;
        self.operator.wait(SETTLING_TIME).await;
    }

    /// Writes `text` to the file on `host`, and checks that a deployment keeps it.
    async fn deploy_own_version(&mut self, host: usize, path: &Path, text: &str) {
        self.operator.note(format!("EDIT on h{} to {text}", host + 1));
        self.operator.world.lock().hosts[host].overwrite_file(path, text);

        self.operator.deploy(&[], None).await.result.unwrap();
        assert_eq!(self.operator.world.lock().hosts[host].text(path).unwrap(), text);
    }

    async fn expect_conflict(&mut self) {
        let before = self.operator.world.lock().hosts.clone();
        let result = self.operator.deploy(&[], None).await.result;

        let refusal = result.expect_err("a host has missed an edit").to_string();
        assert!(refusal.contains("would miss your changes to ./web.conf"), "{refusal}");
        invariants::check_unchanged(&before, &self.operator.world.lock().hosts);
    }

    fn edit_file_here(&mut self) {
        let version = self.next_version();
        self.operator.edit("web", Edit::Replace(Mount::File), &version);
    }

    fn add_worker(&mut self) -> Service {
        let worker = Service::worker(&mut self.random);
        self.operator.add(&worker);
        self.place(&worker);
        worker
    }

    fn web(&self) -> Service {
        self.operator.wish.definition.service("web").clone()
    }

    fn other_host_of_web(&self) -> usize {
        let hosts = &self.operator.wish.hosts["web"];
        (1..self.host_count).find(|index| hosts.contains(&format!("h{}", index + 1))).unwrap()
    }
}

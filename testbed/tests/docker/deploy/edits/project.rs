//! The project of `edited_project.sh`, its edits, and its twin under plain Compose.

use rand::{RngExt as _, rngs::StdRng};
use weft_testbed::eventually;

use super::{
    super::site::{Site, TIMEOUT},
    SINGLE_HOST,
};

pub(super) const SERVICES: [&str; 4] = ["api", "db", "web", "worker"];

/// Shell commands that edit the project. `$n` is a new number.
pub(super) const EDITS: [&str; 21] = [
    "echo $n >src/main",
    "rm src/old; mkdir src/old; echo $n >src/old/new",
    "echo ENV BUILT=$n >>Dockerfile",
    "sed -i s/FLAVOUR=.*/FLAVOUR=$n/ ../outside/env",
    "sed -i s/COLOUR=.*/COLOUR=$n/ ../outside/env",
    "sed -i s/TOKEN=.*/TOKEN=$n/ ../outside/env",
    r"printf '%s\n' COMPOSE_ANSI=always COMPOSE_PROGRESS=quiet >>../outside/env",
    "echo LIMIT=$n >api.env",
    "echo $n >site.conf",
    "sed -i s/.*/$n/ site.conf; touch src/main start.sh",
    "rm conf.d/old; echo $n >conf.d/new",
    "chmod 750 conf.d; chown 101:102 conf.d/a",
    "echo '#' $n >>start.sh",
    "echo $n >>tls/key; chmod 400 tls/key",
    "echo $n >>password.txt",
    "echo $n >>licence.txt; cp scratch/key scratch/$n",
    "sed -i s/banner-[0-9]*/banner-$n/ compose.yaml",
    "sed -i s/hook-[0-9]*/hook-$n/ compose.yaml",
    "echo $n >theme/style; git -C theme commit -qam edit",
    "echo $n >worker/requirements",
    "echo ENV EDITED=$n >>upstream/Dockerfile",
];

/// An edit after which `services` crash. It also changes a service's sound parts, so that a host
/// which gets any part too early differs from the old release.
pub(super) struct BrokenRelease {
    pub(super) services: &'static [&'static str],
    pub(super) edit: &'static str,
}

pub(super) const BROKEN_RELEASES: [BrokenRelease; 5] = [
    BrokenRelease {
        services: &["web"],
        edit: "echo BROKEN >>site.conf; echo $n | tee src/main >conf.d/a",
    },
    BrokenRelease {
        services: &["web"],
        edit: "echo BROKEN >>release; echo $n | tee site.conf >conf.d/a",
    },
    BrokenRelease {
        services: &["web"],
        edit: "echo BROKEN=$n >>../outside/env; echo $n | tee site.conf >src/main",
    },
    BrokenRelease { services: &["api"], edit: "echo BROKEN=$n >>api.env; echo $n >>licence.txt" },
    BrokenRelease {
        services: &["api", "web"],
        edit: "echo BROKEN=$n | tee -a api.env >>../outside/env",
    },
];
/// The edit that mends every broken release.
pub(super) const MEND: &str = "for file in $(grep -l BROKEN api.env release site.conf ../outside/env); do sed -i /BROKEN/d $file; done";

const AUTHOR: &str =
    "export GIT_AUTHOR_NAME=operator GIT_COMMITTER_NAME=operator EMAIL=operator@example.com";
/// Git neither tracks nor ignores `scratch`.
const COMMIT: &str = "git add -A -- . ':!scratch'; git commit -q --allow-empty -m edit";

pub(super) struct Project {
    registry: String,
    /// The number of the last edit or published image.
    number: u32,
}

impl Project {
    /// Starts the registry, and creates the project on h1.
    pub(super) fn create(site: &Site, random: &mut StdRng) -> anyhow::Result<Self> {
        let registry = format!("{}:5000", site.lab.host(1).address());
        site.sh(1, include_str!("../private_registry.sh"))?;

        let login = format!("echo lab | docker login -u ci --password-stdin {registry}");
        eventually(TIMEOUT, "the registry responds", || site.sh(1, &login))?;
        site.sh(SINGLE_HOST, &login)?;
        if random.random() {
            // With its own login, h2 pulls the images instead of receiving them.
            let home = "/var/lib/ssh-host/home";
            site.sh(
                2,
                &format!("export DOCKER_CONFIG={home}/.docker; {login}; chown -R admin {home}"),
            )?;
        }

        let orphans = if random.random_ratio(2, 3) { "REMOVE" } else { "IGNORE" };
        let has_old_names: bool = random.random();
        let settings =
            format!("COMPOSE_{orphans}_ORPHANS=true COMPOSE_COMPATIBILITY={has_old_names}");
        let script = include_str!("../edited_project.sh");
        site.sh(
            1,
            &format!("registry={registry} settings='{settings}'\n{script}{AUTHOR}; {COMMIT}"),
        )?;
        site.sh(SINGLE_HOST, "install -d -o 999 data")?;

        let mut project = Self { registry, number: 0 };
        project.publish(site)?;
        Ok(project)
    }

    /// Runs and commits `edit`, and returns it with its number.
    pub(super) fn edit(&mut self, site: &Site, edit: &str) -> anyhow::Result<String> {
        self.number += 1;
        let command = format!("n={}; {edit}", self.number);
        site.sh(1, &format!("{AUTHOR}; {command}; {COMMIT}"))?;
        Ok(command)
    }

    /// Pushes a new version of the image from the single host, and leaves its own tag as it is.
    pub(super) fn publish(&mut self, site: &Site) -> anyhow::Result<()> {
        self.number += 1;
        let image = format!("{}/app", self.registry);
        let number = self.number;
        let script = format!(
            "docker tag {image} earlier || true
            docker run --name draft --network none weft-test sh -c 'echo {number} >/version'
            docker commit -c 'ENV VERSION={number}' draft {image}; docker rm draft
            docker push {image}; docker tag earlier {image} || true"
        );
        site.sh(SINGLE_HOST, &script).map(drop)
    }
}

/// Starts the present project from nothing on the single host. `up --build` would also replace the
/// published image of api.
pub(super) fn run_on_single_host(site: &Site) -> anyhow::Result<()> {
    let script = format!(
        "rsync -aIL --delete --exclude /data --exclude '/compose.override.*' {}/ .
        docker compose build web worker
        docker compose up -d --force-recreate",
        site.directory(1).display()
    );
    site.sh(SINGLE_HOST, &script).map(drop)
}

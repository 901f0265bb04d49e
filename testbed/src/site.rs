//! Deploys the HTTPS examples of `deploy/examples` on three Docker hosts.
//!
//! A fourth machine outside the cluster stands for the Internet. It runs the clients, the ACME test
//! server pebble, and pebble's DNS server.

pub(crate) mod tutorial;
pub(crate) mod images;
mod acme;

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, ensure};

use self::acme::Acme;
use crate::{Block, Daemon, Docker, Engine as _, Host, Lab, current_program, eventually};

/// The time for a proxy to start and to obtain a certificate.
const TIMEOUT: Duration = Duration::from_mins(2);
/// The line that curl prints for each response.
const WRITE_OUT: &str =
    "%{stderr}%{http_code} %{num_connects} %header{x-backend} %header{x-forwarded-for}\n";

/// The example's directory on each host.
const PROJECT: &str = "/var/lib/shop";

/// Lets root log in from the other hosts, with the caller's Docker client. `$key` is in the lab's
/// directory, and the mount is private to the host.
const START_SSH: &str = r#"
home=/var/lib/ssh-host
mkdir -p $home/.ssh /run/sshd
printf '%s\n' "root:*:0:0::$home:/bin/sh" 'sshd:*:100:65534::/run/sshd:/bin/false' >$home/passwd
mount --bind $home/passwd /etc/passwd

[ -e $key ] || ssh-keygen -q -t ed25519 -N '' -f $key
cp $key $home/.ssh/id_ed25519
echo "* $(cat $key.pub)" >$home/.ssh/known_hosts
printf '%s\n' 'IdentityAgent none' 'BatchMode yes' >$home/.ssh/config
/usr/sbin/sshd -f /dev/null -h $key -o AuthorizedKeysFile=$key.pub -o StrictModes=no \
  -o PasswordAuthentication=no -o "SetEnv PATH=$PATH DOCKER_CONFIG=$DOCKER_CONFIG"
"#;

/// A lab with the files and images of one example.
#[derive(Debug)]
pub struct Site {
    acme: Acme,
    dockers: Vec<Docker>,
    pub lab: Lab,
}

/// A successful response from the site.
#[derive(Clone, Debug)]
pub struct Page {
    /// The host name of the container that served the request.
    pub backend: String,
    /// The `X-Forwarded-For` header that the backend received.
    pub forwarded_for: String,
    /// Whether the client had to open a connection for this request.
    pub connected: bool,
}

/// A client that sends ten requests a second over one connection, until it is dropped.
#[derive(Debug)]
pub struct Visitor(Daemon);

impl Site {
    /// Builds the cluster and prepares `example`, which is `ingress`, `standby` or `caddy`.
    ///
    /// # Errors
    ///
    /// Fails if a program is missing or does not start.
    pub fn prepare(example: &str) -> anyhow::Result<Self> {
        let lab = Lab::builder().hosts(4).build()?;
        lab.form_cluster_of(3)?;
        let proxy = if example == "caddy" { images::CADDY } else { images::TRAEFIK };
        let acme = Acme::start(lab.host(4))?;
        let dockers = (1..=3).map(|index| Docker::start(&lab, index));
        let dockers = dockers.collect::<anyhow::Result<Vec<_>>>()?;
        for image in [proxy, images::NGINX] {
            let archive = lab.dir().join("import.tar");
            image.build(&lab, &acme, &archive)?;
            let arguments = image.import_arguments(&acme, &archive.display().to_string());
            let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
            dockers.iter().try_for_each(|docker| docker.run_args(&arguments).map(drop))?;
        }

        let plugins = lab.dir().join("docker/cli-plugins");
        fs::create_dir_all(&plugins)?;
        symlink(current_program("bin/docker-compose")?, plugins.join("docker-compose"))?;

        for host in &lab.hosts()[..3] {
            host.sh(&format!("mkdir {PROJECT}"))?;
        }
        // Only h1 has the files. A deployment copies them to the other hosts.
        let work = lab.host(1).dir().join("lib/shop");
        for file in fs::read_dir(repository().join("deploy/examples").join(example))? {
            let file = file?;
            fs::copy(file.path(), work.join(file.file_name()))?;
        }
        fs::write(work.join("acme.env"), acme.environment(example == "ingress"))?;

        let site = Self { acme, dockers, lab };
        for index in 1..=3 {
            site.run(index, &format!("key={}/key{START_SSH}", site.lab.dir().display()))?;
        }
        Ok(site)
    }

    /// Returns the commands of the `sh` block number `index` in a guide, each with its host.
    ///
    /// # Errors
    ///
    /// Fails if the guide has no such block.
    pub fn commands(guide: &str, index: usize) -> anyhow::Result<Vec<(u8, String)>> {
        let blocks = Block::read(&repository().join("docs/guides").join(guide))?;
        let block = blocks.iter().filter(|block| block.language == "sh").nth(index);
        Ok(block.with_context(|| format!("{guide} has no sh block {index}"))?.commands())
    }

    /// Runs a command on host `index`, in the example's directory.
    ///
    /// # Errors
    ///
    /// Fails if the command fails.
    pub fn run(&self, index: u8, command: &str) -> anyhow::Result<String> {
        let (dir, bin) = (self.lab.dir().display(), current_program("bin")?);
        let setup = format!(
            "cd {PROJECT}; unset SUDO_UID; export DOCKER_CONFIG={dir}/docker PATH={bin}:$PATH"
        );
        self.lab.host(index).sh(&format!("{setup}\n{command}"))
    }

    /// Returns the three hosts of the cluster.
    pub fn hosts(&self) -> &[Arc<Host>] {
        &self.lab.hosts()[..3]
    }

    /// Returns the machine outside the cluster.
    pub fn outside(&self) -> &Arc<Host> {
        self.lab.host(4)
    }

    /// Makes the CA resolve every name to `host`.
    ///
    /// # Errors
    ///
    /// Fails if the DNS server does not respond.
    pub fn point_name_at(&self, host: &Host) -> anyhow::Result<()> {
        self.acme.resolve_to(host.address())
    }

    /// Fetches `https://shop.test` through `host`, verifying the certificate against pebble's root.
    ///
    /// # Errors
    ///
    /// Fails unless the response has status 200.
    pub fn fetch(&self, host: &Host) -> anyhow::Result<Page> {
        let command = self.curl(host, "https://shop.test/");
        Page::parse(&self.outside().exec(&["sh", "-c", &command])?.stderr)
    }

    /// Checks that `host` presents a certificate from pebble that is valid for `name`.
    ///
    /// # Errors
    ///
    /// Fails if the TLS handshake fails.
    pub fn verify_certificate(&self, host: &Host, name: &str) -> anyhow::Result<()> {
        self.outside().sh(&format!("{} https://{name}/", self.acme.client(host))).map(drop)
    }

    /// Waits until requests through `host` reach `count` different backends, and returns one page
    /// from each.
    ///
    /// # Errors
    ///
    /// Times out after two minutes.
    pub fn wait_for_backends(&self, host: &Host, count: usize) -> anyhow::Result<Vec<Page>> {
        let what = format!("https://shop.test through {} reaches {count} backends", host.name());
        let reached = eventually(TIMEOUT, &what, || {
            crate::pace(Duration::from_millis(500));
            let pages = (0..4 * count).map(|_| self.fetch(host));
            let mut pages = pages.collect::<anyhow::Result<Vec<_>>>()?;
            pages.sort_by(|one, other| one.backend.cmp(&other.backend));
            pages.dedup_by(|one, other| one.backend == other.backend);
            ensure!(pages.len() == count, "{pages:?}");
            Ok(pages)
        });
        reached.with_context(|| self.logs())
    }

    /// Starts steady requests through `host`.
    ///
    /// # Errors
    ///
    /// Fails if curl cannot be started.
    pub fn visit(&self, host: &Host) -> anyhow::Result<Visitor> {
        let command =
            format!("exec {}", self.curl(host, "--rate 10/s 'https://shop.test/?[1-999999]'"));
        let name = format!("visitor-{}", host.name());
        Daemon::start(self.outside(), &name, &["sh", "-c", &command]).map(Visitor)
    }

    fn curl(&self, host: &Host, arguments: &str) -> String {
        format!("{} -o /dev/null -w '{WRITE_OUT}' {arguments}", self.acme.client(host))
    }

    fn logs(&self) -> String {
        let of = |index| self.run(index, "docker-compose logs --tail 10 2>&1; weft status || true");
        (1..=3).filter_map(|index| of(index).ok()).collect::<Vec<_>>().join("\n")
    }

    /// Marks the test as passed and removes the lab.
    pub fn finish(self) {
        let Self { acme, dockers, lab, .. } = self;
        drop((acme, dockers));
        lab.finish();
    }
}

impl Page {
    fn parse(line: &str) -> anyhow::Result<Self> {
        let ["200", connects, backend, forwarded_for] =
            line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            anyhow::bail!("the request failed: {line}")
        };
        let (backend, forwarded_for) = (backend.to_owned(), forwarded_for.to_owned());
        Ok(Self { backend, forwarded_for, connected: connects != "0" })
    }
}

impl Visitor {
    /// Returns the outcome of each finished request.
    pub fn outcomes(&self) -> Vec<anyhow::Result<Page>> {
        let log = self.0.log();
        let lines = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        // A failed request also prints a line with status 000.
        lines.filter(|line| !line.starts_with("curl:")).map(Page::parse).collect()
    }
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

//! Lists the project's containers, and describes what a program in one of them sees.

use anyhow::{Context as _, bail};

use super::{super::site::Site, HOSTS};

/// Prints the variables and the files of a container, and the files that it read at its start.
const DESCRIBE: &str = r#"env | grep -v ^HOSTNAME= | sort; [ ! -e /start.sh ] || cat /dev/shm/loaded
    roots="/app /banner /etc/conf.d /etc/site.conf /hooked /run/secrets/* /src /start.sh /theme /tls /work"
    for path in $(find $roots ! -name .git 2>/dev/null | sort); do
      echo $(stat -c "%n %a %u %g" $path) $(cat $path 2>/dev/null | md5sum)
    done"#;
const LIST: &str = r#"ids=$(docker ps -q); [ -z "$ids" ] || docker inspect $ids -f \
    '{{index .Config.Labels "com.docker.compose.service"}} {{.Id}} {{.State.StartedAt}} {{.RestartCount}}'"#;

/// A container that runs, or that Docker is restarting.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Container {
    pub(super) host: usize,
    pub(super) service: String,
    pub(super) id: String,
    pub(super) started: String,
    /// The number of crashes since a command last started it.
    pub(super) crashes: u32,
}

impl Container {
    /// Runs a script in the container, as root.
    pub(super) fn sh(&self, site: &Site, script: &str) -> anyhow::Result<String> {
        site.sh(self.host, &format!("docker exec -u 0 {} sh -c '{script}'", self.id))
    }

    pub(super) fn describe(&self, site: &Site) -> anyhow::Result<String> {
        self.sh(site, DESCRIBE)
    }

    /// Describes the container, and adds the image that Compose would give to its successor.
    pub(super) fn describe_release(&self, site: &Site) -> anyhow::Result<String> {
        let tag = format!("$(docker inspect -f '{{{{.Config.Image}}}}' {})", self.id);
        let image = site.sh(self.host, &format!("docker image inspect -f '{{{{.Id}}}}' {tag}"))?;
        Ok(format!("{}\nits tag names {image}", self.describe(site)?))
    }
}

/// Returns the sorted containers of the deployed project.
pub(super) fn deployed(site: &Site) -> anyhow::Result<Vec<Container>> {
    let mut containers = Vec::new();
    for host in HOSTS {
        containers.extend(on_host(site, host)?);
    }
    containers.sort();
    Ok(containers)
}

pub(super) fn on_host(site: &Site, host: usize) -> anyhow::Result<Vec<Container>> {
    let mut containers = Vec::new();
    for line in site.sh(host, LIST)?.lines() {
        let [service, id, started, crashes] = *line.split(' ').collect::<Vec<_>>() else {
            bail!("h{host} has a container without a service: {line}");
        };
        containers.push(Container {
            host,
            service: service.into(),
            id: id.into(),
            started: started.into(),
            crashes: crashes.parse()?,
        });
    }
    Ok(containers)
}

pub(super) fn find<'a>(
    containers: &'a [Container],
    service: &str,
) -> anyhow::Result<&'a Container> {
    let container = containers.iter().find(|container| container.service == service);
    container.with_context(|| format!("{service} does not run"))
}

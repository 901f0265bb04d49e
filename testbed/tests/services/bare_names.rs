//! A bare name belongs to one project, through commands, files and the advice in `weft status`.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{By, Container, Echo, Host, Lab, eventually};

const TIMEOUT: Duration = Duration::from_secs(30);

const COMMANDS: &str = "
    weft service create web --network app --port 80 --check tcp:80 --affinity 1m --label a=b
    weft publish web 8080:80 --allow-from 10.99.0.0/24
    weft policy allow app --from web --to db --port 80,53/udp";

const FILE: &str = "owner = 'shop'
[network.app]
service.db.vip = 'none'
policy = [{ action = 'allow', from = 'db', to = 'web' }]";

#[test]
fn later_project_inherits_nothing_from_a_bare_name() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app")?;
    let file = host.dir().join("shop.toml");
    fs::write(&file, FILE)?;
    let apply = format!("apply -f {} --prune", file.display());

    // The commands precede the containers, so their names stay bare. Those in the file are bound.
    host.sh(COMMANDS)?;
    host.weft("policy deny app")?.ok()?;
    let shop_web = Replica::start(host, "web", "shop")?;
    let shop_db = Replica::start(host, "db", "shop")?;
    let applied = host.weft(&apply)?.ok()?;
    ensure!(applied.contains("service db.shop") && applied.contains("to=web.shop"), "{applied}");

    let blog_web = Replica::start(host, "web", "blog")?;
    let _blog_db = Replica::start(host, "db", "blog")?;
    eventually(TIMEOUT, "the bare allow captures the blog", || blog_web.calls(&shop_db))?;
    for command in ["policy allow app --from web --to db", "policy learn app --from db"] {
        host.weft(command)?.refused(1, &[".blog or ", "com.docker.compose.service="])?;
    }

    // Replace the bare objects as `weft status` advises.
    let findings = host.findings("name-ambiguous")?;
    ensure!(findings.len() == 2, "{findings:?}");
    for finding in findings {
        let remedy = finding["remedy"].as_str().context("no remedy")?;
        let (_, for_shop) =
            remedy.split_once("for project shop").context("no offer for the shop")?;
        host.sh(for_shop.split('`').nth(1).context("no commands")?)?;
    }
    ensure!(host.findings("name-ambiguous")?.is_empty());
    eventually(TIMEOUT, "only the shop reaches its database", || {
        ensure!(blog_web.calls(&shop_db).is_err());
        shop_web.calls(&shop_db)
    })?;
    let service = &host.weft_json("service inspect web")?[0];
    let backends = service["backends"].as_array().context("no backends")?;
    ensure!(backends.len() == 1 && service["qualified_name"] == "web.shop", "{service}");

    // The replacements have the same settings, and the bare names now stand for them.
    let exported = host.weft("export")?.ok()?;
    host.sh(COMMANDS)?;
    ensure!(host.weft(&apply)?.ok()? == "no changes");
    ensure!(host.weft("export")?.ok()? == exported, "{exported}");

    host.weft("unpublish web 80")?.ok()?;
    host.weft("service rm web")?.refused(1, &["to remove web.shop"])?;
    host.weft("service rm web.shop")?.ok()?;
    host.weft("publish web 8080:80")?.refused(1, &["use web.blog or web.shop"])?;
    lab.finish();
    Ok(())
}

/// A container of a project's service, which listens on port 80.
struct Replica {
    _server: Echo,
    container: Container,
    ip: IpAddr,
}

impl Replica {
    fn start(host: &Arc<Host>, service: &str, project: &str) -> anyhow::Result<Self> {
        let container = host.container(&format!("{project}-{service}-1"))?;
        let options = format!("--service {service} --label com.docker.compose.project={project}");
        let ip = container.attach("app", &options)?.ips().next().context("no address")?;
        Ok(Self { _server: Echo::start(&container, 80)?, container, ip })
    }

    fn calls(&self, server: &Self) -> anyhow::Result<()> {
        By::Tcp.ask(&self.container.namespace()?, SocketAddr::new(server.ip, 80)).map(drop)
    }
}

//! Images from a registry, on both of Docker's stores.

use super::site::{Site, Store};

const SLEEPS: &str = "command: sleep 1d, stop_signal: KILL";

/// h2 gets the common layer uncompressed from h1, and later pulls skip its compressed form.
#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn image_with_a_layer_in_another_form_runs_and_travels() -> anyhow::Result<()> {
    let site = Site::with_stores(&[Store::Classic, Store::Containerd, Store::Containerd], "shop")?;
    let registry = start_registry(&site)?;
    for name in ["base", "db", "cache"] {
        publish(&site, &format!("{registry}/{name}"), name)?;
    }
    site.sh(
        1,
        &format!("mkdir web; printf 'FROM {registry}/base\nCOPY Dockerfile /\n' >web/Dockerfile"),
    )?;
    let web = format!("services:\n  web: {{build: web, {SLEEPS}}}\n");

    // h3 has pulled the base, so a trimmed archive leaves its image of web incomplete.
    site.sh(3, &format!("docker pull -q {registry}/base"))?;
    site.write_project(&web)?;
    site.deploy("--place web=h2,h3")?.ok()?;

    site.write_project(&format!(
        "{web}  db: {{image: '{registry}/db', {SLEEPS}}}\n  cache: {{image: '{registry}/cache', {SLEEPS}}}"
    ))?;
    site.deploy("--place db=h2 --place cache=h2")?.ok()?;
    assert_eq!([version(&site, 2, "db")?, version(&site, 2, "cache")?], ["db", "cache"]);

    // Without the registry and h1's copies, the other hosts must have every layer themselves.
    site.sh(1, "kill $(cat /run/registry.pid); docker image prune -af")?;
    site.deploy("--place web=h1,h3 --place db=h1")?.ok()?;
    assert_eq!([version(&site, 1, "web")?, version(&site, 1, "db")?], ["base", "db"]);
    site.sh(
        3,
        "docker save --platform linux/$(docker version -f '{{.Server.Arch}}') shop-web >/dev/null",
    )?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn published_release_is_pulled_and_keeps_its_tag_until_its_turn() -> anyhow::Result<()> {
    let site = Site::with_stores(&[Store::Classic, Store::Containerd], "shop")?;
    let registry = start_registry(&site)?;
    let image = format!("{registry}/web");
    publish(&site, &image, "release")?;
    publish(&site, &format!("{registry}/tools"), "tools")?;
    site.write_project(&format!(
        "services:
  web:
    {{image: '{image}', build: src, {SLEEPS}, pre_start: [{{image: '{registry}/tools', command: 'true'}}],
     healthcheck: {{test: 'test $$VERSION != broken', interval: 1s, retries: 1}}}}
  draft: {{image: '{registry}/draft', build: src, {SLEEPS}}}"
    ))?;
    site.sh(1, r"mkdir src; printf 'FROM weft-test\nENV VERSION=checkout\n' >src/Dockerfile")?;

    // No registry has the image of draft, so it is built, and then follows its sources.
    site.deploy("--place web=h1,h2 --place draft=h2")?.ok()?;
    site.sh(1, "sed -i s/checkout/edited/ src/Dockerfile")?;
    site.deploy("")?.ok()?;
    assert_eq!(version(&site, 2, "draft")?, "edited");
    assert_eq!([version(&site, 1, "web")?, version(&site, 2, "web")?], ["release", "release"]);

    site.sh(1, &format!("docker tag {image} kept"))?;
    publish(&site, &image, "broken")?;
    site.sh(1, &format!("docker tag kept {image}"))?;
    site.deploy("--timeout 20s --pull web")?.refused(1, &["unhealthy"])?;

    let tagged = format!("docker run --rm --network none {image} sh -c 'echo $VERSION'");
    assert_eq!([version(&site, 1, "web")?, version(&site, 2, "web")?], ["broken", "release"]);
    assert_eq!(site.sh(2, &tagged)?, "release");
    site.lab.finish();
    Ok(())
}

/// Starts a registry on h1, and returns its address.
fn start_registry(site: &Site) -> anyhow::Result<String> {
    let address = format!("{}:5000", site.lab.host(1).address());
    site.sh(
        1,
        &format!(
            r#"echo "{{version: 0.1, storage: {{filesystem: {{rootdirectory: /var/lib/registry}}}}, http: {{addr: '{address}'}}}}" >/run/registry.yml
            OTEL_TRACES_EXPORTER=none setsid docker-registry serve /run/registry.yml </dev/null >/run/registry.log 2>&1 &
            echo $! >/run/registry.pid
            until grep -q listening /run/registry.log; do kill -0 $!; sleep 0.1; done
            echo layer >/run/layer; docker create --name base weft-test; docker cp /run/layer base:/
            docker export base >/var/lib/base.tar; docker rm base"#
        ),
    )?;
    Ok(address)
}

/// Pushes an image that has `version` in its variable `VERSION`, and leaves it on no host. All such
/// images share their only layer.
fn publish(site: &Site, tag: &str, version: &str) -> anyhow::Result<()> {
    let import = format!("docker import -c 'ENV VERSION={version}' /var/lib/base.tar {tag}");
    site.sh(1, &format!("{import}; docker push -q {tag}; docker rmi {tag}")).map(drop)
}

fn version(site: &Site, host: usize, service: &str) -> anyhow::Result<String> {
    site.sh(host, &format!("docker exec shop-{service}-1 sh -c 'echo $VERSION'"))
}

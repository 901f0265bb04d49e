//! fail2ban shuts a visitor out, whichever host the visitor connects to.

use anyhow::{Context as _, ensure};
use weft_testbed::{Daemon, eventually};

use super::scene::{Scene, TIMEOUT, label, recipe};

const BYSTANDER: u8 = 100;

#[test]
#[ignore = "needs fail2ban and nginx; run `make test-recipes`"]
fn visitor_is_banned_on_the_entry_host() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    scene.save("users", "ann:{PLAIN}right\n")?;
    let site = "server { listen 80; auth_basic shop; auth_basic_user_file users; location / { empty_gif; } }";
    let nginx = scene.nginx("proxy", site)?;
    for host in [1, 2] {
        scene.run(host, "proxy", &label("fail2ban/compose.yaml")?, &nginx)?;
    }
    scene.wait_until_ready("proxy", 2)?;

    for host in [1, 2] {
        let visitor = host;
        eventually(TIMEOUT, "the proxy responds", || log_in(&scene, visitor, host, "right"))?;
        let fail2ban = start_fail2ban(&scene, host)?;

        for _ in 0..5 {
            ensure!(log_in(&scene, visitor, host, "wrong")? == "401");
        }

        eventually(TIMEOUT, "the visitor is shut out", || {
            log_in(&scene, visitor, host, "right").err().with_context(|| fail2ban.log())
        })?;
        ensure!(log_in(&scene, BYSTANDER, host, "right")? == "200");
    }

    ensure!(log_in(&scene, 1, 2, "right")? == "200", "h1's ban applies on h2");
    scene.lab.finish();
    Ok(())
}

/// Starts fail2ban with the distribution's configuration and only the example's jail.
fn start_fail2ban(scene: &Scene, host: u8) -> anyhow::Result<Daemon> {
    let dir = scene.lab.dir().display();
    let config = format!("{dir}/fail2ban-{host}");
    scene.sh(host, &format!("cp -r /etc/fail2ban {config}; rm -f {config}/jail.d/*"))?;
    scene.sh(host, "mkdir -p /run/fail2ban /var/lib/fail2ban")?;

    let jail = recipe("fail2ban/proxy.local")?
        .replace("/var/log/proxy/error.log", &format!("{dir}/proxy-{host}.log"));
    scene.save(&format!("fail2ban-{host}/jail.d/proxy.local"), &jail)?;
    scene.save(&format!("fail2ban-{host}/fail2ban.local"), "[DEFAULT]\nlogtarget = STDERR\n")?;
    Daemon::start(
        scene.lab.host(host),
        "fail2ban",
        &["fail2ban-server", "-f", "-c", &config, "start"],
    )
}

/// Returns the HTTP status.
fn log_in(scene: &Scene, visitor: u8, host: u8, password: &str) -> anyhow::Result<String> {
    let options = format!("-u ann:{password} -o /dev/null -w '%{{http_code}}'");
    scene.visit(visitor, host, &options, "http://shop.test/")
}

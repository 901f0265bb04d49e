//! A proxy that does not offer HTTP/3 finishes its downloads during a drain.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    thread,
};

use anyhow::{Context as _, ensure};
use weft_testbed::eventually;

use super::scene::{Scene, TIMEOUT, recipe};

const SITE: &str = "
:443 {
    tls cert.pem key.pem
    respond /name {system.hostname}
    reverse_proxy /download app:80
}
";

#[test]
#[ignore = "needs Caddy; run `make test-recipes`"]
fn download_over_tcp_outlasts_a_drain() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    let app = scene.lab.host(2).container("app")?;
    app.attach("appnet", "")?;
    let listener = app.inside(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
    listener.set_nonblocking(true)?;

    scene.sh(
        1,
        "openssl req -x509 -newkey ed25519 -nodes -keyout key.pem -out cert.pem \
         -subj /CN=shop.test -addext subjectAltName=DNS:shop.test",
    )?;
    let caddy = scene.caddy(&(global_options()? + SITE))?;
    let labels = "--label weft.publish=443 --label weft.check=tcp:443";
    scene.run(1, "proxy", labels, &caddy)?;
    let response = eventually(TIMEOUT, "the proxy responds", || get(&scene, "name"))?;
    ensure!(response.starts_with("HTTP/2 200") && !response.contains("alt-svc"), "{response}");

    let response = thread::scope(|scope| {
        let download = scope.spawn(|| get(&scene, "download"));
        let (mut stream, _) = eventually(TIMEOUT, "the download starts", || listener.accept())?;
        let _ = BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\nbefore")?;

        scene.run(2, "proxy", labels, &caddy)?;
        scene.wait_until_ready("proxy", 2)?;
        scene.lab.host(1).weft("drain h1 --timeout 3s")?.refused(4, &[])?;
        eventually(TIMEOUT, "new visitors get the other proxy", || {
            (0..10).try_for_each(|_| {
                ensure!(get(&scene, "name")?.ends_with("proxy-2"));
                Ok(())
            })
        })?;

        stream.write_all(b" after")?;
        download.join().expect("the download thread should not panic")
    })?;

    ensure!(response.ends_with("before after"), "{response}");
    scene.sh(1, "weft drain h1")?;
    scene.lab.finish();
    Ok(())
}

/// Returns the global options of the Caddy example, without its ACME account.
fn global_options() -> anyhow::Result<String> {
    let caddyfile = recipe("caddy/Caddyfile")?;
    let (options, _sites) = caddyfile.split_once("\n\n").context("the example has no site")?;

    Ok(options.lines().filter(|line| !line.contains("$ACME_")).collect::<Vec<_>>().join("\n"))
}

/// Returns the headers and the body of a response through h2.
fn get(scene: &Scene, path: &str) -> anyhow::Result<String> {
    scene.visit(1, 2, "-fi --cacert cert.pem", &format!("https://shop.test/{path}"))
}

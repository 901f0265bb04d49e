//! One gRPC channel finds a new replica and leaves a drained one, without a failed call.

use std::{collections::BTreeSet, fs};

use anyhow::ensure;
use weft_testbed::eventually;

use super::scene::{Scene, TIMEOUT, recipe};

#[test]
#[ignore = "needs gRPC for Python; run `make test-recipes`"]
fn channel_follows_the_replicas() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    scene.save("server.py", &recipe("grpc/server.py")?)?;
    scene.save("client.py", &recipe("grpc/client.py")?)?;
    scene.sh(1, "weft service create api --network appnet --check tcp:50051")?;

    scene.run(1, "api", "", "/usr/bin/python3 server.py")?;
    scene.wait_until_ready("api", 1)?;
    scene.run(2, "client", "", "env -i /usr/bin/python3 -u client.py")?;
    wait_for_calls_to(&scene, &["api-1"])?;

    scene.run(2, "api", "", "/usr/bin/python3 server.py")?;
    wait_for_calls_to(&scene, &["api-1", "api-2"])?;

    scene.sh(1, "weft drain api-1 --stop")?;
    wait_for_calls_to(&scene, &["api-2"])?;
    scene.lab.finish();
    Ok(())
}

/// Waits until the latest calls have reached exactly these replicas. The first failed call ends the
/// client with a traceback.
fn wait_for_calls_to(scene: &Scene, replicas: &[&str]) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("the calls reach {replicas:?}"), || {
        let log = fs::read_to_string(scene.lab.dir().join("client-2.log"))?;
        let latest: BTreeSet<_> = log.lines().rev().take(20).collect();
        ensure!(latest.iter().eq(replicas), "{latest:?}");
        Ok(())
    })
}

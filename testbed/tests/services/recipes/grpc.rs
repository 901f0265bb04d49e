//! One gRPC channel finds a new replica and leaves a drained one, without a failed call.

use std::{collections::BTreeSet, fs};

use anyhow::ensure;
use weft_testbed::eventually;

use super::scene::{Scene, TIMEOUT, block};

#[test]
#[ignore = "needs gRPC for Python; run `make test-recipes`"]
fn channel_follows_the_replicas() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    scene.save("server.py", &SERVER.replace("RECIPE", &block("grpc.server")?))?;
    scene.save("client.py", &CLIENT.replace("RECIPE", &block("round_robin")?))?;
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

/// Waits until the latest calls have reached exactly these replicas.
fn wait_for_calls_to(scene: &Scene, replicas: &[&str]) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("the calls reach {replicas:?}"), || {
        let log = fs::read_to_string(scene.lab.dir().join("client-2.log"))?;
        let latest: BTreeSet<_> = log.lines().rev().take(20).collect();
        ensure!(latest.iter().eq(replicas), "{latest:?}");
        Ok(())
    })
}

const SERVER: &str = r#"
import grpc, socket
from concurrent.futures import ThreadPoolExecutor
RECIPE
name = grpc.unary_unary_rpc_method_handler(lambda *_: socket.gethostname().encode())
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Api", {"Name": name})])
server.add_insecure_port("0.0.0.0:50051")
server.start()
server.wait_for_termination()
"#;

/// Prints the replica of each call. The first failed call ends it with a traceback.
const CLIENT: &str = r#"
import grpc, time
RECIPE
while True:
    print(channel.unary_unary("/Api/Name")(b"", timeout=30).decode())
    time.sleep(0.1)
"#;

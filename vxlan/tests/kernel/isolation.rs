//! Test isolation helpers: private namespaces, shell commands and polling. Shared with the service
//! tests.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use tokio::runtime::Builder;
pub(crate) use weft_test_support::wait::asynchronous::eventually;
use weft_vxlan::{Namespace, NamespaceError};

/// Runs `test` on a thread with its own network and mount namespaces, in a runtime from `builder`.
/// The namespaces and the test's directory are deleted afterwards.
pub(crate) fn run_isolated(mut builder: Builder, test: impl AsyncFnOnce(PathBuf) + Send + 'static) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    let outcome = thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).expect("run the tests as root");
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(Some("tmpfs"), &path, Some("tmpfs"), MsFlags::empty(), none).unwrap();
        // `ip` warns about the stale entries of other programs.
        if Path::new("/run/netns").exists() {
            mount(Some("tmpfs"), "/run/netns", Some("tmpfs"), MsFlags::empty(), none).unwrap();
        }
        builder.enable_all().build().unwrap().block_on(test(path));
    })
    .join();
    if let Err(panic) = outcome {
        std::panic::resume_unwind(panic);
    }
}

/// Creates an empty network namespace, mounted under `dir`.
pub(crate) fn namespace(dir: &Path, name: &str) -> Namespace {
    let path = dir.join(name);
    File::create(&path).unwrap();
    thread::scope(|scope| {
        let made = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let none = None::<&str>;
            mount(Some("/proc/thread-self/ns/net"), &path, none, MsFlags::MS_BIND, none).unwrap();
        });
        made.join().unwrap();
    });
    let namespace = Namespace::open(path).unwrap();
    run(&namespace, "ip link set lo up");
    namespace
}

/// Runs a shell command in `namespace`. Returns its combined output, as an error if the command
/// fails.
pub(crate) fn attempt(namespace: &Namespace, command: &str) -> Result<String, String> {
    let output = namespace
        .run(|| {
            let output = Command::new("sh").args(["-c", command]).output();
            Ok::<_, NamespaceError>(output.unwrap())
        })
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy_owned(text);
    if output.status.success() { Ok(text) } else { Err(text) }
}

/// Like [`attempt`], but panics if the command fails.
pub(crate) fn run(namespace: &Namespace, command: &str) -> String {
    attempt(namespace, command).unwrap_or_else(|output| panic!("`{command}` failed: {output}"))
}

/// Returns the argument that identifies `namespace` in iproute2 commands.
pub(crate) fn at(namespace: &Namespace) -> String {
    // Use the path, because test namespaces are not mounted under /run/netns.
    namespace.path().display().to_string()
}

//! Tests a link against a server in this process. Each request is a shell script.

use std::{
    io::{self, Write},
    os::fd::OwnedFd,
    process::{Command, Stdio},
    sync::{
        Arc,
        mpsc::{self, Receiver},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{bail, ensure};
use weft_remote::{Disconnected, Shell};

use super::{
    bootstrap,
    frame::{CHUNK_BYTES, Kind, LEASE, WINDOW},
    link::Link,
    server::{Server, Task},
};
use crate::operations::step::Step;

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn requests_stream_through_one_link() {
    let mut link = Executor::start(LEASE).link();
    let bytes: Vec<u8> = (0..3 * WINDOW * CHUNK_BYTES).map(|index| (index % 251) as u8).collect();
    let mut send_all = |input: &mut dyn Write| Ok(input.write_all(&bytes)?);

    let error = link.exchange(b"refuse", &mut send_all, &mut io::sink(), &|| Ok(())).unwrap_err();
    assert_eq!(error.to_string(), "refused");

    let mut output = Vec::new();
    link.exchange(b"copy", &mut send_all, &mut output, &|| Ok(())).unwrap();
    assert!(output == bytes);

    assert_eq!(call(&mut link, "echo full >&2; exit 7").unwrap_err().to_string(), "full");
    assert_eq!(call(&mut link, "printf next").unwrap(), b"next");
}

#[test]
fn incomplete_input_fails_instead_of_ending() {
    let directory = tempfile::tempdir().unwrap();
    let request = format!("store {}/file", directory.path().display());
    let mut link = Executor::start(LEASE).link();
    let mut send_half = |input: &mut dyn Write| {
        input.write_all(&[0; CHUNK_BYTES])?;
        bail!("the source has failed")
    };

    let result = link.exchange(request.as_bytes(), &mut send_half, &mut io::sink(), &|| Ok(()));

    assert_eq!(result.unwrap_err().to_string(), "the source has failed");
    assert!(!directory.path().join("file").exists());
}

#[test]
fn interruption_stops_only_a_cancellable_request() {
    let mut link = Executor::start(LEASE).link();
    let mut interrupted = |script: &str| {
        let start = Instant::now();
        let check = || {
            ensure!(start.elapsed() < Duration::from_millis(200), "interrupted");
            Ok(())
        };
        link.exchange(script.as_bytes(), &mut |_| Ok(()), &mut io::sink(), &check)
    };

    assert_eq!(interrupted("sleep 1000 # cancellable").unwrap_err().to_string(), "interrupted");
    assert_eq!(interrupted("hang # cancellable").unwrap_err().to_string(), "interrupted");
    assert_eq!(interrupted("sleep 1; printf done").unwrap(), b"done");
}

#[test]
fn failed_output_cancels_the_request() {
    let mut link = Executor::start(LEASE).link();
    let mut full = &mut [0; 10][..];

    let result = link.exchange(b"flood # cancellable", &mut |_| Ok(()), &mut full, &|| Ok(()));

    assert!(result.unwrap_err().is::<io::Error>());
    assert_eq!(call(&mut link, "printf next").unwrap(), b"next");
}

#[test]
fn executor_lasts_as_long_as_the_lease_is_renewed() {
    let lease = Duration::from_secs(2);
    let Executor { requests, replies, ended } = Executor::start(lease);
    let mut stream = std::fs::File::from(requests.try_clone().unwrap());
    // The request blocks on its output, as it does when the client's host loses power.
    Kind::Request.write(b"flood", &mut stream).unwrap();
    let link = Link::new(requests, replies.try_clone().unwrap(), lease / 20);

    assert!(ended.recv_timeout(2 * lease).is_err());

    drop(link);
    assert!(ended.recv_timeout(TIMEOUT).is_ok());
}

#[test]
fn step_finishes_after_the_connection_has_closed() {
    let directory = tempfile::tempdir().unwrap();
    for (name, comment, is_finished) in [("finished", "", true), ("killed", "cancellable", false)] {
        let file = directory.path().join(name);
        let Executor { requests, replies, ended } = Executor::start(LEASE);
        let script = format!("sleep 1; : >{} # {comment}", file.display());

        Kind::Request.write(script.as_bytes(), &mut std::fs::File::from(requests)).unwrap();
        drop(replies);

        ended.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(file.exists(), is_finished);
    }
}

#[test]
fn failed_login_is_explained() {
    let log_in =
        |script| bootstrap::await_ready(Shell::local().start_shielded(script)?, &|| Ok(()));

    assert!(log_in("exit 80").err().unwrap().to_string().contains("another node"));
    assert!(log_in("exit 0").err().unwrap().is::<Disconnected>());
    let foreign = log_in("echo weft-executor: describe s390x; cat").err().unwrap();
    assert!(foreign.to_string().contains("weft node upgrade"));

    let mut link = log_in(r"printf 'a banner\nweft-executor: ready\n'").unwrap();
    assert!(call(&mut link, "true").unwrap_err().is::<Disconnected>());
}

struct Executor {
    requests: OwnedFd,
    replies: OwnedFd,
    ended: Receiver<()>,
}

impl Executor {
    fn start(lease: Duration) -> Self {
        let (request_reader, requests) = io::pipe().unwrap();
        let (replies, reply_writer) = io::pipe().unwrap();
        let (sender, ended) = mpsc::channel();

        thread::spawn(move || {
            let server = Server { project: "shop".into(), login: Arc::default(), lease };
            let requests = OwnedFd::from(request_reader).into();
            server.serve(requests, OwnedFd::from(reply_writer).into(), |request| {
                let script = String::from_utf8(request)?;
                Ok(Task {
                    is_cancellable: script.ends_with("cancellable"),
                    perform: Box::new(move |step| perform(&script, step)),
                })
            });
            let _ = sender.send(());
        });
        Self { requests: requests.into(), replies: replies.into(), ended }
    }

    fn link(self) -> Link {
        Link::new(self.requests, self.replies, LEASE)
    }
}

fn perform(script: &str, step: &mut Step<'_>) -> anyhow::Result<Vec<u8>> {
    match script.split_once(' ').unwrap_or((script, "")) {
        ("refuse", _) => bail!("refused"),
        ("copy", _) => drop(io::copy(step.input, step.output)?),
        ("flood", _) => loop {
            step.host.check()?;
            step.output.write_all(&[0; 1000])?;
        },
        // Like a program under sudo, this survives its cancellation.
        ("hang", _) => loop {
            thread::park();
        },
        ("store", path) => {
            let mut content = Vec::new();
            step.input.read_to_end(&mut content)?;
            std::fs::write(path, content)?;
        }
        _ => return step.host.run(Command::new("sh").args(["-c", script]).stdin(Stdio::null())),
    }
    Ok(Vec::new())
}

fn call(link: &mut Link, script: &str) -> anyhow::Result<Vec<u8>> {
    link.exchange(script.as_bytes(), &mut |_| Ok(()), &mut io::sink(), &|| Ok(()))
}

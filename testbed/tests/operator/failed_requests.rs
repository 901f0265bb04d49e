//! Runs commands through a proxy that makes their requests to the agent fail.
//!
//! A failed request before a change must stop the command, or it could skip a question or a
//! precaution. A failed reading after a change must not turn that success into a failure.

use std::{
    fs,
    io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _},
    os::unix::net::{UnixListener, UnixStream},
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_testbed::{Container, Host, Lab, Ran, Upstream, api_call, eventually, pace};

const TIMEOUT: Duration = Duration::from_mins(1);

/// The commands that ask first. All but the first three would close the port of the service `site`.
const ASKING: [&str; 13] = [
    "node rm h1",
    "network rm spare",
    "network update spare --encrypted",
    "network update app --label-ports 9001",
    "network create app --label-ports 9001",
    "service create site --network app",
    "service create api --network app -p 9000:80",
    "service create db --network app -p 9000:80",
    "service update db --publish-add 9000:80",
    "publish db 9000:80",
    "apply -f /run/site.toml --prune",
    "attach /run/netns/box --network app --name box -p 9000:80",
    "run --network app --name job -p 9000:80 -- true",
];

/// The commands that remove something without a question, with the request of their first change.
const REMOVING: [(&str, &str); 9] = [
    // It first adds a policy for the name that the client has resolved.
    ("policy rm app EGRESS", "POST /v1/networks/app/policies"),
    ("service rm db", "DELETE /v1/services/db"),
    ("unpublish db 5432", "DELETE /v1/services/db/publications"),
    ("network update app --no-label-ports", "PATCH /v1/networks/app"),
    ("detach client", "DELETE /v1/endpoints/client"),
    ("hide app", "DELETE /v1/exposures/app"),
    ("token rm 0123456789ab", "DELETE /v1/tokens/"),
    ("issuer rm h1", "POST /v1/issuers/dismiss"),
    ("node block h1", "POST /v1/blocks"),
];

/// Commands that succeed in this order, and read from the agent after their change.
const CHANGING: [&str; 11] = [
    "network create extra --docker",
    "network update extra --metrics --label-ports 9100",
    "network update spare --encrypted --force",
    "service create api --network app -p 9101:80",
    "service update api --publish-add 9102:80",
    "publish api 9103:80",
    "policy deny app --to client",
    "policy rm app EGRESS",
    "drain client --undo",
    "network rm spare --force",
    "node rm h1 --force",
];

#[test]
fn failed_request_skips_no_question() -> anyhow::Result<()> {
    let site = Site::start()?;
    let host = site.lab.host(2);

    for command in ASKING {
        let run = fail_each_reading(host, command)?;
        ensure!(run.ran.stdout.contains("[y/N]"), "no question: {}", run.ran);
        ensure!(run.changes().is_empty(), "`weft {command}` sent {:?}", run.changes());
    }

    for (command, expected) in REMOVING {
        let run = fail_each_reading(host, &site.complete(command))?;
        let changes = run.changes();
        ensure!(
            matches!(changes[..], [only] if only.contains(expected)),
            "`weft {command}` sent {changes:?}"
        );
    }
    site.lab.finish();
    Ok(())
}

#[test]
fn failed_reading_after_a_change_is_no_failure() -> anyhow::Result<()> {
    let site = Site::start()?;

    Run::of(site.lab.host(1), "authority replace", Fault::AfterChange)?.ran.ok()?;
    for command in CHANGING {
        let run = Run::of(site.lab.host(2), &site.complete(command), Fault::AfterChange)?;
        ensure!(!run.changes().is_empty(), "`weft {command}` changed nothing");
        run.ran.ok()?;
    }
    site.lab.finish();
    Ok(())
}

/// Fails each reading of `command` in turn, and checks that it then fails without sending a change.
/// Returns the last run, in which all readings succeed.
fn fail_each_reading(host: &Host, command: &str) -> anyhow::Result<Run> {
    let mut index = 0;
    loop {
        let run = Run::of(host, command, Fault::Reading(index))?;
        let requests = &run.requests;
        ensure!(run.ran.code != 0, "it succeeded after {requests:#?}: {}", run.ran);

        let failed = |request: &Request| request.has_failed && !request.is_change();
        if !requests.iter().any(failed) {
            ensure!(index > 0, "`weft {command}` read nothing: {}", run.ran);
            return Ok(run);
        }
        ensure!(run.changes().is_empty(), "`weft {command}` went on: {requests:#?}");
        ensure!(run.ran.stdout.contains(FAILURE), "the cause is not shown: {}", run.ran);
        index += 1;
    }
}

/// Two hosts on which each command has something to lose. Only h1 has the CA key, and h2 is an issuer.
struct Site {
    lab: Lab,
    /// The policy whose removal makes DNS refuse the client's unlisted names.
    egress_policy: String,
    _containers: [Container; 2],
    _upstream: Upstream,
}

impl Site {
    fn start() -> anyhow::Result<Self> {
        let lab = Lab::builder().hosts(2).build()?;
        let upstream = Upstream::start(&lab, |_| vec![[198, 51, 100, 7].into()])?;
        lab.form_cluster()?;
        let host = lab.host(2);

        lab.host(1).weft("issuer add h2")?.ok()?;
        eventually(TIMEOUT, "h2 is an issuer", || host.weft("token create")?.ok())?;

        lab.create_network("app --label-ports 9000-9001")?;
        lab.create_network("spare")?;
        host.sh("ip netns add box
             echo '[network.app.service.site]' >/run/site.toml
             weft policy deny spare
             weft service create db --network app -p 5432")?;

        let labelled = host.container("site")?;
        labelled.attach("app", "--label weft.publish=9000:80")?;
        eventually(TIMEOUT, "the label's port is open", || {
            let service = host.weft_json("service inspect site")?;
            ensure!(service[0]["published"][0]["here"] == "open", "{service}");
            Ok(())
        })?;

        let client = host.container("client")?;
        client.attach("app", "")?;
        let egress_policy =
            host.weft("policy allow app --from client --to-cidr 0.0.0.0/0")?.ok()?;
        host.sh("weft policy allow app --from client --to-domain api.example.com
             weft policy deny app --to-cidr 0.0.0.0/0")?;
        ensure!(!client.resolve("example.org")?.is_empty(), "the client cannot resolve a name");

        Ok(Self { lab, egress_policy, _containers: [labelled, client], _upstream: upstream })
    }

    fn complete(&self, command: &str) -> String {
        command.replace("EGRESS", &self.egress_policy)
    }
}

/// The requests that the proxy answers with an error, instead of passing them to the agent.
#[derive(Clone, Copy)]
enum Fault {
    /// The reading with this index. Every change fails too, so that the site stays as it is.
    Reading(usize),
    /// Every reading that follows a change.
    AfterChange,
}

impl Fault {
    fn applies_to(self, request: &Request, earlier: &[Request]) -> bool {
        match self {
            Self::Reading(index) => request.is_change() || earlier.len() == index,
            Self::AfterChange => !request.is_change() && earlier.iter().any(Request::is_change),
        }
    }
}

const FAILURE: &str = "injected failure";

/// One run of a command on a terminal that answers no.
struct Run {
    ran: Ran,
    requests: Vec<Request>,
}

impl Run {
    fn of(host: &Host, command: &str, fault: Fault) -> anyhow::Result<Self> {
        let socket = host.dir().join("proxy.sock");
        let listener = UnixListener::bind(&socket)?;
        listener.set_nonblocking(true)?;
        let command = format!("--socket {} {command}", socket.display());

        let mut requests = Vec::new();
        let ran = thread::scope(|scope| {
            let client = scope.spawn(|| host.weft_on_terminal(&command, "n"));
            while !client.is_finished() {
                match listener.accept() {
                    Ok((stream, _)) => serve(host, &stream, fault, &mut requests)?,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {
                        pace(Duration::from_millis(5));
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            client.join().expect("the command's thread does not panic")
        })?;

        fs::remove_file(socket)?;
        Ok(Self { ran, requests })
    }

    fn changes(&self) -> Vec<&str> {
        let changes = self.requests.iter().filter(|request| request.is_change());
        changes.map(|request| request.line.as_str()).collect()
    }
}

#[derive(Debug)]
struct Request {
    /// The method and the path.
    line: String,
    has_failed: bool,
}

impl Request {
    fn is_change(&self) -> bool {
        !self.line.starts_with("GET ") && self.line != "POST /v1/dry-run"
    }
}

/// Answers one request, and adds it to `requests`.
fn serve(
    host: &Host,
    mut stream: &UnixStream,
    fault: Fault,
    requests: &mut Vec<Request>,
) -> anyhow::Result<()> {
    let Some((line, body)) = read_request(stream)? else { return Ok(()) };
    let (method, path) = line.split_once(' ').context("the request has no path")?;

    // The client sends a liveness check during a slow request. Any response satisfies it.
    let mut status = 503;
    let mut response: Value = json!({"error": FAILURE});
    if path != "/" {
        let mut request = Request { line: line.clone(), has_failed: false };
        request.has_failed = fault.applies_to(&request, requests);
        if !request.has_failed {
            let answer = api_call(host, method, path, &body)?;
            status = answer.status;
            response = answer.body;
        }
        requests.push(request);
    }

    // Ignore an error, because the client abandons a request whose answer it no longer needs.
    let _ = write!(stream, "HTTP/1.0 {status} Proxied\r\n\r\n{response}");
    Ok(())
}

/// Reads a request's method and path, and its body. Returns `None` if the client has sent nothing.
fn read_request(stream: &UnixStream) -> anyhow::Result<Option<(String, String)>> {
    let mut reader = BufReader::new(stream);
    let mut lines = (&mut reader).lines();
    let Some(first) = lines.next().transpose()? else { return Ok(None) };

    let mut length = 0;
    for header in lines {
        let header = header?;
        if header.is_empty() {
            break;
        }
        if let Some(value) = header.strip_prefix("content-length: ") {
            length = value.parse()?;
        }
    }

    let mut body = String::new();
    reader.take(length).read_to_string(&mut body)?;
    Ok(Some((first.trim_suffix(" HTTP/1.1").to_owned(), body)))
}

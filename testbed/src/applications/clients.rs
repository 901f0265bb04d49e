//! Sends steady requests from outside the hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read as _, Write as _},
    mem,
    net::{SocketAddr, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::pace;

use super::{
    observation::{Answer, Request},
    project::{Route, Series},
};
use crate::randomised::{
    locked,
    netns::Netns,
    node::{items, text},
};

/// A thread that repeats some work until it is dropped.
#[derive(Debug)]
pub(super) struct Repeater {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Repeater {
    pub(super) fn start(mut work: impl FnMut(&AtomicBool) + Send + 'static) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let is_stopped = Arc::clone(&stop);
        let repeat = move || {
            while !is_stopped.load(Ordering::Relaxed) {
                work(&is_stopped);
                pace(PAUSE);
            }
        };
        Self { stop, thread: Some(thread::spawn(repeat)) }
    }
}

impl Drop for Repeater {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// The client of one series on one site. Each request has its own connection.
#[derive(Debug)]
pub(super) struct Client {
    requests: Arc<Mutex<Vec<Request>>>,
    _thread: Repeater,
}

impl Client {
    pub(super) fn start(from: Netns, to: SocketAddr, series: Series) -> Self {
        let requests = Arc::<Mutex<Vec<_>>>::default();
        let (log, target) = (Arc::clone(&requests), Target { from, to, series });
        let send = move |stop: &AtomicBool| {
            let start = Instant::now();
            let answer = match target.request(stop) {
                Ok(projects) if projects == [series.project.to_string()].into() => Answer::Own,
                Ok(projects) => Answer::Foreign(format!("{projects:?}")),
                Err(error) => Answer::Failed(format!("{error:#}")),
            };
            locked(&log).push(Request { start, answer });
        };
        Self { requests, _thread: Repeater::start(send) }
    }

    /// Returns the requests that have ended since the last call.
    pub(super) fn take(&self) -> Vec<Request> {
        mem::take(&mut locked(&self.requests))
    }
}

struct Target {
    from: Netns,
    to: SocketAddr,
    series: Series,
}

impl Target {
    /// Returns the projects that took part in the response.
    fn request(&self, stop: &AtomicBool) -> anyhow::Result<BTreeSet<String>> {
        let path = match self.series.route {
            Route::Nginx => "/",
            Route::Fresh => "/fresh",
            Route::Pooled | Route::Traefik => "/pooled",
            Route::Metrics => return self.await_scrapes(stop),
        };
        Ok(self.get(path)?.split_whitespace().map(str::to_owned).collect())
    }

    fn await_scrapes(&self, stop: &AtomicBool) -> anyhow::Result<BTreeSet<String>> {
        let (start, now) = (Instant::now(), SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64());
        loop {
            let body = self.get(&format!("/api/v1/query?query=orders_time_seconds%3E{now}"))?;
            let mut scraped = BTreeMap::<_, Vec<_>>::new();
            for sample in items(&serde_json::from_str::<Value>(&body)?["data"]["result"]) {
                let label = |name: &str| text(&sample["metric"][name]);
                scraped.entry(label("service")).or_default().push(label("project"));
            }
            if scraped.len() == 2 {
                return Ok(scraped.into_values().flatten().collect());
            }
            let is_waiting = start.elapsed() < TIMEOUT && !stop.load(Ordering::Relaxed);
            ensure!(is_waiting, "Prometheus has scraped only {scraped:?}");
            pace(PAUSE * 2);
        }
    }

    fn get(&self, path: &str) -> anyhow::Result<String> {
        let mut stream = self.from.enter(|| TcpStream::connect_timeout(&self.to, TIMEOUT))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {}.test\r\n\r\n", self.series.project);
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).context("no response")?;
        let (head, body) = response.split_once("\r\n\r\n").context("the connection was closed")?;
        let status = head.split(' ').nth(1).unwrap_or_default();
        ensure!(status == "200", "status {status}: {:.120}", body.replace(['\r', '\n'], " "));
        Ok(body.to_owned())
    }
}

/// The pause between two requests of a client.
const PAUSE: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(15);

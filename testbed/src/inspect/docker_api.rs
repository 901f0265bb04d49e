use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    os::unix::net::UnixStream,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::Value;

use crate::{ApiAnswer, Host};

/// A client for the cluster-wide Docker API of one network on one host.
#[derive(Debug)]
pub struct DockerApi {
    socket: String,
}

/// A subscription to the events of a [`DockerApi`].
#[derive(Debug)]
pub struct DockerEvents(BufReader<UnixStream>);

impl DockerApi {
    /// Creates a client without connecting.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn of(host: &Host, network: &str) -> anyhow::Result<Self> {
        let socket =
            format!("/proc/{}/root/run/weft/docker-api/{network}/docker.sock", host.pid()?);
        Ok(Self { socket })
    }

    /// Sends one request.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails or the response has no JSON body.
    pub fn call(&self, method: &str, path: &str) -> anyhow::Result<ApiAnswer> {
        let (status, mut reader) = self.open(method, path)?;
        let mut text = String::new();
        reader.read_to_string(&mut text)?;
        let body =
            serde_json::from_str(&text).with_context(|| format!("{path} returned {text:?}"))?;
        Ok(ApiAnswer { status, body })
    }

    /// Returns the body of a successful `GET` request.
    ///
    /// # Errors
    ///
    /// Fails if the request fails or the status is not 200.
    pub fn get(&self, path: &str) -> anyhow::Result<Value> {
        let ApiAnswer { status, body } = self.call("GET", path)?;
        ensure!(status == 200, "{path} returned {status}: {body}");
        Ok(body)
    }

    /// Returns the sorted names of the listed containers.
    ///
    /// # Errors
    ///
    /// See [`get`](Self::get).
    pub fn names(&self) -> anyhow::Result<Vec<String>> {
        let list = self.get("/containers/json")?;
        let names =
            list.as_array().into_iter().flatten().filter_map(|one| one["Names"][0].as_str());
        let mut names: Vec<_> = names.map(|name| name.trim_start_matches('/').to_owned()).collect();
        names.sort();
        Ok(names)
    }

    /// Subscribes to events.
    ///
    /// # Errors
    ///
    /// Fails if the request fails or the status is not 200.
    pub fn events(&self) -> anyhow::Result<DockerEvents> {
        let (status, reader) = self.open("GET", "/events")?;
        ensure!(status == 200, "/events returned {status}");
        Ok(DockerEvents(reader))
    }

    /// Sends a request and reads the response's head. HTTP/1.0 avoids chunked bodies.
    fn open(&self, method: &str, path: &str) -> anyhow::Result<(u16, BufReader<UnixStream>)> {
        let mut stream = UnixStream::connect(&self.socket)
            .with_context(|| format!("cannot connect to {}", self.socket))?;
        stream.set_read_timeout(Some(Duration::from_mins(1)))?;
        stream.write_all(format!("{method} {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let (mut reader, mut head) = (BufReader::new(stream), String::new());
        while !head.ends_with("\r\n\r\n") {
            ensure!(reader.read_line(&mut head)? > 0, "incomplete response {head:?}");
        }
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        Ok((status.with_context(|| format!("no HTTP status in {head:?}"))?, reader))
    }
}

impl DockerEvents {
    /// Skips events until `action` happens to the container `name`, and returns that event.
    ///
    /// # Errors
    ///
    /// Fails if the stream ends, or stays idle for 60 s.
    pub fn wait_for(&mut self, action: &str, name: &str) -> anyhow::Result<Value> {
        for line in (&mut self.0).lines() {
            let line = line.with_context(|| format!("no {action} event for {name}"))?;
            let event: Value = serde_json::from_str(&line)?;
            if event["Action"] == action && event["Actor"]["Attributes"]["name"] == name {
                return Ok(event);
            }
        }
        anyhow::bail!("the event stream ended without a {action} event for {name}")
    }
}

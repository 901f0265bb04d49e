//! Health check flags for the service commands, and the formatting of a health check.

use anyhow::bail;
use clap::Args;
use weft_model::{Check, HttpProbe, Probe};
use weft_terminal::duration;

use crate::common::parse::{self, invalid_option, unique};

/// Flags that configure a service's health check.
#[derive(Args, Clone, Debug)]
pub(crate) struct CheckOptions {
    /// Health check: tcp:PORT, http:PORT/PATH, https:PORT/PATH, exec:PROGRAM or engine. `exec` runs
    /// a program from the host's health check directory in the container's network namespace.
    /// `engine` uses the container engine's health status
    #[arg(long, value_name = "CHECK", value_parser = parse::probe)]
    check: Option<Probe>,
    /// Time between health checks (default: 2s)
    #[arg(long, value_name = "TIME", value_parser = duration::milliseconds)]
    check_interval: Option<u32>,
    /// Maximum time for one health check (default: 1s)
    #[arg(long, value_name = "TIME", value_parser = duration::milliseconds)]
    check_timeout: Option<u32>,
    /// Consecutive successes needed to mark a backend healthy (default: 1). A flapping backend
    /// needs more
    #[arg(long, value_name = "N")]
    check_rise: Option<u16>,
    /// Consecutive failures needed to mark a backend unhealthy (default: 3)
    #[arg(long, value_name = "N")]
    check_fall: Option<u16>,
    /// Add a header to HTTP checks. A Host header replaces the default, which is the backend's
    /// address
    #[arg(long, value_name = "NAME:VALUE", value_parser = parse::header)]
    check_header: Vec<(String, String)>,
    /// Expected status code of HTTP checks (default: any from 200 to 399)
    #[arg(long, value_name = "STATUS")]
    check_status: Option<u16>,
    /// Text that the response body of HTTP checks must contain
    #[arg(long, value_name = "TEXT")]
    check_body: Option<String>,
    /// Ramp-up time for a newly healthy backend, or 0 to disable slow start
    #[arg(long, value_name = "TIME", value_parser = duration::milliseconds)]
    slow_start: Option<u32>,
}

impl CheckOptions {
    /// Applies these flags to the existing check `before`. Returns `None` if no flag was supplied.
    ///
    /// # Errors
    ///
    /// Fails if there is no check to modify, or if an HTTP flag is used with another type of check.
    pub(crate) fn apply(self, before: Option<Check>) -> anyhow::Result<Option<Check>> {
        if !self.has_flags() {
            return Ok(None);
        }

        let has_http_flags = self.has_http_flags();
        let mut check = match (self.check, before) {
            (Some(probe), Some(before)) => Check { probe, ..before },
            (Some(probe), None) => Check::new(probe),
            (None, Some(before)) => before,
            (None, None) => {
                bail!("the service has no health check to modify; add one with --check")
            }
        };

        check.interval = self.check_interval.unwrap_or(check.interval);
        check.timeout = self.check_timeout.unwrap_or(check.timeout);
        check.rise = self.check_rise.unwrap_or(check.rise);
        check.fall = self.check_fall.unwrap_or(check.fall);
        check.slow_start = self.slow_start.unwrap_or(check.slow_start);

        match &mut check.probe {
            Probe::Http(HttpProbe { headers, status, body, .. }) => {
                *status = self.check_status.or(*status);
                *body = self.check_body.or_else(|| body.take());
                if !self.check_header.is_empty() {
                    *headers = unique("--check-header", self.check_header)?;
                }
            }
            Probe::Tcp { .. } | Probe::Exec { .. } | Probe::Engine if has_http_flags => {
                let problem = ", --check-status and --check-body require an http or https check";
                return Err(invalid_option("--check-header", problem));
            }
            Probe::Tcp { .. } | Probe::Exec { .. } | Probe::Engine => {}
        }
        Ok(Some(check))
    }

    pub(crate) fn has_flags(&self) -> bool {
        self.check.is_some()
            || self.check_interval.is_some()
            || self.check_timeout.is_some()
            || self.check_rise.is_some()
            || self.check_fall.is_some()
            || self.slow_start.is_some()
            || self.has_http_flags()
    }

    fn has_http_flags(&self) -> bool {
        self.check_status.is_some() || self.check_body.is_some() || !self.check_header.is_empty()
    }
}

/// Formats a health check on one line.
pub(crate) fn describe(check: &Check) -> String {
    let what = match &check.probe {
        Probe::Tcp { port } => format!("tcp:{port}"),
        Probe::Http(HttpProbe { port, path, tls, headers, .. }) => {
            let scheme = if *tls { "https" } else { "http" };
            let headers = headers.iter().map(|(name, value)| format!(" {name}:{value}"));
            format!("{scheme}:{port}{path}{}", headers.collect::<String>())
        }
        Probe::Exec { command } => format!("exec:{}", command.join(" ")),
        Probe::Engine => "engine".into(),
    };

    let Check { interval, timeout, rise, fall, slow_start, .. } = check;
    let slow = match slow_start {
        0 => String::new(),
        time => format!(", slow start {time} ms"),
    };
    format!("{what} every {interval} ms, timeout {timeout} ms, rise {rise}, fall {fall}{slow}")
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    fn options(text: &str) -> CheckOptions {
        let command = CheckOptions::augment_args(clap::Command::new("x").no_binary_name(true));
        CheckOptions::from_arg_matches(&command.get_matches_from(text.split(' '))).unwrap()
    }

    #[test]
    fn update_keeps_unspecified_settings() {
        let flags = "--check https:443/up --check-header Host:web.example --check-status 204";
        let first = options(flags).apply(None).unwrap().unwrap();
        assert_eq!(
            describe(&first),
            "https:443/up host:web.example every 2000 ms, timeout 1000 ms, rise 1, fall 3"
        );
        let second = options("--slow-start 30s").apply(Some(first)).unwrap().unwrap();
        assert!(describe(&second).starts_with("https:443/up host:web.example every"));
        assert_eq!(second.slow_start, 30_000);
        assert!(options("--check tcp:80 --check-status 200").apply(None).is_err());
        assert!(options("--slow-start 30s").apply(None).is_err());
    }
}

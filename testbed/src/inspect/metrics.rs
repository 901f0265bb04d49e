use crate::Host;

/// One scrape of an agent's `/metrics` endpoint.
#[derive(Clone, Debug)]
pub struct Metrics(pub(crate) String);

impl Metrics {
    /// Sums the samples of metric `name` that have all of `labels`, such as `reason="replay"`.
    pub fn sum(&self, name: &str, labels: &[&str]) -> f64 {
        let sample = |line: &str| {
            let (series, value) = line.rsplit_once(' ')?;
            let given = series.strip_prefix(name)?;
            let ours = given.is_empty() || given.starts_with('{');
            let all = labels.iter().all(|label| given.contains(label));
            if ours && all { value.trim().parse::<f64>().ok() } else { None }
        };
        self.0.lines().filter_map(sample).sum()
    }

    pub fn text(&self) -> &str {
        &self.0
    }
}

impl Host {
    /// Scrapes the agent's `/metrics` endpoint.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond.
    pub fn metrics(&self) -> anyhow::Result<Metrics> {
        let ask = "exec 3<>/dev/tcp/127.0.0.1/9480
                   printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3";
        Ok(Metrics(self.exec(&["bash", "-ec", ask])?.ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_matches_exact_name_and_labels() {
        let text = "# TYPE drops counter\ndrops_total{reason=\"a\",n=\"x\"} 2\n\
                    drops_total{reason=\"a\",n=\"y\"} 3\ndrops_total{reason=\"b\"} 4\nup 1\n";
        let metrics = Metrics(text.to_owned());
        assert_eq!(metrics.sum("drops_total", &["reason=\"a\""]), 5.0);
        assert_eq!(metrics.sum("drops_total", &[]), 9.0);
        assert_eq!(metrics.sum("drops", &[]), 0.0);
        assert_eq!(metrics.sum("up", &[]), 1.0);
    }
}

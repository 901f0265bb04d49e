//! Parses the container labels that define a service.

use serde::Deserialize as _;
use weft_model::{Check, Labels, Prefer, Probe, Publication, parse};

use super::{
    definition::{MAX_HOST_PORTS, MAX_SERVICE_PORTS, check_health_check, too_many_host_ports},
    options::{OPTIONS, Options},
};
use crate::syntax;

pub const PUBLISH: &str = "weft.publish";
pub const CHECK: &str = "weft.check";
const INTERVAL: &str = "weft.check.interval";
const TIMEOUT: &str = "weft.check.timeout";
const RISE: &str = "weft.check.rise";
const FALL: &str = "weft.check.fall";
pub const PREFER: &str = "weft.prefer";

/// The service settings in one container's labels.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ServiceLabels {
    pub published: Vec<Publication>,
    pub check: Option<Check>,
    pub prefer: Option<Prefer>,
}

impl ServiceLabels {
    /// The label keys, in the order in which they apply.
    pub const KEYS: [&str; 7] = [PUBLISH, CHECK, INTERVAL, TIMEOUT, RISE, FALL, PREFER];

    /// Parses a container's service labels, or returns `None` if it has none. An empty value counts
    /// as unset, which lets a container cancel a label of its image.
    ///
    /// # Errors
    ///
    /// The key of the first invalid label, with the reason. None of the labels then applies, so that
    /// a port is never published without its health check.
    pub fn parse(labels: &Labels) -> Result<Option<Self>, (&'static str, String)> {
        let mut parsed = Self::default();
        for key in Self::KEYS {
            let text = labels.get(key).map_or("", |text| parse::trim(text));
            if !text.is_empty() {
                parsed.set(key, text).map_err(|why| (key, why))?;
            }
        }

        let Options(options) = Options::of_labels(labels)?;
        parsed.prefer = options.get("prefer").and_then(|value| Prefer::deserialize(value).ok());
        let is_empty = parsed == Self::default() && options.is_empty();
        Ok(if is_empty { None } else { Some(parsed) })
    }

    /// Returns whether `labels` mention a health check, which may be invalid.
    pub(crate) fn has_check(labels: &Labels) -> bool {
        labels.contains_key(CHECK)
    }

    /// Returns whether the label `key` configures a service.
    pub fn is_key(key: &str) -> bool {
        Self::KEYS.contains(&key) || OPTIONS.iter().any(|option| option.label == Some(key))
    }

    /// Applies one label. The options of a check are ignored unless `weft.check` is set, and
    /// `weft.prefer` is parsed with the other service options.
    fn set(&mut self, key: &str, text: &str) -> Result<(), String> {
        match (key, &mut self.check) {
            (PUBLISH, _) => self.published = publications(text)?,
            (CHECK, check) => *check = Some(Check::new(probe(text)?)),
            (PREFER, _) | (_, None) => {}
            (INTERVAL, Some(check)) => check.interval = syntax::milliseconds(text)?,
            (TIMEOUT, Some(check)) => check.timeout = syntax::milliseconds(text)?,
            (RISE, Some(check)) => check.rise = count(text)?,
            (_, Some(check)) => check.fall = count(text)?,
        }
        self.check.iter().try_for_each(check_health_check).map_err(|refusal| refusal.message)
    }
}

/// Parses ports in the syntax of `--publish`, separated by whitespace or semicolons. Commas also
/// separate ports in the short form.
fn publications(text: &str) -> Result<Vec<Publication>, String> {
    // Remove the whitespace around commas, so that it does not split an entry in the long form
    // (`published=80, target=8080`).
    let text = text.split(',').map(parse::trim).collect::<Vec<_>>().join(",");
    let mut published = Vec::new();
    for word in text.split(|c: char| c.is_whitespace() || c == ';') {
        let entries = if word.contains('=') { vec![word] } else { parse::list(word).collect() };
        for entry in entries {
            if published.len() == MAX_SERVICE_PORTS {
                return Err(format!("too many ports (the limit is {MAX_SERVICE_PORTS})"));
            }
            published.push(syntax::publication(entry)?);
        }
    }

    published.sort();
    published.dedup();
    match published.iter().map(|publication| usize::from(publication.count.get())).sum() {
        ..=MAX_HOST_PORTS => Ok(published),
        count => Err(too_many_host_ports(count)),
    }
}

fn probe(text: &str) -> Result<Probe, String> {
    match syntax::probe(text)? {
        Probe::Exec { .. } => Err("a label cannot run a program on the host; use `engine`, or \
                                   pass the check to `weft service create`"
            .into()),
        probe => Ok(probe),
    }
}

fn count(text: &str) -> Result<u16, String> {
    text.parse().map_err(|_| format!("invalid count {text:?}: expected a number from 1 to 65535"))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> Result<Option<ServiceLabels>, (&'static str, String)> {
        ServiceLabels::parse(&pairs.iter().map(|&(key, text)| (key.into(), text.into())).collect())
    }

    #[test]
    fn labels_match_golden() {
        let published = json!([
            {"protocol": "tcp", "port": 80, "target": 8080},
            {"protocol": "tcp", "port": 443, "target": 8443, "mode": "host"},
            {"protocol": "udp", "port": 53, "target": 53},
        ]);
        let check = json!({"probe": {"http": {"port": 8080, "path": "/up"}}, "interval": 500,
            "timeout": 1000, "rise": 1, "fall": 2});
        let golden = ServiceLabels {
            published: from_value(published).unwrap(),
            check: from_value(check).unwrap(),
            prefer: Some(Prefer::Local),
        };
        for ports in [
            "80:8080 53/udp published=443,target=8443,mode=host",
            " 53/UDP, 80:8080;published=443, target=8443, mode=host\r\n80:8080",
        ] {
            let labels = [
                ("weft.publish", ports),
                ("weft.check", "http:8080/up"),
                ("weft.check.interval", "500ms"),
                ("weft.check.fall", "2"),
                ("weft.prefer", "Local"),
            ];
            assert_eq!(parse(&labels), Ok(Some(golden.clone())), "{ports}");
        }
        assert_eq!(parse(&[("weft.publish", " "), ("weft.check.rise", "2")]), Ok(None));
    }

    #[test]
    fn one_invalid_label_disables_all() {
        let many: String = (1..=65).map(|port| format!("{port} ")).collect();
        for (key, text) in [
            ("weft.publish", "80 0"),
            ("weft.publish", "published=80"),
            ("weft.publish", &many),
            ("weft.publish", "1-20001"),
            ("weft.publish", "8000-8009:80"),
            ("weft.check", "exec:reboot"),
            ("weft.check", "http:80/a b"),
            ("weft.check.interval", "1ms"),
            ("weft.check.timeout", "5"),
            ("weft.check.rise", "0"),
            ("weft.prefer", "nearby"),
        ] {
            let parsed = parse(&[("weft.publish", "80"), ("weft.check", "tcp:80"), (key, text)]);
            assert_eq!(parsed.map_err(|(key, _)| key), Err(key), "{text}");
        }
    }
}

//! The name of one project's service, and the label under which its record is stored.

use std::{fmt, str::FromStr};

use sha2::{Digest, Sha256};

use crate::{DnsName, Endpoint, Label, Labels, parse, project_of};

/// `SERVICE.PROJECT`, or `GROUP.JOB.NAMESPACE` for a Nomad job outside the default namespace.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct QualifiedName {
    pub service: Label,
    project: Label,
    namespace: Option<Label>,
}

impl QualifiedName {
    /// Qualifies `service` with a [project](Endpoint::project). Returns `None` if the project's name
    /// is not valid in DNS.
    pub fn new(service: &Label, project: &str) -> Option<Self> {
        let (namespace, project) = project.split_once('/').unwrap_or((DEFAULT_NAMESPACE, project));
        let namespace = match namespace {
            DEFAULT_NAMESPACE => None,
            other => Some(other.parse().ok()?),
        };
        Some(Self { service: service.clone(), project: project.parse().ok()?, namespace })
    }

    /// Qualifies `service` with the project of `endpoint`.
    pub fn within(service: &Label, endpoint: &Endpoint) -> Option<Self> {
        Self::new(service, &endpoint.project()?)
    }

    /// Returns the part of the name after the service.
    pub fn project(&self) -> String {
        match &self.namespace {
            Some(namespace) => format!("{}.{namespace}", self.project),
            None => self.project.to_string(),
        }
    }

    /// Returns the values of [`Endpoint::project`] that this name matches, in lower case. For
    /// example, `web.shop` matches the Compose project `shop` and the Nomad job `default/shop`.
    pub fn projects(&self) -> impl Iterator<Item = String> {
        let namespace = self.namespace.as_ref().map_or(DEFAULT_NAMESPACE, Label::as_str);
        let plain = self.namespace.is_none().then(|| self.project.to_string());
        plain.into_iter().chain([format!("{namespace}/{}", self.project)])
    }

    /// Returns whether `endpoint` belongs to the project.
    pub fn has_project_of(&self, endpoint: &Endpoint) -> bool {
        Self::within(&self.service, endpoint).as_ref() == Some(self)
    }

    /// Returns whether `endpoint` is a replica of the service.
    pub fn includes(&self, endpoint: &Endpoint) -> bool {
        let is_named = endpoint.service.as_ref() == Some(&self.service)
            || endpoint.service_names().any(|name| name == self.service.as_str());
        is_named && self.has_project_of(endpoint)
    }

    /// Returns the qualified DNS names of `service` in a [project](Endpoint::project).
    pub fn dns_names(service: &Label, project: &str) -> Vec<DnsName> {
        let texts = match project.split_once('/') {
            Some((namespace, job)) => {
                vec![format!("{service}.{job}"), format!("{service}.{job}.{namespace}")]
            }
            None => vec![format!("{service}.{project}")],
        };
        texts.iter().filter_map(|text| text.parse().ok()).collect()
    }

    /// Returns the name of the service's record, or `None` if it would be too long. For example,
    /// `web.shop` becomes `web-shop-0304` followed by four checksum digits.
    ///
    /// A record's name must be a single DNS label, so the dots become hyphens. The suffix holds the
    /// lengths of the service and the project, from which the dots can be restored, and a checksum
    /// that tells the result from an ordinary name. This encoding is part of the wire format.
    pub fn record_name(&self) -> Option<Label> {
        let text = self.to_string();
        let lengths = [&self.service, &self.project].map(|part| part.as_str().len());
        let checksum = hex::encode(&Sha256::digest(&text)[..2]);
        let text = text.replace('.', "-");
        format!("{text}-{:02x}{:02x}{checksum}", lengths[0], lengths[1]).parse().ok()
    }

    /// Reverses [`record_name`](Self::record_name). Returns `None` for any other label.
    pub fn of_record(name: &Label) -> Option<Self> {
        let (text, suffix) = name.as_str().rsplit_once('-')?;
        if suffix.len() != 8 {
            return None;
        }

        // The suffix starts with the lengths of the service and the project, in hexadecimal.
        let service_len = usize::from_str_radix(&suffix[0..2], 16).ok()?;
        let project_len = usize::from_str_radix(&suffix[2..4], 16).ok()?;

        // The text is `SERVICE-PROJECT[-NAMESPACE]`.
        let (service, rest) = text.split_at_checked(service_len)?;
        let (project, rest) = rest.strip_prefix('-')?.split_at_checked(project_len)?;
        let namespace = match rest.strip_prefix('-') {
            Some(namespace) => Some(namespace.parse().ok()?),
            None => None,
        };

        // Encode the result again to verify the checksum.
        let decoded =
            Self { service: service.parse().ok()?, project: project.parse().ok()?, namespace };
        (decoded.record_name().as_ref() == Some(name)).then_some(decoded)
    }

    /// Parses `SERVICE` or `SERVICE.PROJECT` into the name of the service's record.
    ///
    /// # Errors
    ///
    /// Fails if a part is not a valid name, or the whole is too long.
    pub fn parse_record_name(text: &str) -> Result<Label, String> {
        if !text.contains('.') {
            return parse::name(text).map_err(|error| error.to_string());
        }
        let too_long = || format!("invalid name {text:?}: it is longer than {MAX_LEN} characters");
        text.parse::<Self>()?.record_name().ok_or_else(too_long)
    }
}

/// Returns the project that `labels` name, as it is written after a service's name. Unlike
/// [`QualifiedName::project`], it need not be valid in DNS.
pub fn project_name(labels: &Labels) -> Option<String> {
    let project = project_of(labels)?.to_ascii_lowercase();
    Some(match project.split_once('/') {
        Some((DEFAULT_NAMESPACE, job)) => job.to_owned(),
        Some((namespace, job)) => format!("{job}.{namespace}"),
        None => project,
    })
}

impl Label {
    /// Returns the name of a service record as users write it.
    pub fn as_service(&self) -> String {
        QualifiedName::of_record(self).map_or_else(|| self.to_string(), |name| name.to_string())
    }
}

impl fmt::Display for QualifiedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.service, self.project())
    }
}

impl FromStr for QualifiedName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = parse::trim(text).split('.').map(str::parse);
        let parts: Result<Vec<Label>, _> = parts.collect();
        let (service, project, namespace) = match parts.as_deref() {
            Ok([service, project]) => (service, project, None),
            Ok([service, job, namespace]) => (service, job, Some(namespace)),
            _ => return Err(format!("invalid name {text:?}: expected SERVICE or SERVICE.PROJECT")),
        };

        let namespace =
            namespace.filter(|namespace| namespace.as_str() != DEFAULT_NAMESPACE).cloned();
        Ok(Self { service: service.clone(), project: project.clone(), namespace })
    }
}

const DEFAULT_NAMESPACE: &str = "default";
/// The length of the longest name that has a [record name](QualifiedName::record_name).
const MAX_LEN: usize = Label::MAX_LEN - 9;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_name_is_spelt_as_in_a_qualified_name() {
        let job = ("com.hashicorp.nomad.job_id", "shop");
        for (pairs, expected) in [
            (vec![("com.docker.compose.project", "Shop")], "shop"),
            (vec![("com.docker.stack.namespace", "shop")], "shop"),
            (vec![job], "shop"),
            (vec![job, ("com.hashicorp.nomad.namespace", "qa")], "shop.qa"),
        ] {
            let labels: Labels =
                pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
            let name = QualifiedName::new(&"web".parse().unwrap(), &project_of(&labels).unwrap());

            assert_eq!(project_name(&labels).unwrap(), expected);
            assert_eq!(name.unwrap().project(), expected);
        }
        assert_eq!(project_name(&Labels::new()), None);
    }

    #[test]
    fn record_name_is_stable_and_reversible() {
        let record = |text| QualifiedName::parse_record_name(text).unwrap();
        assert_eq!(record("db.prod").as_str(), "db-prod-0204c8ce");
        assert_eq!(record("DB.prod.default"), record("db.prod"));
        assert_ne!(record("a-b.c"), record("a.b-c"));
        for text in ["db", "db.prod", "a-b.c-d.e-f", "db-prod-02040000", "a-ffffffff"] {
            assert_eq!(record(text).as_service(), text);
        }
    }

    #[test]
    fn invalid_names_are_refused() {
        let longest = format!("db.{}", "p".repeat(MAX_LEN - 3));
        QualifiedName::parse_record_name(&longest).unwrap();
        for text in ["", "db.", ".prod", "a.b.c.d", "db.a b", &format!("{longest}p")] {
            QualifiedName::parse_record_name(text).unwrap_err();
        }
    }

    #[test]
    fn nomad_namespace_follows_the_job() {
        let name = |project| QualifiedName::new(&"db".parse().unwrap(), project);
        let text = |project| name(project).map(|it| it.to_string());
        assert_eq!(name("Shop"), name("default/shop"));
        assert_eq!(text("qa/shop").as_deref(), Some("db.shop.qa"));
        assert_eq!(text("default/shop/periodic-17"), None);
    }
}

//! Derives an endpoint's name, aliases and service from a container's name, ID and labels. Performs
//! no I/O.

use std::mem;

use weft_control::limits::MAX_FIELD_BYTES;
use weft_findings::Subject;
use weft_model::{DnsName, InvalidName, Label, Labels, one_off_label, parse};

use super::labels;

pub const PROJECT: &str = "com.docker.compose.project";
pub const SERVICE: &str = "com.docker.compose.service";
pub const ONE_OFF: &str = "com.docker.compose.oneoff";
/// Marks the container of a `pre_start` hook, from Compose 5.5.1.
pub(crate) const HOOK: &str = "com.docker.compose.hook";
pub(crate) const CONTAINER_NUMBER: &str = "com.docker.compose.container-number";
const STACK: &str = "com.docker.stack.namespace";
const SWARM_SERVICE: &str = "com.docker.swarm.service.name";

/// The DNS names of an endpoint.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Names {
    pub name: Label,
    pub aliases: Vec<DnsName>,
    pub service: Option<Label>,
}

impl Names {
    /// Names a container by `name`, or by its ID if it has no name. A name that is not a valid DNS
    /// label, because it has dots or more than 63 characters, becomes an alias of the ID.
    ///
    /// # Errors
    ///
    /// Fails if `name` cannot be used as a DNS name.
    pub fn of(name: Option<&str>, id: &str) -> Result<Self, InvalidName> {
        let mut names = Self { name: of_id(id), aliases: Vec::new(), service: None };
        if let Some(name) = name {
            match name.parse::<Label>() {
                Ok(label) => names.name = label,
                Err(_) => names.aliases.push(DnsName::askable(name)?),
            }
        }
        Ok(names)
    }

    /// Adds aliases, skipping duplicates and the short container ID that engines add automatically.
    ///
    /// # Errors
    ///
    /// Fails if an alias is not a valid DNS name.
    pub fn with_aliases<'a>(
        mut self,
        aliases: impl IntoIterator<Item = &'a String>,
        id: &str,
    ) -> Result<Self, InvalidName> {
        for text in aliases {
            let alias = DnsName::askable(text)?;
            let is_known = alias.as_str() == self.name.as_str() || self.aliases.contains(&alias);
            let is_short_id = Some(text.as_str()) == id.get(..SHORT_ID_DIGITS);
            if !is_known && !is_short_id {
                self.aliases.push(alias);
            }
        }
        Ok(self)
    }
}

/// A container's service membership.
pub struct Service {
    pub name: Option<Label>,
    /// Additional DNS names of the service, such as `SERVICE.PROJECT`.
    pub others: Vec<String>,
}

impl Service {
    /// Derives the service from container labels. Its name is the one in the Compose file or stack
    /// file, without Swarm's `STACK_` prefix, unless the label `weft.service` sets another.
    pub fn of(labels: &Labels) -> Self {
        let chosen = labels::service(labels);
        let Some(declared) =
            DeclaredService::in_swarm(labels).or_else(|| DeclaredService::in_compose(labels))
        else {
            return Self { name: chosen, others: Vec::new() };
        };

        let mut others = Vec::new();
        if let Some(project) = declared.project
            && !is_one_off(labels)
        {
            others.push(format!("{}.{project}", declared.name));
        }
        others.extend(declared.prefixed_name.cloned());

        Self { name: chosen.or_else(|| declared.name.parse().ok()), others }
    }
}

/// A service as its Compose file or stack file names it.
struct DeclaredService<'a> {
    name: &'a str,
    project: Option<&'a String>,
    /// Swarm's name for the service of a stack, `STACK_SERVICE`.
    prefixed_name: Option<&'a String>,
}

impl<'a> DeclaredService<'a> {
    fn in_swarm(labels: &'a Labels) -> Option<Self> {
        let full_name = labels.get(SWARM_SERVICE)?;
        let Some(stack) = labels.get(STACK) else {
            return Some(Self { name: full_name, project: None, prefixed_name: None });
        };

        let name = full_name.trim_prefix(&format!("{stack}_"));
        Some(Self { name, project: Some(stack), prefixed_name: Some(full_name) })
    }

    fn in_compose(labels: &'a Labels) -> Option<Self> {
        Some(Self { name: labels.get(SERVICE)?, project: labels.get(PROJECT), prefixed_name: None })
    }
}

/// Returns whether `docker compose run` started the container.
pub fn is_one_off(labels: &Labels) -> bool {
    one_off_label(labels) == Some(true)
}

/// Returns whether `docker compose up` created the container. This checks the one-off label,
/// because the project and service labels prove nothing: an image that Compose built passes them on
/// to any container.
pub fn is_compose_replica(labels: &Labels) -> bool {
    one_off_label(labels) == Some(false)
}

pub(crate) fn set_one_off(labels: &mut Labels) {
    labels.remove(CONTAINER_NUMBER);
    labels.insert(ONE_OFF.to_owned(), "True".to_owned());
}

/// Gives a labelled hook, or a container of `podman-compose run`, the labels and aliases of
/// `docker compose run`. Only its name, `PROJECT_SERVICE_tmpNUMBER`, identifies the latter.
pub fn mark_one_off(name: &Label, aliases: &mut Vec<DnsName>, labels: &mut Labels) {
    if labels.contains_key(HOOK) {
        aliases.clear();
        set_one_off(labels);
        return;
    }

    let Some((project, service)) = labels.get(PROJECT).zip(labels.get(SERVICE)) else { return };
    let is_job = |name: &str| is_job_name(name, project, service);

    // Check the aliases too, because a name that is not a valid DNS label is stored as an alias.
    if is_job(name.as_str()) || aliases.iter().any(|alias| is_job(alias.as_str())) {
        aliases.retain(|alias| !alias.as_str().eq_ignore_ascii_case(service));
        set_one_off(labels);
    }
}

/// Returns whether `name` is `PROJECT_SERVICE_tmpNUMBER`, with underscores or hyphens.
fn is_job_name(name: &str, project: &str, service: &str) -> bool {
    let Some((prefix, number)) = name.rsplit_once("tmp") else { return false };
    let expected = [format!("{project}_{service}_"), format!("{project}-{service}-")];
    number.parse::<u32>().is_ok()
        && expected.iter().any(|expected| prefix.eq_ignore_ascii_case(expected))
}

/// Returns the service that a container belongs to. If Compose created the container, also adds the
/// service's other DNS names, such as `SERVICE.PROJECT`, to `aliases`, as far as they fit within
/// the size limit.
pub fn join_service(name: &Label, aliases: &mut Vec<DnsName>, labels: &Labels) -> Option<Label> {
    if !is_from_compose(name, aliases, labels) {
        return labels::service(labels);
    }

    let service = Service::of(labels);
    for alias in service.others.iter().filter_map(|alias| DnsName::askable(alias).ok()) {
        let length: usize = aliases.iter().chain([&alias]).map(|alias| alias.as_str().len()).sum();
        if !aliases.contains(&alias) && length <= MAX_FIELD_BYTES {
            aliases.push(alias);
        }
    }
    service.name
}

/// Returns whether Compose created the container, rather than only built its image.
///
/// A container inherits the project and service labels from its image, so this looks for two other
/// signs: Compose adds the service's name to a replica's DNS names, and it sets the replica number
/// and the one-off label only on containers.
fn is_from_compose(name: &Label, aliases: &[DnsName], labels: &Labels) -> bool {
    let Some(Ok(service)) = labels.get(SERVICE).map(|service| DnsName::askable(service)) else {
        return false;
    };

    let has_service_name = service.as_str() == name.as_str() || aliases.contains(&service);
    let has_replica_label = labels.contains_key(CONTAINER_NUMBER) || labels.contains_key(ONE_OFF);
    (has_service_name && has_replica_label) || is_one_off(labels)
}

/// Renames a container to its ID after a name conflict on this host. Conflicts occur because each
/// engine checks only its own containers and treats names as case-sensitive. The original name
/// becomes an alias and resolves to both containers.
pub fn use_id(name: &mut Label, aliases: &mut Vec<DnsName>, id: &str) {
    let unique = if *name == of_id(id) { Label::unique(id) } else { of_id(id) };
    aliases.insert(0, mem::replace(name, unique).into());
}

/// Parses the name of a network. A name with dots is converted to a single label, in the same way
/// as the network names of a container engine.
///
/// # Errors
///
/// Fails unless the name consists of valid DNS labels.
pub fn network_name(text: &str) -> Result<Label, InvalidName> {
    let text = parse::trim(text);
    let is_valid = text.split('.').all(|part| part.parse::<Label>().is_ok());
    if is_valid { Ok(Label::standing_for(text)) } else { text.parse() }
}

/// The number of hexadecimal digits in a short container ID.
const SHORT_ID_DIGITS: usize = 12;
const FULL_ID_DIGITS: usize = 64;

/// Derives a stable DNS label from a container ID. A trailing run of 64 hexadecimal digits is
/// shortened to 12, and any prefix is kept.
fn of_id(id: &str) -> Label {
    let start = id.trim_end_matches(|c: char| c.is_ascii_hexdigit()).len();
    let short =
        if id.len() - start == FULL_ID_DIGITS { &id[..start + SHORT_ID_DIGITS] } else { id };
    Label::standing_for(short)
}

/// Returns the subject of a finding about an endpoint.
pub fn subject(name: &Label, network: &Label) -> Subject {
    Subject::in_network(format!("container {name}"), network)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "2b66a0af3096c5c8f6e1d3a94b4f4a8a2b66a0af3096c5c8f6e1d3a94b4f4a8a";

    fn names(name: Option<&str>, aliases: &[&str]) -> (String, Vec<String>) {
        let aliases: Vec<String> = aliases.iter().map(ToString::to_string).collect();
        let names = Names::of(name, ID).unwrap().with_aliases(&aliases, ID).unwrap();
        (names.name.to_string(), names.aliases.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn short_id_is_only_a_fallback_name() {
        assert_eq!(names(Some("c1"), &["al1", "2b66a0af3096"]), ("c1".into(), vec!["al1".into()]));
        assert_eq!(names(None, &[]), ("2b66a0af3096".into(), vec![]));
        assert_eq!(names(Some("web.1"), &[]), ("2b66a0af3096".into(), vec!["web.1".into()]));
    }

    #[test]
    fn unusual_engine_names_are_accepted() {
        assert_eq!(names(Some("job-"), &[]).0, "job-");
        assert_eq!(names(Some("Web_"), &["web_"]), ("web_".into(), vec![]));
        let long = format!("runner-{}", "x".repeat(70));
        assert_eq!(names(Some(&long), &[&long]), ("2b66a0af3096".into(), vec![long[..63].into()]));
    }

    #[test]
    fn similar_ids_get_distinct_names() {
        let name = |id: &str| Names::of(None, id).unwrap().name.to_string();
        assert_eq!(name("default-ct1"), "default-ct1");
        assert_eq!(name("default-frontend-production-2"), "default-frontend-production-2");
        assert_eq!(name(&format!("default-{ID}")), "default-2b66a0af3096");
        for odd in ["a.b", "_x", "0.", &"é".repeat(40), &"x-".repeat(40)] {
            assert_eq!(name(odd), name(odd));
            assert_ne!(name(odd), name(&format!("{odd}1")));
        }
    }

    #[test]
    fn conflicting_name_becomes_alias() {
        for (name, id, unique) in [("web", ID, "2b66a0af3096"), ("ct1", "ct1", "ct1-")] {
            let (mut label, mut aliases) = (name.parse().unwrap(), vec!["www".parse().unwrap()]);
            use_id(&mut label, &mut aliases, id);
            assert!(label.as_str().starts_with(unique) && label.as_str() != name, "{label}");
            assert_eq!(aliases, [name.parse().unwrap(), "www".parse().unwrap()]);
        }
    }

    #[test]
    fn compose_labels_name_the_service_unless_inherited() {
        let number = (CONTAINER_NUMBER, "1");
        for (name, given, extra, service, expected) in [
            ("shop-web-1", &["web"][..], (ONE_OFF, "False"), Some("web"), &["web", "web.shop"][..]),
            ("shop-web-1", &["web", "web.shop"], number, Some("web"), &["web", "web.shop"]),
            ("web", &[], (ONE_OFF, "False"), Some("web"), &["web.shop"]),
            ("job", &[], (ONE_OFF, "True"), Some("web"), &[]),
            ("other", &[], number, None, &[]),
            ("web", &[], ("a", "b"), None, &[]),
            ("other", &[], ("weft.service", "www"), Some("www"), &[]),
        ] {
            let labels = [(PROJECT, "shop"), (SERVICE, "web"), extra];
            let labels =
                Labels::from(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
            let mut aliases: Vec<DnsName> = given.iter().map(|it| it.parse().unwrap()).collect();
            let found = join_service(&name.parse().unwrap(), &mut aliases, &labels);
            assert_eq!(found.as_ref().map(Label::as_str), service, "{name} {extra:?}");
            assert_eq!(aliases.iter().map(DnsName::as_str).collect::<Vec<_>>(), expected, "{name}");
        }
    }

    #[test]
    fn hook_under_podman_is_one_off() {
        let mut labels = Labels::from([(HOOK.into(), "pre_start".into())]);
        let mut aliases = vec!["web".parse().unwrap()];

        mark_one_off(&"quirky_bell".parse().unwrap(), &mut aliases, &mut labels);

        assert!(is_one_off(&labels) && aliases.is_empty());
    }

    #[test]
    fn job_of_podman_compose_is_one_off() {
        for (name, is_job) in [
            ("shop_web_tmp4711", true),
            ("shop-web-tmp7", true),
            ("shop_web_1", false),
            ("shop_web_tmp", false),
            ("shop_web_tmpfs", false),
            ("shop_db_tmp1", false),
        ] {
            let labels = [(PROJECT, "shop"), (SERVICE, "web"), (CONTAINER_NUMBER, "1")];
            let mut labels = Labels::from(labels.map(|(key, value)| (key.into(), value.into())));
            let mut aliases = vec!["web".parse().unwrap()];
            mark_one_off(&name.parse().unwrap(), &mut aliases, &mut labels);
            assert_eq!((is_one_off(&labels), aliases.is_empty()), (is_job, is_job), "{name}");
        }
    }

    #[test]
    fn network_name_may_have_dots() {
        assert_eq!(network_name(" App ").unwrap().as_str(), "app");
        assert_eq!(network_name("shop.example").unwrap(), Label::standing_for("shop.example"));
        for invalid in ["", ".", "a..b", "a.", "a.b c", "10.0.0.0/24"] {
            assert!(network_name(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn invalid_dns_names_are_rejected() {
        assert!(Names::of(Some("a b"), ID).is_err());
        let aliases = ["a b".to_owned()];
        assert!(Names::of(None, ID).unwrap().with_aliases(&aliases, ID).is_err());
    }
}

//! Parses the `CNI_*` environment variables.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use weft_model::{CollectTree as _, Labels, MacAddr, parse};

use super::failure::{Code, Failure};

/// A CNI operation with its parameters from the environment.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Call {
    Add(Container, PathBuf, Args),
    Check(Container, PathBuf),
    /// `CNI_NETNS` is optional for DEL, because the namespace may already be gone.
    Del(Container, Option<PathBuf>),
    Gc,
    Status,
    Version,
}

/// The container and interface that an operation applies to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Container {
    pub(super) id: String,
    pub(super) ifname: String,
}

/// The supported keys of `CNI_ARGS`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Args {
    /// The container name, from `WEFT_NAME` or else `K8S_POD_NAME`, which Podman also sets.
    pub(super) name: Option<String>,
    pub(super) aliases: Vec<String>,
    pub(super) labels: Labels,
    pub(super) ips: Vec<IpAddr>,
    pub(super) mac: Option<MacAddr>,
    pub(super) nomad: Nomad,
    /// Whether the arguments describe a Podman container. Podman sets `K8S_POD_NAME`, but no
    /// Kubernetes namespace or UID. Podman 3 repeats the name as the namespace.
    pub(super) is_from_podman: bool,
}

/// The allocation details that Nomad passes in `CNI_ARGS`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Nomad {
    pub(super) alloc: Option<String>,
    pub(super) group: Option<String>,
    pub(super) job: Option<String>,
    pub(super) namespace: Option<String>,
}

impl Call {
    /// Parses the operation from the environment variables that `lookup` returns.
    ///
    /// # Errors
    ///
    /// Fails if a variable is missing or invalid. The message names the variable.
    pub(super) fn read(lookup: impl Fn(&str) -> Option<String>) -> Result<Self, Failure> {
        let variables = Variables(lookup);
        match variables.text("CNI_COMMAND").as_str() {
            "ADD" => {
                variables.require(&["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"])?;
                let args = Args::parse(&variables.text("CNI_ARGS"))?;
                Ok(Self::Add(variables.container()?, absolute(variables.netns())?, args))
            }
            "CHECK" => {
                variables.require(&["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"])?;
                Ok(Self::Check(variables.container()?, absolute(variables.netns())?))
            }
            "DEL" => {
                variables.require(&["CNI_CONTAINERID", "CNI_IFNAME"])?;
                Ok(Self::Del(variables.container()?, variables.netns()))
            }

            "GC" => Ok(Self::Gc),
            "STATUS" => Ok(Self::Status),
            "VERSION" => Ok(Self::Version),
            "" => invalid(
                "CNI_COMMAND must be set: this CNI plugin is meant to be run by a container runtime",
            ),
            other => invalid(format!(
                "invalid CNI_COMMAND {other:?}: expected ADD, CHECK, DEL, GC, STATUS or VERSION"
            )),
        }
    }
}

/// The environment, in which an empty variable counts as unset.
struct Variables<F>(F);

impl<F: Fn(&str) -> Option<String>> Variables<F> {
    fn text(&self, name: &str) -> String {
        (self.0)(name).unwrap_or_default()
    }

    fn require(&self, names: &[&str]) -> Result<(), Failure> {
        let mut missing = names.to_vec();
        missing.retain(|name| self.text(name).is_empty());
        if missing.is_empty() {
            Ok(())
        } else {
            invalid(format!("{} must be set", missing.join(", ")))
        }
    }

    fn container(&self) -> Result<Container, Failure> {
        Ok(Container {
            id: container_id(self.text("CNI_CONTAINERID"))?,
            ifname: interface_name("CNI_IFNAME", self.text("CNI_IFNAME"))?,
        })
    }

    fn netns(&self) -> Option<PathBuf> {
        let path = self.text("CNI_NETNS");
        (!path.is_empty()).then(|| path.into())
    }
}

/// The `K8S_POD_*` keys of `CNI_ARGS`, which both Kubernetes and Podman set.
#[derive(Default)]
struct Pod {
    name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
}

impl Pod {
    /// Returns whether Podman has set the keys. Unlike Kubernetes, it sends no UID, and its
    /// namespace is missing or repeats the name.
    fn is_from_podman(&self) -> bool {
        let has_kubernetes_namespace = self.namespace.is_some() && self.namespace != self.name;
        self.name.is_some() && self.uid.is_none() && !has_kubernetes_namespace
    }
}

impl Args {
    /// Parses `KEY=VALUE;KEY=VALUE`.
    pub(super) fn parse(text: &str) -> Result<Self, Failure> {
        let mut args = Self::default();
        let mut unknown = Vec::new();
        let mut ignores_unknown = false;
        let mut pod = Pod::default();

        for pair in text.split(';').map(parse::trim).filter(|pair| !pair.is_empty()) {
            let Some((key, value)) = pair.split_once('=') else {
                return invalid(format!("CNI_ARGS: invalid argument {pair:?}: expected KEY=VALUE"));
            };
            let key = parse::trim(key);
            let value = parse::trim(value);
            let non_empty = || Some(value.to_owned()).filter(|value| !value.is_empty());

            match key {
                "IgnoreUnknown" => ignores_unknown = parse::boolean(value) == Ok(true),
                "WEFT_NAME" => args.name = non_empty(),
                "WEFT_ALIASES" => args.aliases = parse::list(value).map(str::to_owned).collect(),
                "WEFT_LABELS" => args.labels = parse::list(value).map(label).collect_tree(),
                "K8S_POD_NAME" => pod.name = non_empty(),
                "IP" => {
                    let ips = parse::list(value).map(|ip| address("CNI_ARGS: IP", ip));
                    args.ips = ips.collect::<Result<_, _>>()?;
                }
                "MAC" if !value.is_empty() => {
                    args.mac = Some(mac_address("CNI_ARGS: MAC", value)?);
                }
                "MAC" => {}
                "NOMAD_ALLOC_ID" => args.nomad.alloc = non_empty(),
                "NOMAD_GROUP_NAME" => args.nomad.group = non_empty(),
                "NOMAD_JOB_ID" => args.nomad.job = non_empty(),
                "NOMAD_NAMESPACE" => args.nomad.namespace = non_empty(),
                "K8S_POD_NAMESPACE" => pod.namespace = non_empty(),
                "K8S_POD_UID" => pod.uid = non_empty(),
                "K8S_POD_INFRA_CONTAINER_ID" | "NOMAD_REGION" => {}
                other => unknown.push(other),
            }
        }

        args.is_from_podman = pod.is_from_podman();
        args.name = args.name.or(pod.name);

        if unknown.is_empty() || ignores_unknown {
            Ok(args)
        } else {
            invalid(format!(
                "CNI_ARGS: unknown keys {}; remove them or add IgnoreUnknown=1",
                unknown.join(", ")
            ))
        }
    }
}

/// Parses `KEY=VALUE`. As in Docker, `KEY` alone has an empty value.
fn label(text: &str) -> (String, String) {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    (parse::trim(key).to_owned(), parse::trim(value).to_owned())
}

/// Parses an IP address with an optional prefix length.
pub(super) fn address(of: &str, text: &str) -> Result<IpAddr, Failure> {
    let ip = text.split_once('/').map_or(text, |(ip, _)| ip);
    parse::address(ip).map_err(|_| failed(format!("{of}: invalid IP address {text:?}")))
}

/// Parses a MAC address in the notations of Go's `net.ParseMAC`, including `0200.5e10.0001`.
pub(super) fn mac_address(of: &str, text: &str) -> Result<MacAddr, Failure> {
    let groups: Option<Vec<_>> = text.split('.').map(|group| group.split_at_checked(2)).collect();
    let parsed = match groups.as_deref() {
        Some([(a, b), (c, d), (e, f)]) => format!("{a}:{b}:{c}:{d}:{e}:{f}").parse(),
        _ => text.parse(),
    };
    parsed.map_err(|error| failed(format!("{of}: {error}")))
}

/// Validates a container ID (CNI 1.1, section *Parameters*).
fn container_id(id: String) -> Result<String, Failure> {
    if is_name(&id) {
        Ok(id)
    } else {
        invalid(format!(
            "invalid CNI_CONTAINERID {id:?}: it must start with a letter or digit and \
             contain only letters, digits, dots, hyphens and underscores"
        ))
    }
}

/// Returns whether `text` is a valid CNI container ID or network name.
pub(super) fn is_name(text: &str) -> bool {
    let mut bytes = text.bytes();
    bytes.next().is_some_and(|b| b.is_ascii_alphanumeric())
        && bytes.all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_'))
}

/// Validates an interface name as the kernel does (`dev_valid_name` in net/core/dev.c), and also
/// rejects `lo`.
pub(super) fn interface_name(of: &str, name: String) -> Result<String, Failure> {
    let is_forbidden = |c: char| c == '/' || c == ':' || c.is_whitespace();
    if name.is_empty()
        || name.len() > 15
        || name.contains(is_forbidden)
        || matches!(name.as_str(), "." | ".." | "lo")
    {
        invalid(format!(
            "invalid {of} {name:?}: it must have 1 to 15 characters, contain no spaces, \
             slashes or colons, and not be lo"
        ))
    } else {
        Ok(name)
    }
}

fn absolute(path: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let path = path.unwrap_or_default();
    if path.is_absolute() {
        Ok(path)
    } else {
        invalid(format!("invalid CNI_NETNS {path:?}: expected an absolute path"))
    }
}

/// Returns whether the namespace path still exists.
pub(super) fn netns_exists(netns: Option<&Path>) -> bool {
    netns.is_some_and(Path::exists)
}

fn failed(message: impl Into<String>) -> Failure {
    Failure::new(Code::Environment, message)
}

fn invalid<T>(message: impl Into<String>) -> Result<T, Failure> {
    Err(failed(message))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn read(pairs: &[(&str, &str)]) -> Result<Call, Failure> {
        Call::read(|name| {
            pairs.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
        })
    }

    fn add<'a>(more: &[(&'a str, &'a str)]) -> Result<Call, Failure> {
        let base = [
            ("CNI_COMMAND", "ADD"),
            ("CNI_CONTAINERID", "c1"),
            ("CNI_NETNS", "/run/netns/x"),
            ("CNI_IFNAME", "eth0"),
        ];
        read(&[more, &base].concat())
    }

    #[test]
    fn podman_args_are_parsed() {
        let args = "IgnoreUnknown=1;K8S_POD_NAME=c1;MAC=02:11:22:33:44:55;IP=10.67.0.77,fd00::5/64";
        let Ok(Call::Add(container, netns, args)) = add(&[("CNI_ARGS", args)]) else { panic!() };
        assert_eq!((container.id.as_str(), container.ifname.as_str()), ("c1", "eth0"));
        assert_eq!(netns, Path::new("/run/netns/x"));
        assert_eq!(args.name.as_deref(), Some("c1"));
        assert_eq!(args.mac.unwrap().to_string(), "02:11:22:33:44:55");
        assert_eq!(args.ips.len(), 2);
    }

    #[test]
    fn podman_is_told_apart_from_kubernetes() {
        for (text, is_podman) in [
            ("K8S_POD_NAME=web", true),
            ("K8S_POD_NAME=web;K8S_POD_NAMESPACE=web;K8S_POD_UID=", true),
            ("K8S_POD_NAME=web;K8S_POD_NAMESPACE=default", false),
            ("K8S_POD_NAME=web;K8S_POD_NAMESPACE=web;K8S_POD_UID=17", false),
            ("WEFT_NAME=web", false),
        ] {
            assert_eq!(Args::parse(text).unwrap().is_from_podman, is_podman, "{text}");
        }
    }

    #[test]
    fn args_tolerate_blanks_and_carry_labels() {
        let args =
            Args::parse(" IgnoreUnknown = Yes; OTHER=1; WEFT_LABELS=role=db, gpu ;").unwrap();
        let expected = [("role".into(), "db".into()), ("gpu".into(), String::new())];
        assert_eq!(args.labels, Labels::from(expected));
    }

    #[test]
    fn weft_name_overrides_pod_name() {
        let args = "K8S_POD_NAME=pod;WEFT_NAME=web;WEFT_ALIASES=a, b";
        let Ok(Call::Add(.., args)) = add(&[("CNI_ARGS", args)]) else { panic!() };
        assert_eq!(args.name.as_deref(), Some("web"));
        assert_eq!(args.aliases, ["a", "b"]);
    }

    #[test]
    fn invalid_variables_fail_with_code_4() {
        let cases: &[(&[(&str, &str)], &str)] = &[
            (&[], "CNI_COMMAND"),
            (&[("CNI_COMMAND", "FROB")], "FROB"),
            (&[("CNI_COMMAND", "ADD")], "CNI_CONTAINERID, CNI_NETNS, CNI_IFNAME"),
            (&[("CNI_COMMAND", "DEL"), ("CNI_IFNAME", "eth0")], "CNI_CONTAINERID must"),
            (&[("CNI_COMMAND", "CHECK"), ("CNI_CONTAINERID", "a")], "CNI_NETNS, CNI_IFNAME"),
        ];
        for (pairs, word) in cases {
            let failure = read(pairs).unwrap_err();
            assert_eq!(failure.code, Code::Environment);
            assert!(failure.message.contains(word), "{failure}");
        }
        for (key, value) in [
            ("CNI_CONTAINERID", "../x"),
            ("CNI_CONTAINERID", "a b"),
            ("CNI_IFNAME", "sixteen-letters-"),
            ("CNI_IFNAME", "a/b"),
            ("CNI_IFNAME", "lo"),
            ("CNI_NETNS", "netns/x"),
            ("CNI_ARGS", "novalue"),
            ("CNI_ARGS", "COLOUR=red"),
            ("CNI_ARGS", "IP=10.0.0.256"),
            ("CNI_ARGS", "MAC=zz"),
        ] {
            let failure = add(&[(key, value)]).unwrap_err();
            assert_eq!(failure.code, Code::Environment);
            assert!(failure.message.contains(key), "{key}={value}: {failure}");
        }
    }

    #[test]
    fn del_ignores_namespace_and_args() {
        let del = [("CNI_COMMAND", "DEL"), ("CNI_CONTAINERID", "c1"), ("CNI_IFNAME", "eth0")];
        assert_matches!(read(&del), Ok(Call::Del(_, None)));
        let odd = [&del[..], &[("CNI_ARGS", "novalue"), ("CNI_NETNS", "")]].concat();
        assert_matches!(read(&odd), Ok(Call::Del(_, None)));
    }
}

//! Identifies an image on any host. Performs no I/O.
//!
//! An image's ID differs between Docker's two image stores, and its digest does not survive a
//! `docker load`. Its fingerprint covers what a container sees: the layers and the configuration.
//!
//! Before Docker 29.1.2, the containerd store reports neither for an image that lacks a layer. All
//! such images would look alike, so their ID serves as their fingerprint.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Image {
    /// The ID, which is valid only on the host that reported it.
    pub id: String,
    pub fingerprint: String,
    /// Empty if Docker cannot describe the image.
    pub layers: Vec<String>,
    /// A value for `--platform`, such as `linux/arm/v7`.
    pub platform: String,
    /// References of the form `REPOSITORY@DIGEST`, by which a registry may have the image.
    pub digests: Vec<String>,
    /// The paths that it declares as volumes.
    pub volumes: Vec<String>,
    /// The Unix time of its build.
    pub created: i64,
    /// The Unix time at which the host last gave it a tag.
    pub tagged: i64,
    pub provenance: Provenance,
}

/// The way in which an image came to its host, as far as Docker shows it.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum Provenance {
    Pulled,
    /// It was built or loaded there.
    Local,
    /// Compose has built it for this project, on that host or before a push.
    Project(String),
    #[default]
    Unknown,
}

impl Provenance {
    fn of(inspection: &Value) -> Self {
        // The containerd store gives every tag a digest, but newer releases report an `Identity`.
        // In the classic store, a digest proves a pull or a push, and only a pull sets no time.
        let is_classic =
            inspection["Descriptor"].is_null() && !inspection["GraphDriver"]["Data"].is_null();
        let has_digest = !strings(&inspection["RepoDigests"]).is_empty();
        let is_tagged = unix_time(&inspection["Metadata"]["LastTagTime"]) > 0;
        let project = inspection["Config"]["Labels"]["com.docker.compose.project"].as_str();

        if inspection["Identity"]["Build"].is_array() || (is_classic && !has_digest) {
            Self::Local
        } else if inspection["Identity"]["Pull"].is_array() || (is_classic && !is_tagged) {
            Self::Pulled
        } else {
            project.map_or(Self::Unknown, |project| Self::Project(project.into()))
        }
    }
}

impl From<Value> for Image {
    /// Converts the output of `docker image inspect`.
    fn from(inspection: Value) -> Self {
        // Releases of Docker differ in the empty fields that they print, and older ones add two
        // that describe the build.
        let mut config = BTreeMap::new();
        for (key, value) in inspection["Config"].as_object().into_iter().flatten() {
            let is_empty =
                [json!(null), json!(false), json!(""), json!([]), json!({})].contains(value);
            if !is_empty && key != "Image" && key != "Hostname" {
                config.insert(key, value);
            }
        }

        let layers = strings(&inspection["RootFS"]["Layers"]);
        let identity = json!([inspection["Os"], inspection["Architecture"], layers, config]);
        let id = inspection["Id"].as_str().unwrap_or_default().to_owned();
        let fingerprint = if layers.is_empty() {
            id.clone()
        } else {
            hex::encode(Sha256::digest(identity.to_string()))
        };

        let platform: Vec<_> = ["Os", "Architecture", "Variant"]
            .into_iter()
            .filter_map(|key| inspection[key].as_str().filter(|part| !part.is_empty()))
            .collect();
        Self {
            id,
            fingerprint,
            layers,
            platform: platform.join("/"),
            digests: strings(&inspection["RepoDigests"]),
            volumes: inspection["Config"]["Volumes"]
                .as_object()
                .into_iter()
                .flatten()
                .map(|(path, _)| path.clone())
                .collect(),
            created: unix_time(&inspection["Created"]),
            tagged: unix_time(&inspection["Metadata"]["LastTagTime"]),
            provenance: Provenance::of(&inspection),
        }
    }
}

impl Image {
    pub fn is_same(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }

    /// Counts the layers that a host with `other` can reuse. A layer is reusable only on top of the
    /// same parents.
    pub fn shared_layers(&self, other: &Self) -> usize {
        self.layers.iter().zip(&other.layers).take_while(|(own, theirs)| own == theirs).count()
    }
}

/// Returns one spelling for all references to a tag, such as `nginx:latest` for
/// `docker.io/library/nginx`.
pub fn canonical_tag(reference: &str) -> String {
    let name = reference.trim_start_matches("index.docker.io/").trim_start_matches("docker.io/");
    let name = name.trim_start_matches("library/");
    if repository(name) == name { format!("{name}:latest") } else { name.into() }
}

/// Returns a reference without its tag and digest.
pub fn repository(reference: &str) -> &str {
    let name = reference.split('@').next().unwrap_or_default();
    match name.rsplit_once(':') {
        // A colon before a slash starts a registry's port.
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    }
}

fn strings(list: &Value) -> Vec<String> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).map(Into::into).collect()
}

fn unix_time(text: &Value) -> i64 {
    let time = OffsetDateTime::parse(text.as_str().unwrap_or_default(), &Rfc3339);
    time.map_or(0, OffsetDateTime::unix_timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_ignores_the_store_but_not_the_settings() {
        let image = |id, config| {
            Image::from(
                json!({"Id": id, "Os": "linux", "RootFS": {"Layers": ["a"]}, "Config": config}),
            )
        };
        let classic =
            image("1", json!({"Env": ["A=1"], "Image": "parent", "User": "", "Cmd": null}));

        assert!(classic.is_same(&image("2", json!({"Env": ["A=1"]}))));
        assert!(!classic.is_same(&image("1", json!({"Env": ["A=2"]}))));
    }

    #[test]
    fn images_that_docker_cannot_describe_differ() {
        let image = |id| Image::from(json!({"Id": id, "Config": null, "RootFS": {}}));

        assert!(!image("database").is_same(&image("cache")));
        assert!(image("database").is_same(&image("database")));
    }

    #[test]
    fn provenance_follows_the_signs_of_each_store() {
        let classic = |digests: Value, tagged: &str| {
            json!({
                "GraphDriver": {"Data": {}}, "RepoDigests": digests, "Metadata": {"LastTagTime": tagged},
            })
        };
        let containerd = |identity: Value| json!({"Descriptor": {}, "Identity": identity});
        let shop = || Provenance::Project("shop".into());

        for (mut inspection, expected) in [
            (classic(json!(["app@sha256:00"]), "0001-01-01T00:00:00Z"), Provenance::Pulled),
            (classic(json!([]), "2027-01-05T19:45:33Z"), Provenance::Local),
            (classic(json!(["app@sha256:00"]), "2027-01-05T19:45:33Z"), shop()),
            (containerd(json!({"Pull": [{}]})), Provenance::Pulled),
            (containerd(json!({"Build": [{}]})), Provenance::Local),
            (containerd(json!(null)), shop()),
        ] {
            inspection["Config"] = json!({"Labels": {"com.docker.compose.project": "shop"}});
            assert_eq!(Provenance::of(&inspection), expected, "{inspection}");
        }
    }

    /// Hosts store fingerprints in `images.json`, so a change would rebuild every image.
    #[test]
    fn fingerprint_is_stable() {
        let inspection = json!({
            "Os": "linux", "Architecture": "amd64", "RootFS": {"Layers": ["a"]}, "Config": {"Cmd": ["sh"]},
        });
        let identity = r#"["linux","amd64",["a"],{"Cmd":["sh"]}]"#;

        assert_eq!(Image::from(inspection).fingerprint, hex::encode(Sha256::digest(identity)));
    }

    #[test]
    fn spellings_of_a_tag_are_equal() {
        for (reference, expected) in [
            ("docker.io/library/nginx", "nginx:latest"),
            ("example.com:5000/app", "example.com:5000/app:latest"),
            ("example.com:5000/app:1", "example.com:5000/app:1"),
            ("app@sha256:00", "app@sha256:00"),
        ] {
            assert_eq!(canonical_tag(reference), expected);
        }
    }
}

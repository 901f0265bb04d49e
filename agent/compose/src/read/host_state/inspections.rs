//! Stores the fields of Docker's inspections that a [`HostState`](super::HostState) needs.

use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};
use serde_json::{Value, json};
use weft_host::container::engine::{ContainerInspect, Needs};

pub(super) const NEEDS: Needs = Needs::valid(&["Id", "Config.Labels", "Mounts"]);

pub(super) fn serialize<S: Serializer>(
    containers: &[ContainerInspect],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(containers.iter().map(to_json))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<ContainerInspect>, D::Error> {
    let inspections = Vec::<Value>::deserialize(deserializer)?.into_iter();
    inspections
        .map(|json| ContainerInspect::decode(json, NEEDS).map_err(D::Error::custom))
        .collect()
}

fn to_json(container: &ContainerInspect) -> Value {
    let mut mounts = Vec::new();
    for mount in &container.mounts {
        mounts.push(json!({
            "Type": mount.kind,
            "Name": mount.name,
            "Source": mount.source,
            "Destination": mount.destination,
            "RW": mount.is_writable,
        }));
    }
    json!({"Id": container.id, "Config": {"Labels": container.config.labels}, "Mounts": mounts})
}

//! Stores a [`Project`] as Compose's own output.

use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer, de::Error as _};
use serde_json::Value;

use crate::read::project::Project;

pub(super) fn serialize<S: Serializer>(
    project: &Project,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    project.document.serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Project, D::Error> {
    Project::from_document(Value::deserialize(deserializer)?).map_err(D::Error::custom)
}

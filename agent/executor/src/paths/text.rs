//! Writes file names, which are bytes, as JSON strings.
//!
//! A name in UTF-8 stands for itself. Any other byte becomes a NUL and two hexadecimal digits, which
//! is unambiguous because no name contains a NUL. Use this module, [`list`] or [`keys`] in
//! `#[serde(with)]` for every path that can come from a directory listing.

use std::{
    ffi::OsString,
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Deserializer, Serializer, de::Error as _};

pub fn serialize<S: Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&encode(path))
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PathBuf, D::Error> {
    let text = String::deserialize(deserializer)?;
    decode(&text).ok_or_else(|| D::Error::custom(format!("invalid file name {text:?}")))
}

/// The same encoding for a collection of paths.
pub mod list {
    use std::path::PathBuf;

    use serde::{Deserialize as _, Deserializer, Serializer};

    use super::{Name, encode};

    pub fn serialize<'a, S: Serializer>(
        paths: impl IntoIterator<Item = &'a PathBuf>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(paths.into_iter().map(|path| encode(path)))
    }

    pub fn deserialize<'de, D: Deserializer<'de>, C: FromIterator<PathBuf>>(
        deserializer: D,
    ) -> Result<C, D::Error> {
        Ok(Vec::<Name>::deserialize(deserializer)?.into_iter().map(|name| name.0).collect())
    }
}

/// The same encoding for the keys of a map.
pub mod keys {
    use std::{collections::BTreeMap, path::PathBuf};

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Name, encode};

    pub fn serialize<S: Serializer, V: Serialize>(
        map: &BTreeMap<PathBuf, V>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_map(map.iter().map(|(path, value)| (encode(path), value)))
    }

    pub fn deserialize<'de, D: Deserializer<'de>, V: Deserialize<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<PathBuf, V>, D::Error> {
        let mut map = BTreeMap::new();
        for (name, value) in BTreeMap::<Name, V>::deserialize(deserializer)? {
            map.insert(name.0, value);
        }
        Ok(map)
    }
}

#[derive(Deserialize, Eq, Ord, PartialEq, PartialOrd)]
#[serde(transparent)]
struct Name(#[serde(deserialize_with = "deserialize")] PathBuf);

pub fn encode(path: &Path) -> String {
    let mut text = String::new();
    for chunk in path.as_os_str().as_bytes().utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            text.push('\0');
            text.push_str(&hex::encode([*byte]));
        }
    }
    text
}

pub(crate) fn decode(text: &str) -> Option<PathBuf> {
    let mut parts = text.split('\0');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        bytes.extend(hex::decode(part.get(..2)?).ok()?);
        bytes.extend(&part.as_bytes()[2..]);
    }
    Some(OsString::from_vec(bytes).into())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;
    use crate::paths::Paths;

    #[test]
    fn any_name_survives_json() {
        let paths = Paths::from_iter([OsStr::from_bytes(b"./caf\xe9\xff1"), OsStr::new("./café")]);

        let json = serde_json::to_string(&paths).unwrap();

        assert_eq!(json, r#"["./café","./caf\u0000e9\u0000ff1"]"#);
        assert_eq!(serde_json::from_str::<Paths>(&json).unwrap(), paths);
        // Earlier releases read the same records as plain paths.
        assert_eq!(serde_json::from_str::<Vec<PathBuf>>(&json).unwrap().len(), 2);
    }
}

//! Adds service options to the JSON form of a struct that has no fields for them. The API's structs
//! are public and cannot gain fields, so newer options are carried beside them.

use std::{
    borrow::Cow,
    fmt,
    marker::PhantomData,
    ops::{Deref, DerefMut},
};

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{
        DeserializeOwned, DeserializeSeed, Error as _, IntoDeserializer as _, MapAccess, Visitor,
        value::MapAccessDeserializer,
    },
};
use serde_json::json;

use super::{OPTIONS, Options};

/// A request or response of the API, with the options for which `T` has no field.
#[derive(Clone, Debug, Serialize)]
pub struct Extended<T> {
    #[serde(flatten)]
    pub base: T,
    #[serde(flatten)]
    pub more: Options,
}

impl<T: DeserializeOwned + Serialize> Extended<T> {
    /// Returns `base` with `options`, whether or not it has fields for them.
    pub fn new(base: T, options: Options) -> Self {
        let mut body = json!(base);
        options.0.into_iter().for_each(|(field, value)| body[field] = value);
        serde_json::from_value(body).expect("an option's values have the type of its field")
    }
}

impl<T> Deref for Extended<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.base
    }
}

impl<T> DerefMut for Extended<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.base
    }
}

impl<T: JsonSchema> JsonSchema for Extended<T> {
    fn schema_name() -> Cow<'static, str> {
        T::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let mut schema = T::json_schema(generator);
        for (option, kind) in OPTIONS.iter().filter_map(|option| Some((option, option.extension?)))
        {
            let mut field = (kind.schema)(generator);
            field.insert("description".into(), option.help.into());
            schema.ensure_object()["properties"][option.field] = field.into();
        }
        schema
    }
}

/// This is implemented by hand, because `#[serde(flatten)]` would accept unknown fields, and its
/// errors would not name the offending field.
impl<'de, T: Deserialize<'de>> Deserialize<'de> for Extended<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ExtendedVisitor(PhantomData))
    }
}

struct ExtendedVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ExtendedVisitor<T> {
    type Value = Extended<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Extended<T>, A::Error> {
        let mut fields = BaseFields { map, more: Options::default() };
        let base = T::deserialize(MapAccessDeserializer::new(&mut fields))?;
        Ok(Extended { base, more: fields.more })
    }
}

/// A map adapter that shows the base type only its own fields. It removes the newer options from
/// `map`, and collects them in `more`.
struct BaseFields<A> {
    map: A,
    more: Options,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for BaseFields<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        match self.map.next_key_seed(KeySeed(seed))? {
            None => Ok(None),
            Some(MapKey::Base(key)) => Ok(Some(key)),
            // Consume the option here, and give the base type the next key instead.
            Some(MapKey::NewerOption { field, unused_seed }) => {
                let value = self.map.next_value()?;
                if self.more.0.insert(field, value).is_some() {
                    return Err(A::Error::duplicate_field(field));
                }
                self.next_key_seed(unused_seed)
            }
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

/// A key of the JSON object.
enum MapKey<V, K> {
    /// A key of the base type, as its seed has read it.
    Base(V),
    NewerOption {
        field: &'static str,
        unused_seed: K,
    },
}

/// Reads a key with the base type's seed, unless it names a newer option.
struct KeySeed<K>(K);

impl<'de, K: DeserializeSeed<'de>> DeserializeSeed<'de> for KeySeed<K> {
    type Value = MapKey<K::Value, K>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        let key = String::deserialize(deserializer)?;
        match OPTIONS.iter().find(|option| option.extension.is_some() && option.field == key) {
            Some(option) => Ok(MapKey::NewerOption { field: option.field, unused_seed: self.0 }),
            None => self.0.deserialize(key.into_deserializer()).map(MapKey::Base),
        }
    }
}

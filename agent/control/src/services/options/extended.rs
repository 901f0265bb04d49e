//! Adds the newer service options to the JSON form of a released struct.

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

/// Implemented by hand, because `#[serde(flatten)]` would accept unknown fields, and drop the path
/// from each error.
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

/// Passes on the entries of `map`, except for the newer options, which it collects.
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
        match self.map.next_key_seed(KeySeed(seed))?.transpose() {
            Ok(key) => Ok(key),
            Err((field, seed)) => match self.more.0.insert(field, self.map.next_value()?) {
                None => self.next_key_seed(seed),
                Some(_) => Err(A::Error::duplicate_field(field)),
            },
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

/// Reads a key of the base type, or returns the field of a newer option and the unused seed.
struct KeySeed<K>(K);

impl<'de, K: DeserializeSeed<'de>> DeserializeSeed<'de> for KeySeed<K> {
    type Value = Result<K::Value, (&'static str, K)>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        let key = String::deserialize(deserializer)?;
        match OPTIONS.iter().find(|option| option.extension.is_some() && option.field == key) {
            Some(option) => Ok(Err((option.field, self.0))),
            None => self.0.deserialize(key.into_deserializer()).map(Ok),
        }
    }
}

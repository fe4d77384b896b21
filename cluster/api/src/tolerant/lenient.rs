//! A deserializer that gives each structure only the fields that it asks for.

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{IntoDeserializer, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::{Error, Map, Result, Value};

pub(crate) struct Lenient<'a>(pub &'a Value);

type Names = &'static [&'static str];

fn members<'a>(
    all: &'a Map<String, Value>,
    is_wanted: impl Fn(&str) -> bool,
) -> MapDeserializer<'a, impl Iterator<Item = (&'a str, Lenient<'a>)>, Error> {
    let all = all.iter().map(|(name, value)| (name.as_str(), Lenient(value)));
    MapDeserializer::new(all.filter(move |(name, _)| is_wanted(name)))
}

impl<'de> Deserializer<'de> for Lenient<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.0 {
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.iter().map(Lenient))),
            Value::Object(all) => visitor.visit_map(members(all, |_| true)),
            simple => simple.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value> {
        match self.0 {
            Value::Object(all) => visitor.visit_map(members(all, |name| fields.contains(&name))),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value> {
        let Value::Object(all) = self.0 else { return self.0.deserialize_enum(name, variants, visitor) };
        let known = all.keys().find(|key| variants.contains(&key.as_str()));
        let variant = members(all, |key| known.is_none_or(|known| known == key));
        visitor.visit_enum(MapAccessDeserializer::new(variant))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        seq tuple tuple_struct map identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, Error> for Lenient<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

//! Finds the keys of a struct of settings and their types, by watching what its `Deserialize` asks for.

use std::fmt;

use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, MapAccess, Visitor};

/// Tables are not followed deeper than this.
const DEPTH_MAX: usize = 4;

/// The type of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Switch,
    Number,
    Text,
    Choice(&'static [&'static str]),
    List,
    /// A table with any keys.
    Map,
    /// A table with these keys.
    Table(&'static [&'static str]),
    /// The type decides when it sees the value.
    Any,
}

impl Kind {
    pub fn allowed(self) -> String {
        match self {
            Self::Switch => "true, false".into(),
            Self::Number => "a number".into(),
            Self::Text | Self::Any => "text".into(),
            Self::Choice(names) => names.join(", "),
            Self::List => "a list".into(),
            Self::Map | Self::Table(_) => "a table".into(),
        }
    }
}

/// Returns all settings of `T` in the order of its fields, with dots between the keys of tables.
pub fn settings<T: DeserializeOwned>() -> Vec<(String, Kind)> {
    let mut found = Vec::new();
    collect::<T>(&[], &mut found);
    found
}

fn collect<T: DeserializeOwned>(path: &[&'static str], found: &mut Vec<(String, Kind)>) {
    match T::deserialize(Probe(path)).err().map_or(Kind::Any, |Found(kind)| kind) {
        Kind::Table(keys) if path.len() < DEPTH_MAX => {
            keys.iter().for_each(|key| collect::<T>(&[path, &[*key]].concat(), found));
        }
        kind => found.push((path.join("."), kind)),
    }
}

/// The result of a probe. It is an error, because only an error ends a deserialization without a value.
#[derive(Debug)]
struct Found(Kind);

impl fmt::Display for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.allowed().fmt(f)
    }
}

impl std::error::Error for Found {}

impl de::Error for Found {
    fn custom<M: fmt::Display>(_: M) -> Self {
        Self(Kind::Any)
    }
}

/// Offers tables with one key each along a path, and reports what is asked for at its end.
struct Probe<'a>(&'a [&'static str]);

macro_rules! report {
    ($($kind:ident: $($method:ident)+;)+) => {$($(
        fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Found> {
            Err(Found(Kind::$kind))
        }
    )+)+};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Found;

    report! {
        Any: deserialize_any;
        Switch: deserialize_bool;
        Number: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_i32 deserialize_i64
            deserialize_f32 deserialize_f64;
        Text: deserialize_str deserialize_string;
        List: deserialize_seq;
        Map: deserialize_map;
    }

    serde::forward_to_deserialize_any! {
        i8 i16 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Found> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Found> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Found> {
        Err(Found(Kind::Choice(names)))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Found> {
        if self.0.is_empty() { Err(Found(Kind::Table(keys))) } else { visitor.visit_map(self) }
    }
}

impl<'de> MapAccess<'de> for Probe<'_> {
    type Error = Found;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Found> {
        self.0.first().map(|key| seed.deserialize(StrDeserializer::new(key))).transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Found> {
        seed.deserialize(Probe(std::mem::take(&mut self.0).get(1..).unwrap_or_default()))
    }
}

//! Reads the fields of a body or a query, and finds out which one is wrong and what it must be.
//!
//! The errors of serde are only text. [`Wrong`] has the same facts as data.
//!
//! A value stays text until the type of the request asks for it. A tree of all values would take
//! many times as long to build as the body takes to read, and a client chooses the body.

use std::fmt::{self, Display};

use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Error, Expected, IgnoredAny, IntoDeserializer, MapAccess,
    SeqAccess, Unexpected, Visitor,
};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};
use serde_json::Value;
use serde_json::value::RawValue;

use super::error::{Failure, cut, invalid};

/// No valid list or object of a request has more parts. The longest has a range for each slot.
const PARTS_MAX: usize = lockring_core::SLOTS;

/// The fields of a JSON object or the parameters of a query, or the elements of a list, in the
/// order in which they were sent.
#[derive(Debug)]
pub(super) struct Fields<'a>(pub(super) Vec<(Name, &'a RawValue)>);

/// The name of a field, or the position of an element.
#[derive(Debug)]
pub(super) enum Name {
    Field(String),
    Element(usize),
}

/// Keeps one part more than [`PARTS_MAX`], and skips the rest.
impl<'de> Deserialize<'de> for Fields<'de> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Collect;
        impl<'de> Visitor<'de> for Collect {
            type Value = Fields<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object or a list")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut parts = Vec::new();
                while parts.len() <= PARTS_MAX {
                    match map.next_entry()? {
                        Some((name, value)) => parts.push((Name::Field(name), value)),
                        None => return Ok(Fields(parts)),
                    }
                }
                IgnoredAny.visit_map(map).map(|_| Fields(parts))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
                let mut parts = Vec::new();
                while parts.len() <= PARTS_MAX {
                    match list.next_element()? {
                        Some(value) => parts.push((Name::Element(parts.len()), value)),
                        None => return Ok(Fields(parts)),
                    }
                }
                IgnoredAny.visit_seq(list).map(|_| Fields(parts))
            }
        }
        from.deserialize_any(Collect)
    }
}

impl Fields<'_> {
    /// Reads the fields as `T`. In a query, numbers and booleans are text.
    pub(super) fn read<T: DeserializeOwned>(&self, is_query: bool) -> Result<T, Failure> {
        let read = T::deserialize(MapAccessDeserializer::new(Parts::new(self, is_query)));
        read.map_err(|wrong| self.failure(wrong))
    }

    fn failure(&self, Wrong { field, value, what }: Wrong) -> Failure {
        match what {
            What::Missing => Failure::missing(&field),
            What::Repeated => {
                let mut fields = self.0.iter();
                let first = fields.find(|(name, _)| name.to_string() == field);
                let value = first.map(|(_, value)| shown(value)).unwrap_or_default();
                Failure::invalid(&field, value, "given once")
            }
            What::Unknown(known) => {
                let detail = format!("unknown field `{}`", cut(&field));
                invalid(&field, &value, one_of(known), detail).into()
            }
            // An invalid element of a list is reported with the name of the list.
            What::MustBe(bound) => {
                let list = field
                    .strip_suffix(']')
                    .and_then(|field| field.rsplit_once('['));
                Failure::invalid(list.map_or(&field, |(list, _)| list), value, bound)
            }
        }
    }
}

impl Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(name) => f.write_str(name),
            Self::Element(nth) => write!(f, "[{nth}]"),
        }
    }
}

/// A value in an error: text without its quotes, and everything else as it was sent.
fn shown(value: &RawValue) -> String {
    serde_json::from_str(value.get()).unwrap_or_else(|_| cut(value.get()).to_owned())
}

/// An error about a field, which is named with its path, such as `locks[0].lock`.
#[derive(Debug)]
struct Wrong {
    field: String,
    /// Empty if the field is missing or repeated.
    value: String,
    what: What,
}

#[derive(Debug)]
enum What {
    Missing,
    Repeated,
    /// These fields are known.
    Unknown(&'static [&'static str]),
    MustBe(String),
}

impl Wrong {
    fn new(field: &str, what: What) -> Self {
        let field = field.to_owned();
        let value = String::new();
        Self { field, value, what }
    }

    /// The same error, seen from the object or list that contains the value.
    fn inside(mut self, name: &Name, value: &RawValue) -> Self {
        if self.field.is_empty() {
            self.value = shown(value);
        }
        let dot = if self.field.is_empty() || self.field.starts_with('[') {
            ""
        } else {
            "."
        };
        self.field = format!("{name}{dot}{}", self.field);
        self
    }
}

impl Display for Wrong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl std::error::Error for Wrong {}

impl Error for Wrong {
    /// The types of `lockring_core` report what a value must be.
    fn custom<T: Display>(error: T) -> Self {
        let error = error.to_string();
        let bound = error.strip_prefix("must be ").unwrap_or(&error);
        Self::new("", What::MustBe(bound.to_owned()))
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        // Without the names of Rust's types.
        Self::custom(match expected.to_string().as_str() {
            "u8" => "an integer between 0 and 255",
            "u16" => "an integer between 0 and 65535",
            "u32" => "an integer between 0 and 4294967295",
            "u64" => "a non-negative integer",
            other => other,
        })
    }

    fn invalid_value(unexpected: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::invalid_type(unexpected, expected)
    }

    fn unknown_variant(_: &str, expected: &'static [&'static str]) -> Self {
        Self::custom(one_of(expected))
    }

    fn unknown_field(field: &str, expected: &'static [&'static str]) -> Self {
        Self::new(field, What::Unknown(expected))
    }

    fn missing_field(field: &'static str) -> Self {
        Self::new(field, What::Missing)
    }

    fn duplicate_field(field: &'static str) -> Self {
        Self::new(field, What::Repeated)
    }
}

fn one_of(names: &[&str]) -> String {
    match names {
        [] => "omitted".to_owned(),
        names => format!("one of `{}`", names.join("`, `")),
    }
}

/// The fields of an object or the elements of a list, with their names.
///
/// It adds the name of a part to the errors about it. The part itself cannot do that, because some
/// types check their value only after they have read it.
struct Parts<'a> {
    rest: &'a [(Name, &'a RawValue)],
    is_query: bool,
}

impl<'a> Parts<'a> {
    fn new(fields: &'a Fields<'a>, is_query: bool) -> Self {
        let rest = &fields.0;
        Self { rest, is_query }
    }

    fn read<'de, T: DeserializeSeed<'de>>(&mut self, part: T) -> Result<T::Value, Wrong> {
        let (name, value) = self.rest.split_off_first().expect("a part is left");
        let is_query = self.is_query;
        let read = part.deserialize(Field { value, is_query });
        read.map_err(|wrong| wrong.inside(name, value))
    }
}

impl<'de> MapAccess<'de> for Parts<'_> {
    type Error = Wrong;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        key: K,
    ) -> Result<Option<K::Value>, Wrong> {
        let Some((name, value)) = self.rest.first() else {
            return Ok(None);
        };
        let key = key.deserialize(name.to_string().into_deserializer());
        key.map(Some).map_err(|wrong| Wrong {
            value: shown(value),
            ..wrong
        })
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, value: V) -> Result<V::Value, Wrong> {
        self.read(value)
    }
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Wrong;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        element: T,
    ) -> Result<Option<T::Value>, Wrong> {
        let exists = !self.rest.is_empty();
        exists.then(|| self.read(element)).transpose()
    }
}

/// The value of a field, or an element of a list.
struct Field<'a> {
    value: &'a RawValue,
    is_query: bool,
}

impl<'a> Field<'a> {
    /// The value is JSON, but a text can have an escape that is no character.
    fn parse<T: Deserialize<'a>>(&self) -> Result<T, Wrong> {
        serde_json::from_str(self.value.get()).map_err(|_| Wrong::custom("valid JSON"))
    }

    fn parts(&self) -> Result<Fields<'a>, Wrong> {
        let parts: Fields<'a> = self.parse()?;
        if parts.0.len() <= PARTS_MAX {
            Ok(parts)
        } else {
            Err(Wrong::custom(format!(
                "no longer than {PARTS_MAX} elements"
            )))
        }
    }

    fn text(&self) -> Option<String> {
        self.parse().ok()
    }
}

/// The numbers and booleans of a query are text.
macro_rules! from_text {
    ($($name:ident $visit:ident)+) => {$(
        fn $name<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
            match self.is_query.then(|| self.text()?.parse().ok()).flatten() {
                Some(value) => visitor.$visit(value),
                None => self.deserialize_any(visitor),
            }
        }
    )+};
}

impl<'de> Deserializer<'de> for Field<'_> {
    type Error = Wrong;

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq
        tuple tuple_struct map struct identifier ignored_any
    }

    from_text! {
        deserialize_bool visit_bool
        deserialize_u8 visit_u64
        deserialize_u16 visit_u64
        deserialize_u32 visit_u64
        deserialize_u64 visit_u64
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        match self.value.get().as_bytes().first() {
            Some(b'[') => visitor.visit_seq(Parts::new(&self.parts()?, self.is_query)),
            Some(b'{') => visitor.visit_map(Parts::new(&self.parts()?, self.is_query)),
            Some(b'-' | b'0'..=b'9') => match self.parse() {
                Ok(number) => visitor.visit_u64(number),
                Err(_) => visitor.visit_f64(self.parse().unwrap_or(f64::NAN)),
            },
            Some(b'"') => visitor.visit_str(&self.parse::<String>()?),
            Some(b'n') => visitor.visit_unit(),
            _ => visitor.visit_bool(self.parse()?),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        match self.value.get() {
            "null" => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        // Only serde_json itself can create a `RawValue`. Every value is valid as one, and only
        // errors are of interest here, so null takes its place.
        if name.starts_with("$serde_json") {
            let read = Value::Null.deserialize_newtype_struct(name, visitor);
            read.map_err(Wrong::custom)
        } else {
            visitor.visit_newtype_struct(self)
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        visitor.visit_enum(StrDeserializer::new(&self.text().unwrap_or_default()))
    }
}

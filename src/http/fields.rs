//! A serde deserializer for request bodies and queries that reports which field is invalid and why.
//!
//! serde's usual errors are plain strings. [`FieldError`] contains the same information as
//! structured data, which the API returns in separate fields.
//!
//! Values are parsed lazily, when the request type asks for them. Building a tree of all values
//! would take many times as long as scanning the body, and a malicious client could exploit that
//! cost.

use std::fmt::{self, Display};

use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Error, Expected, IgnoredAny, IntoDeserializer, MapAccess,
    SeqAccess, Unexpected, Visitor,
};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};
use serde_json::Value;
use serde_json::value::RawValue;

use super::error::{ApiError, invalid, is_checkpoint, truncate};

/// The maximum number of entries in any list or object of a valid request. The longest valid list
/// contains one range for each slot of a ring.
const ENTRIES_MAX: usize = lockring_core::SLOTS;

/// A sequence of named values that have not been parsed yet, in the order in which they were sent.
///
/// This type represents three things: the fields of a JSON object, the parameters of a query, and
/// the elements of a JSON list. An element is named after its position.
#[derive(Debug)]
pub(super) struct Fields<'a>(pub(super) Vec<(Name, &'a RawValue)>);

/// The name of a field, or the position of an element.
#[derive(Debug)]
pub(super) enum Name {
    Field(String),
    Element(usize),
}

/// The part of a request that contains the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Body,
    Query,
}

/// Collects up to [`ENTRIES_MAX`] + 1 entries and skips the rest. The extra entry lets the caller
/// detect that the limit was exceeded.
impl<'de> Deserialize<'de> for Fields<'de> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Collect;
        impl<'de> Visitor<'de> for Collect {
            type Value = Fields<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object or a list")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut entries = Vec::new();
                while entries.len() <= ENTRIES_MAX {
                    match map.next_entry()? {
                        Some((name, value)) => entries.push((Name::Field(name), value)),
                        None => return Ok(Fields(entries)),
                    }
                }
                IgnoredAny.visit_map(map).map(|_| Fields(entries))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
                let mut entries = Vec::new();
                while entries.len() <= ENTRIES_MAX {
                    match list.next_element()? {
                        Some(value) => entries.push((Name::Element(entries.len()), value)),
                        None => return Ok(Fields(entries)),
                    }
                }
                IgnoredAny.visit_seq(list).map(|_| Fields(entries))
            }
        }
        from.deserialize_any(Collect)
    }
}

impl Fields<'_> {
    /// Deserializes the fields into `T`. For a query, numbers and booleans are parsed from strings.
    pub(super) fn read<T: DeserializeOwned>(&self, source: Source) -> Result<T, ApiError> {
        T::deserialize(MapAccessDeserializer::new(Entries::new(self, source)))
            .map_err(|error| self.to_api_error(error))
    }

    fn to_api_error(&self, FieldError { field, value, kind }: FieldError) -> ApiError {
        match kind {
            ErrorKind::Missing => ApiError::missing(&field),
            ErrorKind::Repeated => {
                let value = self
                    .0
                    .iter()
                    .find(|(name, _)| name.to_string() == field)
                    .map(|(_, value)| display_value(value))
                    .unwrap_or_default();
                ApiError::invalid(&field, value, "given once")
            }
            ErrorKind::Unknown(known) => {
                let detail = format!(
                    "unknown field `{}`; if it belongs to a newer version of lockring, finish the \
                     upgrade of all nodes first",
                    truncate(&field)
                );
                let value = if is_checkpoint(&field) { "" } else { &value };
                invalid(&field, value, one_of(known), detail).into()
            }
            // An invalid element of a list is reported with the name of the list. For example,
            // `sessions[2]` becomes `sessions`.
            ErrorKind::MustBe(bound) => {
                let list = field
                    .strip_suffix(']')
                    .and_then(|field| field.rsplit_once('['));
                ApiError::invalid(list.map_or(&field, |(list, _)| list), value, bound)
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

/// Formats a value for an error message. A string is shown without its quotes, and any other value
/// as truncated JSON.
fn display_value(value: &RawValue) -> String {
    serde_json::from_str(value.get()).unwrap_or_else(|_| truncate(value.get()).to_owned())
}

/// An error in one field. `field` is the path to the field, such as `locks[0].lock`.
#[derive(Debug)]
struct FieldError {
    field: String,
    /// Empty if the field is missing or repeated.
    value: String,
    kind: ErrorKind,
}

#[derive(Debug)]
enum ErrorKind {
    Missing,
    Repeated,
    /// The field is unknown. Contains the names of the valid fields.
    Unknown(&'static [&'static str]),
    MustBe(String),
}

impl FieldError {
    fn new(field: &str, kind: ErrorKind) -> Self {
        let field = field.to_owned();
        let value = String::new();
        Self { field, value, kind }
    }

    /// Prepends `name` to the error's field path, as the error propagates to the enclosing object
    /// or list.
    fn nested_in(mut self, name: &Name, value: &RawValue) -> Self {
        if self.field.is_empty() {
            self.value = display_value(value);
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

impl Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl std::error::Error for FieldError {}

impl Error for FieldError {
    /// Treats the message as the requirement that the value violates. The types in `lockring_core`
    /// phrase their errors as "must be …".
    fn custom<T: Display>(error: T) -> Self {
        let error = error.to_string();
        let bound = error.strip_prefix("must be ").unwrap_or(&error);
        Self::new("", ErrorKind::MustBe(bound.to_owned()))
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        // Replace Rust type names with descriptions that make sense to API users.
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
        Self::new(field, ErrorKind::Unknown(expected))
    }

    fn missing_field(field: &'static str) -> Self {
        Self::new(field, ErrorKind::Missing)
    }

    fn duplicate_field(field: &'static str) -> Self {
        Self::new(field, ErrorKind::Repeated)
    }
}

fn one_of(names: &[&str]) -> String {
    match names {
        [] => "omitted".to_owned(),
        names => format!("one of `{}`", names.join("`, `")),
    }
}

/// Gives serde access to the fields of an object or the elements of a list.
///
/// This type adds an entry's name to any error in that entry. The entry's own deserializer,
/// [`Field`], cannot add the name, because some types validate their value only after that
/// deserializer has returned.
struct Entries<'a> {
    rest: &'a [(Name, &'a RawValue)],
    source: Source,
}

impl<'a> Entries<'a> {
    fn new(fields: &'a Fields<'a>, source: Source) -> Self {
        let rest = &fields.0;
        Self { rest, source }
    }

    fn read<'de, T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, FieldError> {
        let (name, value) = self.rest.split_off_first().expect("a part is left");
        let source = self.source;
        seed.deserialize(Field { value, source })
            .map_err(|error| error.nested_in(name, value))
    }
}

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = FieldError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        key: K,
    ) -> Result<Option<K::Value>, FieldError> {
        let Some((name, value)) = self.rest.first() else {
            return Ok(None);
        };
        key.deserialize(name.to_string().into_deserializer())
            .map(Some)
            .map_err(|error| FieldError {
                value: display_value(value),
                ..error
            })
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        value: V,
    ) -> Result<V::Value, FieldError> {
        self.read(value)
    }
}

impl<'de> SeqAccess<'de> for Entries<'_> {
    type Error = FieldError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        element: T,
    ) -> Result<Option<T::Value>, FieldError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        self.read(element).map(Some)
    }
}

/// The value of a field, or an element of a list.
struct Field<'a> {
    value: &'a RawValue,
    source: Source,
}

impl<'a> Field<'a> {
    /// Parses the raw value. This can fail even though the JSON syntax has already been checked,
    /// because a string can contain an unpaired surrogate.
    fn parse<T: Deserialize<'a>>(&self) -> Result<T, FieldError> {
        serde_json::from_str(self.value.get()).map_err(|_| FieldError::custom("valid JSON"))
    }

    fn entries(&self) -> Result<Fields<'a>, FieldError> {
        let entries: Fields<'a> = self.parse()?;
        if entries.0.len() > ENTRIES_MAX {
            return Err(FieldError::custom(format!(
                "no longer than {ENTRIES_MAX} elements"
            )));
        }
        Ok(entries)
    }

    fn text(&self) -> Option<String> {
        self.parse().ok()
    }
}

/// Implements the `deserialize_*` methods for numbers and booleans. In a query, these values arrive
/// as strings and must be parsed.
macro_rules! from_text {
    ($($name:ident $visit:ident)+) => {$(
        fn $name<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FieldError> {
            if self.source == Source::Query
                && let Some(text) = self.text()
                && let Ok(value) = text.parse()
            {
                return visitor.$visit(value);
            }
            self.deserialize_any(visitor)
        }
    )+};
}

impl<'de> Deserializer<'de> for Field<'_> {
    type Error = FieldError;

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

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FieldError> {
        // The value is valid JSON, so its first byte determines its type.
        match self.value.get().as_bytes().first() {
            Some(b'[') => visitor.visit_seq(Entries::new(&self.entries()?, self.source)),
            Some(b'{') => visitor.visit_map(Entries::new(&self.entries()?, self.source)),
            // No request field is signed or fractional. Any number other than a `u64` is passed on
            // as a float, so that the visitor rejects it and reports what it expects.
            Some(b'-' | b'0'..=b'9') => match self.parse() {
                Ok(number) => visitor.visit_u64(number),
                Err(_) => visitor.visit_f64(self.parse().unwrap_or(f64::NAN)),
            },
            Some(b'"') => visitor.visit_str(&self.parse::<String>()?),
            Some(b'n') => visitor.visit_unit(),
            _ => visitor.visit_bool(self.parse()?),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FieldError> {
        match self.value.get() {
            "null" => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, FieldError> {
        // Only serde_json's own deserializers can create a `RawValue`, so substitute null. Any JSON
        // value is a valid `RawValue`, and a body goes through this deserializer only to find
        // errors, so the substitution is harmless.
        if name.starts_with("$serde_json") {
            Value::Null
                .deserialize_newtype_struct(name, visitor)
                .map_err(FieldError::custom)
        } else {
            visitor.visit_newtype_struct(self)
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, FieldError> {
        // A value that is not a string becomes "", which is reported as an unknown variant.
        visitor.visit_enum(StrDeserializer::new(&self.text().unwrap_or_default()))
    }
}

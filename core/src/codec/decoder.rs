//! The serde deserializer. It decodes containers itself, and leaves primitive values to postcard.

use postcard::de_flavors::Slice;
use serde::de::value::U32Deserializer;
use serde::de::{DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::{Error, ZERO};
use crate::level;

type Result<T> = core::result::Result<T, Error>;

/// Reads values from a slice.
pub(super) struct Decoder<'de> {
    input: postcard::Deserializer<'de, Slice<'de>>,
}

impl<'de> Decoder<'de> {
    #[inline]
    pub(super) fn new(bytes: &'de [u8]) -> Self {
        let input = postcard::Deserializer::from_bytes(bytes);
        Self { input }
    }

    /// Returns the bytes that have not been read.
    pub(super) fn rest(self) -> Result<&'de [u8]> {
        self.input.finalize().map_err(|_| Error::Malformed)
    }

    #[inline]
    fn primitive<T: Deserialize<'de>>(&mut self) -> Result<T> {
        T::deserialize(&mut self.input).map_err(|_| Error::Malformed)
    }

    #[inline]
    fn elements(&mut self, left: usize) -> Elements<'_, 'de> {
        let decoder = self;
        Elements { decoder, left }
    }

    #[inline]
    fn fields<V: Visitor<'de>>(
        &mut self,
        of: &str,
        names: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        let count: u8 = self.primitive()?;
        let mut written = names.iter().take(count.into());
        if written.any(|name| level::is_unknown(of, name)) {
            return Err(Error::UnknownField);
        }
        let mut fields = Fields(self.elements(count.into()));
        let value = visitor.visit_seq(&mut fields)?;
        if fields.0.left > 0 {
            return Err(Error::UnknownField);
        }
        Ok(value)
    }
}

macro_rules! primitives {
    ($($method:ident => $visit:ident,)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            visitor.$visit(self.primitive()?)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    primitives! {
        deserialize_bool => visit_bool, deserialize_char => visit_char,
        deserialize_u8 => visit_u8, deserialize_i8 => visit_i8,
        deserialize_u16 => visit_u16, deserialize_i16 => visit_i16,
        deserialize_u32 => visit_u32, deserialize_i32 => visit_i32,
        deserialize_u64 => visit_u64, deserialize_i64 => visit_i64,
        deserialize_u128 => visit_u128, deserialize_i128 => visit_i128,
        deserialize_f32 => visit_f32, deserialize_f64 => visit_f64,
        deserialize_str => visit_borrowed_str, deserialize_string => visit_borrowed_str,
        deserialize_bytes => visit_borrowed_bytes, deserialize_byte_buf => visit_borrowed_bytes,
    }

    serde::forward_to_deserialize_any!(identifier ignored_any);

    fn is_human_readable(&self) -> bool {
        false
    }

    /// Fails, because the encoding does not describe its types.
    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value> {
        Err(Error::Malformed)
    }

    #[inline]
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.primitive()? {
            visitor.visit_some(self)
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }

    #[inline]
    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let length = self.primitive()?;
        visitor.visit_seq(self.elements(length))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let length = self.primitive()?;
        visitor.visit_map(self.elements(length))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(self.elements(length))
    }

    fn deserialize_tuple_struct<V>(self, _: &str, length: usize, visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        visitor.visit_seq(self.elements(length))
    }

    #[inline]
    fn deserialize_struct<V>(self, name: &str, fields: &[&str], visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        self.fields(name, fields, visitor)
    }

    fn deserialize_enum<V>(self, of: &str, variants: &[&str], visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        let index: u32 = self.primitive()?;
        // Check the index here, because `#[serde(other)]` would accept an unknown variant.
        let name = variants.get(index as usize);
        let Some(name) = name.filter(|name| !level::is_unknown(of, name)) else {
            return Err(Error::UnknownVariant);
        };
        visitor.visit_enum(Variant {
            decoder: self,
            index,
            name,
        })
    }
}

/// The elements of a list or a tuple, or the entries of a map.
struct Elements<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    left: usize,
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    /// A corrupt length cannot cause a large allocation, because serde reserves at most 1 MiB.
    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.decoder)
    }
}

/// The fields of a struct: those that were written, followed by as many zeros as needed.
struct Fields<'a, 'de>(Elements<'a, 'de>);

impl<'de> SeqAccess<'de> for Fields<'_, 'de> {
    type Error = Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.0.left == 0 {
            return seed.deserialize(&mut Decoder::new(ZERO)).map(Some);
        }
        self.0.next_element_seed(seed)
    }
}

/// An enum variant whose index has been read.
struct Variant<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    index: u32,
    name: &'a str,
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        Ok((seed.deserialize(U32Deserializer::new(self.index))?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self.decoder)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(self.decoder.elements(length))
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &[&str], visitor: V) -> Result<V::Value> {
        self.decoder.fields(self.name, fields, visitor)
    }
}

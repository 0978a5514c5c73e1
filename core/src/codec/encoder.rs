//! The serde serializer. It encodes containers itself, and leaves primitive values to postcard.

use alloc::vec::Vec;
use core::convert::Infallible;

use postcard::ser_flavors::Flavor;
use serde::{Serialize, Serializer, ser};

use super::ZERO;

type Error = postcard::SerializerError<Infallible, Infallible>;
type Result<T, E = Error> = core::result::Result<T, E>;

/// Appends values to `bytes`.
pub(super) struct Encoder<'a> {
    pub(super) bytes: &'a mut Vec<u8>,
}

impl<'a> Encoder<'a> {
    #[inline]
    fn primitive(&mut self, value: &(impl Serialize + ?Sized)) -> Result<()> {
        postcard::serialize_with_flavor(value, Append(self.bytes))
    }

    /// Writes the number that precedes the contents of a container: its length, or the index of an
    /// enum variant.
    #[inline]
    fn prefix(&mut self, number: impl Serialize) -> Result<&mut Self> {
        self.primitive(&number)?;
        Ok(self)
    }

    #[inline]
    fn start_struct(&mut self) -> Fields<'_, 'a> {
        let count_at = self.bytes.len();
        self.bytes.push(0);
        Fields {
            count_at,
            written: 0,
            end: self.bytes.len(),
            encoder: self,
        }
    }
}

/// Lets postcard append to a vector that it does not own.
struct Append<'a>(&'a mut Vec<u8>);

impl Flavor for Append<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        // Most numbers have one byte, which is not worth a call to `memcpy`.
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    #[inline]
    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

macro_rules! primitives {
    ($($method:ident($type:ty),)*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Result<()> {
            self.primitive(&value)
        }
    )*};
}

#[allow(
    clippy::disallowed_types,
    reason = "the trait requires methods for floats"
)]
impl<'e, 'a> Serializer for &'e mut Encoder<'a> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Fields<'e, 'a>;
    type SerializeStructVariant = Fields<'e, 'a>;

    primitives! {
        serialize_bool(bool), serialize_char(char), serialize_str(&str),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64),
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64),
        serialize_u128(u128), serialize_i128(i128), serialize_f32(f32), serialize_f64(f64),
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }

    #[inline]
    fn serialize_bytes(self, value: &[u8]) -> Result<()> {
        self.prefix(value.len())?.bytes.extend_from_slice(value);
        Ok(())
    }

    #[inline]
    fn serialize_none(self) -> Result<()> {
        self.primitive(&false)
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        value.serialize(self.prefix(true)?)
    }

    #[inline]
    fn serialize_unit(self) -> Result<()> {
        Ok(())
    }

    #[inline]
    fn serialize_unit_struct(self, _: &str) -> Result<()> {
        Ok(())
    }

    #[inline]
    fn serialize_unit_variant(self, _: &str, index: u32, _: &str) -> Result<()> {
        self.primitive(&index)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result<()> {
        value.serialize(self)
    }

    #[inline]
    fn serialize_newtype_variant<T>(self, _: &str, index: u32, _: &str, value: &T) -> Result<()>
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self.prefix(index)?)
    }

    #[inline]
    fn serialize_seq(self, length: Option<usize>) -> Result<Self> {
        self.prefix(length.ok_or(Error::SeqLengthUnknown)?)
    }

    #[inline]
    fn serialize_map(self, length: Option<usize>) -> Result<Self> {
        self.serialize_seq(length)
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_variant(self, _: &str, index: u32, _: &str, _: usize) -> Result<Self> {
        self.prefix(index)
    }

    #[inline]
    fn serialize_struct(self, _: &str, _: usize) -> Result<Fields<'e, 'a>> {
        Ok(self.start_struct())
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        _: &str,
        index: u32,
        _: &str,
        _: usize,
    ) -> Result<Fields<'e, 'a>> {
        Ok(self.prefix(index)?.start_struct())
    }
}

/// Implements the traits for containers whose elements simply follow each other.
macro_rules! sequences {
    ($($trait:ident { $($method:ident),* })*) => {$(
        impl ser::$trait for &mut Encoder<'_> {
            type Ok = ();
            type Error = Error;

            $(#[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
                value.serialize(&mut **self)
            })*

            #[inline]
            fn end(self) -> Result<()> {
                Ok(())
            }
        }
    )*};
}

sequences! {
    SerializeSeq { serialize_element }
    SerializeTuple { serialize_element }
    SerializeTupleStruct { serialize_field }
    SerializeTupleVariant { serialize_field }
    SerializeMap { serialize_key, serialize_value }
}

/// Writes the fields of a struct, and then removes the trailing fields that are zero.
pub(super) struct Fields<'e, 'a> {
    encoder: &'e mut Encoder<'a>,
    /// The offset of the field count.
    count_at: usize,
    /// The number of fields so far, including those that are zero.
    written: u8,
    /// The offset after the last field that is not zero.
    end: usize,
}

impl Fields<'_, '_> {
    #[inline]
    fn write(&mut self, value: &(impl Serialize + ?Sized)) -> Result<()> {
        let start = self.encoder.bytes.len();
        value.serialize(&mut *self.encoder)?;
        let too_many = || <Error as ser::Error>::custom("too many fields");
        self.written = self.written.checked_add(1).ok_or_else(too_many)?;

        let bytes = &mut *self.encoder.bytes;
        if bytes[start..] != *ZERO {
            bytes[self.count_at] = self.written;
            self.end = bytes.len();
        }
        Ok(())
    }
}

macro_rules! structs {
    ($($trait:ident),*) => {$(
        impl ser::$trait for Fields<'_, '_> {
            type Ok = ();
            type Error = Error;

            #[inline]
            fn serialize_field<T: Serialize + ?Sized>(&mut self, _: &str, value: &T) -> Result<()> {
                self.write(value)
            }

            #[inline]
            fn skip_field(&mut self, _: &str) -> Result<()> {
                self.write(&0_u8)
            }

            #[inline]
            fn end(self) -> Result<()> {
                self.encoder.bytes.truncate(self.end);
                Ok(())
            }
        }
    )*};
}

structs!(SerializeStruct, SerializeStructVariant);

//! Converts a value from plain [postcard](https://postcard.jamesmunns.com/wire-format), the
//! encoding of format 5, to the encoding of [`lockring_core::codec`].
//!
//! The two encodings differ only in how they write a struct. Neither describes its types, so the
//! conversion is guided by a [`Shape`].

use std::io;

/// The layout of a type.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    /// An unsigned integer, a `bool`, or an enum whose variants have no data.
    Number,
    Text,
    Optional(&'static Self),
    /// A sequence, or a map as a sequence of pairs.
    List(&'static Self),
    Tuple(&'static [Self]),
    Struct(&'static [Self]),
    /// The data of each variant.
    Enum(&'static [Self]),
    /// A type that needs more than a new encoding.
    Custom(fn(&mut Converter<'_>) -> io::Result<()>),
}

/// The data of a variant that has none.
pub(super) const UNIT: Shape = Shape::Tuple(&[]);

/// Reads values in format 5, and writes them in format 6.
#[derive(Debug)]
pub(super) struct Converter<'a> {
    /// The bytes that have not been read yet.
    pub(super) input: &'a [u8],
    pub(super) output: Vec<u8>,
}

impl<'a> Converter<'a> {
    pub(super) const fn new(input: &'a [u8]) -> Self {
        let output = Vec::new();
        Self { input, output }
    }

    /// Converts one value.
    pub(super) fn convert(&mut self, shape: Shape) -> io::Result<()> {
        match shape {
            Shape::Number => self.copy_number().map(drop),
            Shape::Text => {
                let text: &str = self.read()?;
                self.write(&text);
                Ok(())
            }
            Shape::Optional(value) => self.convert_variant(&[UNIT, *value]),
            Shape::List(element) => {
                (0..self.copy_number()?).try_for_each(|_| self.convert(*element))
            }
            Shape::Tuple(elements) => elements.iter().try_for_each(|it| self.convert(*it)),
            Shape::Struct(fields) => self.convert_struct(fields),
            Shape::Enum(variants) => self.convert_variant(variants),
            Shape::Custom(convert) => convert(self),
        }
    }

    /// Returns the output. Fails unless all of the input has been read.
    pub(super) fn finish(self) -> io::Result<Vec<u8>> {
        if !self.input.is_empty() {
            return Err(invalid("unexpected data after the end of a value"));
        }
        Ok(self.output)
    }

    /// Reads a value without writing it.
    pub(super) fn read<T: serde::Deserialize<'a>>(&mut self) -> io::Result<T> {
        let (value, rest) = postcard::take_from_bytes(self.input).map_err(invalid)?;
        self.input = rest;
        Ok(value)
    }

    pub(super) fn write(&mut self, value: &impl serde::Serialize) {
        lockring_core::codec::append(&mut self.output, value);
    }

    fn copy_number(&mut self) -> io::Result<u128> {
        let number = self.read()?;
        self.write(&number);
        Ok(number)
    }

    fn convert_variant(&mut self, variants: &[Shape]) -> io::Result<()> {
        let index = usize::try_from(self.copy_number()?).ok();
        let variant = index.and_then(|index| variants.get(index));
        self.convert(*variant.ok_or_else(|| invalid("unknown variant"))?)
    }

    /// Writes the number of fields, and then the fields up to the last one that is not zero.
    fn convert_struct(&mut self, fields: &[Shape]) -> io::Result<()> {
        let count_at = self.output.len();
        self.output.push(0);
        let mut end = self.output.len();
        for (count, field) in (1..).zip(fields) {
            let start = self.output.len();
            self.convert(*field)?;
            if self.output[start..] != [0] {
                self.output[count_at] = count;
                end = self.output.len();
            }
        }
        self.output.truncate(end);
        Ok(())
    }
}

pub(super) fn invalid(why: impl std::fmt::Display) -> io::Error {
    let message = format!("invalid data in log format 5: {why}");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

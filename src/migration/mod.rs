//! Converts data in log format 5 to format 6, for the commands that read backups and stopped nodes.
//! A running node never uses this module.
//!
//! The conversion is from bytes to bytes, and does not involve the types of the state machine. Its
//! result is what version 0.1.0-rc.2 would have written, which every later version can read, so
//! this module does not change when those types do.
//!
//! The functions that convert bytes return data in any other format unchanged.

mod shape;
mod layouts;
mod history;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::io;

pub(crate) use history::convert_history;
use shape::{Converter, Shape};

/// The first byte of a log record and of a snapshot's metadata, in format 5 and in format 6.
const OLD_VERSION: u8 = 5;
const NEW_VERSION: u8 = 6;
/// The first bytes of a state machine. Its version number is one above that of the log.
const OLD_STATE: &[u8] = b"lockring\x06\x00";
const NEW_STATE: &[u8] = b"lockring\x07\x00";

/// The header of a state machine in format 5. Postcard encodes a struct like a tuple.
type OldHeader = (
    (u8, u64, u64, [u64; 3]),
    Vec<(u64, [u64; 4])>,
    [u64; 3],
    RowCounts,
);
/// The number of rows in each of [`layouts::TABLES`].
type RowCounts = [u64; 6];

/// Converts the record of an entry in the Raft log.
pub(crate) fn log_entry(record: &[u8]) -> io::Result<Cow<'_, [u8]>> {
    convert_versioned(record, layouts::LOG_ENTRY)
}

/// Converts the metadata of a snapshot file.
pub(crate) fn snapshot_meta(meta: &[u8]) -> io::Result<Cow<'_, [u8]>> {
    convert_versioned(meta, layouts::SNAPSHOT_META)
}

/// Converts the header of a state machine. Any rows that follow the header are dropped.
pub(crate) fn state_header(start: &[u8]) -> io::Result<Cow<'_, [u8]>> {
    Ok(match start.strip_prefix(OLD_STATE) {
        Some(old) => convert_header(old)?.output.into(),
        None => start.into(),
    })
}

/// Converts a whole state machine.
pub(crate) fn state(bytes: Vec<u8>) -> io::Result<Vec<u8>> {
    let Some(old) = bytes.strip_prefix(OLD_STATE) else {
        return Ok(bytes);
    };
    let (.., row_counts): OldHeader = Converter::new(old).read()?;
    let mut converter = convert_header(old)?;
    for (count, row) in row_counts.into_iter().zip(layouts::TABLES) {
        (0..count).try_for_each(|_| converter.convert(row))?;
    }
    converter.finish()
}

fn convert_header(old: &[u8]) -> io::Result<Converter<'_>> {
    let mut converter = Converter::new(old);
    converter.output.extend(NEW_STATE);
    converter.convert(layouts::HEADER)?;
    Ok(converter)
}

fn convert_versioned(bytes: &[u8], shape: Shape) -> io::Result<Cow<'_, [u8]>> {
    let Some(old) = bytes.strip_prefix(&[OLD_VERSION]) else {
        return Ok(bytes.into());
    };
    let mut converter = Converter::new(old);
    converter.output.push(NEW_VERSION);
    converter.convert(shape)?;
    Ok(converter.finish()?.into())
}

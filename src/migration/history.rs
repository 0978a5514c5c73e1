//! Converts the event history. Both formats have the keys that `storage::history` describes.

use std::io;
use std::path::Path;

use super::shape::{Converter, invalid};
use super::{NEW_VERSION, OLD_VERSION, layouts};
use crate::storage::history::copy_all;

/// The bytes at the start of a row that contain the key of the previous row.
const PREVIOUS_BYTES: usize = 8;

/// Writes the history in `from` to the new directory `to`, in format 6, and makes it durable.
pub(crate) fn convert_history(from: &Path, to: &Path) -> io::Result<()> {
    // sled writes to every database that it opens, so it gets a copy.
    let copy = to.with_extension("old");
    copy_all(from, &copy)?;
    // sled reports some corruption with a panic.
    std::panic::catch_unwind(|| convert_database(&copy, to))
        .unwrap_or_else(|_| Err(invalid("the database is corrupt")))?;
    std::fs::remove_dir_all(copy)?;
    // sled does not sync the files in which it stores large pages.
    let directory = std::fs::File::open(to)?;
    #[cfg(target_os = "linux")]
    rustix::fs::syncfs(&directory)?;
    #[cfg(not(target_os = "linux"))]
    rustix::fs::sync();
    directory.sync_all()
}

fn convert_database(from: &Path, to: &Path) -> io::Result<()> {
    let open = |dir| {
        let config = sled::Config::new().path(dir).flush_every_ms(None);
        config.cache_capacity(16 << 20).open()
    };
    let old = open(from)?;
    let new = open(to)?;
    for entry in old.iter() {
        let (key, value) = entry?;
        let converted = match &*key {
            b"mformat" if value == [OLD_VERSION] => vec![NEW_VERSION],
            b"mformat" => return Err(invalid("the history has a different format")),
            b"mgaps" => {
                let mut gaps = Converter::new(&value);
                gaps.convert(layouts::GAPS)?;
                gaps.finish()?
            }
            [b'r', ..] => convert_row(&value)?,
            _ => value.to_vec(),
        };
        new.insert(key, converted)?;
    }
    new.flush()?;
    Ok(())
}

fn convert_row(row: &[u8]) -> io::Result<Vec<u8>> {
    let short = || invalid("a row of the history is truncated");
    let (previous, rest) = row.split_at_checked(PREVIOUS_BYTES).ok_or_else(short)?;
    let (length, compressed) = rest.split_first_chunk().ok_or_else(short)?;
    let length = u32::from_be_bytes(*length) as usize;
    let old = lz4_flex::block::decompress(compressed, length).map_err(invalid)?;

    let mut events = Converter::new(&old);
    while !events.input.is_empty() {
        events.convert(layouts::EVENT)?;
    }
    let new = events.output;
    let length = u32::try_from(new.len()).map_err(invalid)?.to_be_bytes();
    Ok([previous, &length, &lz4_flex::block::compress(&new)].concat())
}

//! Reads the whole log when it is opened. Fails if any record is corrupt.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::record::{self, HEAD_BYTES, Record};
use super::segment::{self, HEADER_BYTES, Header, Name, Segment};
use super::tail::{self, Tail};
use super::view::{Location, Locations};
use super::{Recovered, WalError};
use crate::storage::disk::{self, Disk};

/// The contents of the log.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pub(super) recovered: Recovered,
    pub(super) locations: Locations,
    pub(super) segments: Vec<Arc<Segment>>,
    /// The highest index in each segment, even if that entry was deleted later.
    pub(super) highest: Vec<Option<u64>>,
    pub(super) next_batch: u64,
    /// Where the last complete batch of the last segment begins. 0 if there is only a header.
    pub(super) last_batch_start: u64,
    /// Where the last complete batch of the last segment ends.
    pub(super) end: u64,
    /// The length of the last segment.
    pub(super) length: u64,
    /// Whether an incomplete batch follows. Then nothing more may be written to this segment.
    pub(super) torn: bool,
    /// The entries before this index were deleted. If the first remaining entry has a higher index,
    /// entries are missing.
    first_index_max: u64,
}

/// The log of a stopped node. It is read without changing any file.
#[derive(Debug)]
pub struct ReadOnlyLog(Replay);

impl ReadOnlyLog {
    /// Reads the log in a directory.
    ///
    /// # Errors
    /// There is no log, the disk failed, or the log is corrupt.
    pub fn open(disk: &dyn Disk, dir: &Path) -> Result<Self, WalError> {
        let replay = replay(disk, dir)?;
        if replay.segments.is_empty() {
            return Err(WalError::io("no log in", dir)(
                io::ErrorKind::NotFound.into(),
            ));
        }
        Ok(Self(replay))
    }

    /// The range of the indexes. If it is empty, its end is the index of the next entry.
    #[must_use]
    pub fn entries(&self) -> Range<u64> {
        self.0.recovered.entries.clone()
    }

    /// Reads an entry.
    ///
    /// # Errors
    /// It is not in the log, or its file is unreadable or corrupt.
    pub fn read(&self, index: u64) -> io::Result<Bytes> {
        let location = self.0.locations.get(index);
        let location = location.ok_or(io::ErrorKind::NotFound)?;
        let mut segments = self.0.segments.iter();
        let segment = segments.find(|segment| segment.number == location.segment);
        let segment = segment.ok_or(io::ErrorKind::NotFound)?;
        Ok(read_entries(segment, index, &[location])?.remove(0))
    }
}

/// Deletes unfinished files.
pub(super) fn remove_unfinished(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    for name in disk.list(dir).map_err(WalError::io("listing", dir))? {
        if segment::parse_name(&name) == Name::Unfinished {
            let path = dir.join(name);
            disk.remove(&path)
                .map_err(WalError::io("removing", &path))?;
        }
    }
    Ok(())
}

/// Opens the segments in a directory.
fn open_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<Arc<Segment>>, WalError> {
    let mut segments: Vec<Arc<Segment>> = Vec::new();
    for name in disk.list(dir).map_err(WalError::io("listing", dir))? {
        let path = dir.join(&name);
        match segment::parse_name(&name) {
            Name::Foreign | Name::Unfinished => {}
            Name::Segment(number) => {
                let previous = segments.last().map(|segment| segment.number);
                if previous.is_some_and(|previous| previous + 1 != number) {
                    let what = "the previous segment is missing";
                    return Err(WalError::Corrupt {
                        file: path,
                        offset: 0,
                        what,
                    });
                }
                let file = disk.open(&path).map_err(WalError::io("opening", &path))?;
                segments.push(Arc::new(Segment { number, path, file }));
            }
        }
    }
    Ok(segments)
}

/// Reads the whole log.
pub(super) fn replay(disk: &dyn Disk, dir: &Path) -> Result<Replay, WalError> {
    let segments = open_segments(disk, dir)?;
    let headers = segments
        .iter()
        .map(|segment| segment.header())
        .collect::<Result<Vec<Header>, _>>()?;

    let mut replay = Replay {
        next_batch: 1,
        ..Replay::default()
    };
    for (nth, segment) in segments.iter().enumerate() {
        let header = headers[nth];
        if nth == 0 {
            replay.next_batch = header.first_batch;
        } else if header.first_batch != replay.next_batch {
            let what = "its first batch does not follow the previous segment";
            return Err(WalError::Corrupt {
                file: segment.path.clone(),
                // Where the header contains the number of the first batch.
                offset: 24,
                what,
            });
        }
        let end = headers.get(nth + 1).map(|next| next.previous_end);
        replay.scan(segment, header.filled, end)?;
    }

    replay.segments = segments;
    replay.finish()?;
    Ok(replay)
}

impl Replay {
    /// Reads one segment. `end` is where its last batch ends, or `None` for the last segment.
    fn scan(&mut self, segment: &Segment, filled: u64, end: Option<u64>) -> Result<(), WalError> {
        let reading = WalError::io("reading", &segment.path);
        let bytes = Bytes::from(disk::read_all(&*segment.file).map_err(reading)?);
        let corrupt = |offset: usize, what| {
            Err(WalError::Corrupt {
                file: segment.path.clone(),
                offset: offset as u64,
                what,
            })
        };

        if (bytes.len() as u64) < filled {
            return corrupt(bytes.len(), "it is shorter than when it was created");
        }
        let limit = match end {
            None => bytes.len(),
            Some(end) if (HEADER_BYTES as u64..=bytes.len() as u64).contains(&end) => end as usize,
            Some(_) => return corrupt(bytes.len(), "it is shorter than the next segment says"),
        };

        self.highest.push(None);
        // Where the last complete batch ends.
        let mut batch_end = HEADER_BYTES;
        let mut last_batch_start = 0;
        let mut at = batch_end;
        let mut batch = Vec::new();
        while let Some((head, record)) = parse_record(&bytes.slice(at..limit), segment, at) {
            if head.batch != self.next_batch {
                return corrupt(at, "the number of a batch does not follow the previous one");
            }

            let length = head.record_bytes();
            let location = Location {
                segment: segment.number,
                offset: at as u32,
                length: length as u32,
            };
            batch.push((record, location));
            at += length;

            if head.last_of_batch {
                for (record, location) in batch.drain(..) {
                    self.apply(record, location)
                        .or_else(|what| corrupt(location.offset as usize, what))?;
                }
                self.next_batch += 1;
                last_batch_start = batch_end;
                batch_end = at;
            }
        }

        self.last_batch_start = last_batch_start as u64;
        self.end = batch_end as u64;
        self.length = bytes.len() as u64;

        if end.is_some() {
            if batch_end != limit {
                return corrupt(at, "a record is invalid, and a later segment follows it");
            }
            return Ok(());
        }
        match tail::classify(&bytes, segment.number, batch_end, at, self.next_batch) {
            Tail::Clean => {}
            Tail::Torn => self.torn = true,
            Tail::Corrupt(what) => return corrupt(at, what),
        }
        Ok(())
    }

    fn apply(&mut self, record: Record, location: Location) -> Result<(), &'static str> {
        match record {
            Record::Entry { index, .. } => {
                let found = self.locations.range();
                if !found.is_empty() && index != found.end {
                    return Err("the index of an entry does not follow the previous one");
                }
                self.locations.push(index, location);
                let highest = self.highest.last_mut().expect("a segment is being scanned");
                *highest = (*highest).max(Some(index));
            }
            Record::Vote(bytes) => self.recovered.vote = Some(owned(&bytes)),
            Record::Committed(bytes) => self.recovered.committed = Some(owned(&bytes)),
            Record::TruncateAfter(last) => {
                let next = last.map_or(0, |last| last + 1);
                self.locations.truncate_from(next);
                if self.locations.range().is_empty() {
                    self.first_index_max = self.first_index_max.max(next);
                }
            }
            Record::Purged { index, bytes } => {
                self.locations.drop_before(index + 1);
                self.first_index_max = self.first_index_max.max(index + 1);
                self.recovered.purged = Some((index, owned(&bytes)));
            }
        }
        Ok(())
    }

    /// Checks that no entry is missing at the beginning, and sets the range of entries.
    fn finish(&mut self) -> Result<(), WalError> {
        let purged = self.recovered.purged.as_ref();
        let first = purged.map_or(0, |(index, _)| index + 1);
        let found = self.locations.range();
        self.recovered.entries = if found.is_empty() {
            first..first
        } else {
            found.clone()
        };
        if found.is_empty() || found.start <= self.first_index_max {
            return Ok(());
        }
        Err(WalError::Missing {
            from: first,
            until: found.start,
        })
    }
}

/// Copies the bytes, so that they do not keep the whole segment in memory.
fn owned(bytes: &Bytes) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

fn parse_record(bytes: &Bytes, segment: &Segment, at: usize) -> Option<(record::Head, Record)> {
    let head = record::parse_head(bytes, segment.number, at as u64)?;
    let record = record::parse_body(&head, bytes)?;
    Some((head, record))
}

/// Reads adjacent entries of one segment.
pub(super) fn read_entries(
    segment: &Segment,
    first: u64,
    locations: &[Location],
) -> io::Result<Vec<Bytes>> {
    let start = locations.first().map_or(0, |location| location.offset);
    let length = locations
        .iter()
        .map(|location| location.length as usize)
        .sum();
    let mut bytes = vec![0; length];
    disk::read_exact_at(&*segment.file, &mut bytes, u64::from(start))?;

    let mut rest = Bytes::from(bytes);
    let mut entries = Vec::with_capacity(locations.len());
    for (index, location) in (first..).zip(locations) {
        let record = rest.split_to(location.length as usize);
        debug_assert!(record.len() > HEAD_BYTES);
        match parse_record(&record, segment, location.offset as usize) {
            Some((_, Record::Entry { index: read, bytes })) if read == index => entries.push(bytes),
            _ => {
                let what = "the record of an entry is invalid";
                let file = segment.path.clone();
                let offset = u64::from(location.offset);
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    WalError::Corrupt { file, offset, what },
                ));
            }
        }
    }
    Ok(entries)
}

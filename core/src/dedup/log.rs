//! A FIFO log of encoded deduplication records.
//!
//! The records are stored as bytes to save memory: most outcomes use 40 to 80 bytes when encoded,
//! but two to three times as much as Rust values. The bytes are divided into pages, each behind an
//! [`Arc`], so that a snapshot can share the pages instead of copying them.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::de::DeserializeOwned;

use super::Record;
use crate::codec;
use crate::name::RequestId;

/// The size of a page in bytes. A record that is larger than this gets a dedicated page.
const PAGE_BYTES: usize = 64 * 1024;

/// Records in the order in which they were stored. A record is addressed by its position, which is
/// `page_number * PAGE_BYTES + offset_in_page`.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordLog {
    pages: VecDeque<Arc<Vec<u8>>>,
    /// The sequence number of the first page. It increases as pages are removed, so that the
    /// positions of the remaining records do not change.
    first_page: usize,
    /// The offset of the oldest record in the first page.
    start: usize,
    /// The number of records.
    len: usize,
    /// The total size of the records.
    bytes: usize,
}

impl RecordLog {
    /// Returns the number of records.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the total size of the records, in bytes.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends an encoded record and returns its position.
    pub(super) fn push(&mut self, record: &[u8]) -> usize {
        let needs_page = self
            .pages
            .back()
            .is_none_or(|page| page.len() + record.len() > PAGE_BYTES);
        if needs_page {
            let page = Vec::with_capacity(record.len().max(PAGE_BYTES));
            self.pages.push_back(Arc::new(page));
        }
        let number = self.first_page + self.pages.len() - 1;
        let page = Arc::make_mut(self.pages.back_mut().expect("there is a last page"));
        let at = number * PAGE_BYTES + page.len();
        page.extend_from_slice(record);
        self.len += 1;
        self.bytes += record.len();
        at
    }

    /// Removes the oldest record, and returns its position and its content.
    pub(super) fn pop(&mut self) -> Option<(usize, Record)> {
        let at = self.first_page * PAGE_BYTES + self.start;
        let (record, next) = decode(self.pages.front()?, self.start);
        self.len -= 1;
        self.bytes -= next - self.start;
        self.start = next;
        if next == self.pages[0].len() {
            self.pages.pop_front();
            self.first_page += 1;
            self.start = 0;
        }
        Some((at, record))
    }

    /// The record at a position that [`Self::push`] returned.
    pub(super) fn get(&self, at: usize) -> Record {
        decode(self.page(at), at % PAGE_BYTES).0
    }

    /// Returns the key of the record at a position, without decoding the rest of the record.
    pub(super) fn key(&self, at: usize) -> RequestId {
        // The key is the first field of the first field, so it follows two field counts.
        decode(self.page(at), at % PAGE_BYTES + 2).0
    }

    /// Returns the page that contains a position.
    fn page(&self, at: usize) -> &[u8] {
        &self.pages[at / PAGE_BYTES - self.first_page]
    }

    /// All records and their positions.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, Record)> {
        let starts = core::iter::once(self.start).chain(core::iter::repeat(0));
        (self.first_page..)
            .zip(&self.pages)
            .zip(starts)
            .flat_map(|((number, page), mut at)| {
                core::iter::from_fn(move || {
                    if at >= page.len() {
                        return None;
                    }
                    let start = at;
                    let (record, next) = decode(page, at);
                    at = next;
                    Some((number * PAGE_BYTES + start, record))
                })
            })
    }

    /// Returns the bytes of all records, as one chunk per page. The concatenated chunks do not
    /// depend on where the page boundaries are.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = &[u8]> {
        let starts = core::iter::once(self.start).chain(core::iter::repeat(0));
        self.pages.iter().zip(starts).map(|(page, at)| &page[at..])
    }
}

/// Decodes the value at offset `at` of a page. Returns the value and the offset that follows it.
fn decode<T: DeserializeOwned>(page: &[u8], at: usize) -> (T, usize) {
    let (record, rest) =
        codec::decode_prefix(&page[at..]).expect("the page has only encoded records");
    (record, page.len() - rest.len())
}

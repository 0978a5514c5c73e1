//! A connection's output: the encoded replies that have not been written to the socket yet.
//!
//! A large value is not copied. The output refers to the stored value, and sends it together with
//! the surrounding bytes in one vectored write.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes};

use crate::buffer::Buffer;

/// The length from which referring to a value is cheaper than copying it.
const SHARED_BYTES_MIN: usize = 16 << 10;
/// The most buffered bytes that are moved into a chunk, so that a shared value can follow them.
/// Unlike the buffer, a chunk frees its memory only when all of it has been sent.
const MOVED_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Default)]
pub(crate) struct Output {
    /// The bytes that precede `buffer`. No chunk is empty.
    chunks: VecDeque<Bytes>,
    /// The total length of `chunks`.
    chunk_bytes: usize,
    /// How much of the first chunk has been sent.
    sent: usize,
    buffer: Buffer,
}

impl Output {
    /// The vector to append to. Its existing content must not be changed.
    pub(crate) const fn tail(&mut self) -> &mut Vec<u8> {
        self.buffer.tail()
    }

    pub(crate) fn push(&mut self, value: Bytes) {
        if value.len() < SHARED_BYTES_MIN || self.buffer.len() > MOVED_BYTES_MAX {
            self.tail().extend_from_slice(&value);
            return;
        }
        let before = Bytes::copy_from_slice(&self.buffer);
        self.buffer.consume(before.len());
        self.chunk_bytes += before.len() + value.len();
        let chunks = [before, value].into_iter();
        self.chunks.extend(chunks.filter(|chunk| !chunk.is_empty()));
    }

    /// The memory in use. It includes shared values, because the store can evict them at any time.
    pub(crate) const fn memory(&self) -> usize {
        self.chunk_bytes + self.buffer.memory()
    }

    /// The unsent bytes, in order.
    fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let mut sent = self.sent;
        let chunks = self.chunks.iter();
        let chunks = chunks.map(move |chunk| &chunk[std::mem::take(&mut sent)..]);
        chunks.chain(Some(&*self.buffer).filter(|rest| !rest.is_empty()))
    }

    #[cfg(test)]
    pub(crate) fn to_vec(&self) -> Vec<u8> {
        self.slices().flatten().copied().collect()
    }
}

impl Buf for Output {
    fn remaining(&self) -> usize {
        self.chunk_bytes - self.sent + self.buffer.len()
    }

    fn chunk(&self) -> &[u8] {
        self.slices().next().unwrap_or_default()
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let pairs = slices.iter_mut().zip(self.slices());
        pairs.map(|(to, from)| *to = IoSlice::new(from)).count()
    }

    fn advance(&mut self, length: usize) {
        self.sent += length;
        while let Some(chunk) = self.chunks.pop_front_if(|chunk| chunk.len() <= self.sent) {
            self.sent -= chunk.len();
            self.chunk_bytes -= chunk.len();
        }
        if self.chunks.is_empty() {
            self.chunks = VecDeque::new();
            self.buffer.consume(std::mem::take(&mut self.sent));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copied_and_shared_values_are_sent_in_order_however_the_writes_are_split() {
        let lengths = [SHARED_BYTES_MIN, 5, 0, 40_000, 40_000, 1, 16_000, 200_000];
        let many_small = [16_000; 5];
        for write_bytes in [1_000, SHARED_BYTES_MIN, 70_000, usize::MAX] {
            let mut output = Output::default();
            let mut expected = Vec::new();
            let mut sent = Vec::new();
            let mut write = |output: &mut Output| {
                sent.extend(output.copy_to_bytes(write_bytes.min(output.remaining())));
            };
            for _ in 0..3 {
                for (nth, length) in lengths.into_iter().chain(many_small).enumerate() {
                    let value = Bytes::from_iter((nth..nth + length).map(|at| (at % 251) as u8));
                    expected.extend_from_slice(&value);
                    output.push(value);
                }
                write(&mut output);
                assert!(output.memory() >= output.remaining());
            }
            while output.has_remaining() {
                write(&mut output);
            }
            assert!(sent == expected, "{write_bytes}");
            assert_eq!(output.memory(), 0);
        }
    }
}

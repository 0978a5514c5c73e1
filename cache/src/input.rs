//! A connection's input buffer, which holds the requests that have not been dispatched yet.

use std::io;

use lockring_resp::{Args, Parsed, Parser, ProtocolError};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::buffer::Buffer;
use crate::limits::{ENTRY_BYTES_MAX, READ_BYTES};

#[derive(Debug)]
pub(crate) struct Input {
    buffer: Buffer,
    parser: Parser,
    /// The length of the first request, once it is complete.
    request_len: Option<usize>,
}

impl Input {
    pub(crate) fn new() -> Self {
        Self {
            buffer: Buffer::default(),
            // Truncate oversized arguments instead of buffering them. A truncated value is still
            // one byte over the limit, so the store rejects it and removes the key's old value.
            parser: Parser::truncating(ENTRY_BYTES_MAX + 1),
            request_len: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.buffer.len()
    }

    /// The memory in use, including the bytes of the current argument that have not arrived yet.
    ///
    /// Counting these bytes makes the connection request all permits for a large value in a single
    /// acquisition, instead of holding some permits while it waits for the rest.
    pub(crate) fn memory(&self) -> usize {
        self.buffer.memory() + self.parser.memory() + self.bytes_missing()
    }

    /// The bytes of the current argument that have not arrived yet.
    pub(crate) fn bytes_missing(&self) -> usize {
        self.parser.bytes_missing(self.len())
    }

    /// Parses as far as possible. Returns whether the first request is complete.
    pub(crate) fn parse(&mut self) -> Result<bool, ProtocolError> {
        while self.request_len.is_none() {
            match self.parser.step(&self.buffer)? {
                Parsed::Command(length) => self.request_len = Some(length),
                Parsed::Nothing(length) => self.buffer.consume(length),
                Parsed::Incomplete => match self.parser.take_excess(self.buffer.len()) {
                    Some(excess) => self.buffer.remove(excess),
                    None => return Ok(false),
                },
            }
        }
        Ok(true)
    }

    /// The arguments of the first request, which must be complete.
    pub(crate) fn request(&self) -> Args<'_> {
        self.parser.args(&self.buffer)
    }

    /// Removes the first request, if it is complete.
    pub(crate) fn advance(&mut self) {
        if let Some(length) = self.request_len.take() {
            self.buffer.consume(length);
        }
    }

    /// Reads more bytes, without letting the input grow far beyond `len_max`. Returns 0 at the end
    /// of the stream. This is cancel safe.
    pub(crate) async fn read(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        len_max: usize,
    ) -> io::Result<usize> {
        let limit = self.bytes_missing().min(len_max).max(READ_BYTES);
        self.buffer.tail().reserve(limit);
        reader.take(limit as u64).read_buf(self.buffer.tail()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn oversized_value_is_not_buffered_and_its_memory_is_released() {
        let length = 3 * ENTRY_BYTES_MAX;
        let request = format!("*2\r\n${length}\r\n{}\r\n$2\r\nNX\r\n", "x".repeat(length));
        let mut stream = request.as_bytes();
        let mut input = Input::new();
        while !input.parse().unwrap() {
            assert!(input.memory() < ENTRY_BYTES_MAX + 2 * READ_BYTES);
            assert_ne!(input.read(&mut stream, usize::MAX).await.unwrap(), 0);
        }
        assert_eq!(input.request().get(0).len(), ENTRY_BYTES_MAX + 1);
        assert_eq!(input.request().get(1), b"NX");

        input.advance();
        assert_eq!(input.parse(), Ok(false));
        assert_eq!(input.memory(), 0);
    }
}

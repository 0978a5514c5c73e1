//! An incremental parser for HTTP/1.1 responses, which accepts input in arbitrary fragments.

use std::io;

/// Maximum length of the status line and the headers together.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// The number of headers for which there is room at first. Proxies can add many more.
const HEADERS_USUAL: usize = 64;
/// Maximum length of a fully buffered body, which is twice that of the largest batch response.
/// A body that is read as a stream, such as a backup, has no limit.
const BODY_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Buffer capacity that a connection keeps for the next response.
const IDLE_BYTES_MAX: usize = 256 * 1024;
const CRLF: &[u8] = b"\r\n";

/// A response to one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Response<'a> {
    /// HTTP status.
    pub status: u16,
    /// `Lockring-Revision` header.
    pub revision: Option<u64>,
    /// `Lockring-Fence` header.
    pub fence: Option<u64>,
    /// `Lockring-Leader` header.
    pub leader: Option<&'a str>,
    /// `Lockring-Cluster` header.
    pub cluster: Option<ClusterId>,
    /// The response body. Empty for a response from [`crate::Connection::open_stream`].
    pub body: &'a [u8],
}

/// Identifies a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterId {
    /// The cluster ID, which is constant for the lifetime of the cluster.
    pub number: u64,
    /// The cluster's generation, which increases each time the cluster is recovered or restored.
    pub generation: u64,
}

impl ClusterId {
    /// Parses a `Lockring-Cluster` header, which has the form `<ID in hex>-<generation>`.
    fn parse(text: &[u8]) -> Option<Self> {
        let (number, generation) = std::str::from_utf8(text).ok()?.split_once('-')?;
        Some(Self {
            number: u64::from_str_radix(number, 16).ok()?,
            generation: generation.parse().ok()?,
        })
    }
}

/// How the end of a response body is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Length {
    /// The response has a `Content-Length` header. The value is the number of bytes left to read.
    Known(u64),
    Chunked(Chunk),
    /// The body ends when the server closes the connection.
    Close,
}

/// The position within a chunked body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Chunk {
    /// The line with the size of a chunk comes next.
    Size,
    /// This many bytes of a chunk's data come next, and then a CRLF.
    Data(u64),
}

/// The parts of the status line and headers that the client uses.
#[derive(Clone, Debug)]
struct Head {
    status: u16,
    revision: Option<u64>,
    fence: Option<u64>,
    leader: Option<String>,
    cluster: Option<ClusterId>,
    keep_alive: bool,
    length: Length,
}

/// Parses the successive responses on one connection.
#[derive(Debug, Default)]
pub(crate) struct ResponseReader {
    /// Received bytes that have not been parsed yet.
    pub(crate) buffer: Vec<u8>,
    /// Whether the server has closed the connection, so that no more bytes will follow.
    pub(crate) closed: bool,
    head: Option<Head>,
    body: Vec<u8>,
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

impl ResponseReader {
    /// Prepares for the next response.
    pub(crate) fn reset(&mut self) {
        for buffer in [&mut self.buffer, &mut self.body] {
            buffer.clear();
            buffer.shrink_to(IDLE_BYTES_MAX);
        }
        self.head = None;
    }

    /// Parses the status line and headers. Returns `false` if more bytes are needed.
    pub(crate) fn read_head(&mut self) -> io::Result<bool> {
        loop {
            let mut usual = [httparse::EMPTY_HEADER; HEADERS_USUAL];
            let mut many;
            let mut parsed = httparse::Response::new(&mut usual);
            let mut status = parsed.parse(&self.buffer);
            if status == Err(httparse::Error::TooManyHeaders) {
                // A header line has at least three bytes.
                many = vec![httparse::EMPTY_HEADER; HEAD_BYTES_MAX / 3];
                parsed = httparse::Response::new(&mut many);
                status = parsed.parse(&self.buffer);
            }
            let end = match status {
                Ok(httparse::Status::Complete(end)) => end,
                Ok(httparse::Status::Partial) if self.buffer.len() > HEAD_BYTES_MAX => {
                    return Err(invalid(format!(
                        "headers longer than {HEAD_BYTES_MAX} bytes"
                    )));
                }
                Ok(httparse::Status::Partial) if self.closed => {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                Ok(httparse::Status::Partial) => return Ok(false),
                Err(error) => return Err(invalid(format!("not an HTTP response: {error}"))),
            };

            let status = parsed.code.expect("a complete head has a status");
            if status == 101 {
                return Err(invalid("unexpected switch of protocols"));
            }
            // Responses with a status from 100 to 199 are interim, and are skipped.
            if !(100..200).contains(&status) {
                let is_http_1_1 = parsed.version == Some(1);
                self.head = Some(Head::parse(status, is_http_1_1, parsed.headers)?);
            }

            self.buffer.drain(..end);
            if self.head.is_some() {
                return Ok(true);
            }
        }
    }

    /// Moves the body bytes received so far to `body`. Returns `true` if the body is complete.
    pub(crate) fn read_body(&mut self, body: &mut Vec<u8>) -> io::Result<bool> {
        let head = self
            .head
            .as_mut()
            .expect("the head is read before the body");
        let ended = match &mut head.length {
            Length::Known(missing) => {
                let moved = append_at_most(missing, &self.buffer, body);
                self.buffer.drain(..moved);
                *missing == 0
            }
            Length::Chunked(chunk) => read_chunks(chunk, &mut self.buffer, body)?,
            Length::Close => {
                body.append(&mut self.buffer);
                self.closed
            }
        };
        if self.closed && !ended {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(ended)
    }

    /// Like [`Self::read_body`], but buffers the body internally for [`Self::response`].
    pub(crate) fn collect_body(&mut self) -> io::Result<bool> {
        let mut body = std::mem::take(&mut self.body);
        let ended = self.read_body(&mut body);
        self.body = body;
        let missing = match self.head.as_ref().map(|head| head.length) {
            Some(Length::Known(bytes) | Length::Chunked(Chunk::Data(bytes))) => bytes,
            _ => 0,
        };
        if missing.saturating_add(self.body.len() as u64) > BODY_BYTES_MAX as u64 {
            return Err(invalid(format!("body longer than {BODY_BYTES_MAX} bytes")));
        }
        ended
    }

    /// Whether the connection can be used again after this response.
    pub(crate) fn keeps_alive(&self) -> bool {
        // Unexpected bytes after this response could be mistaken for the next response.
        self.head.as_ref().is_some_and(|head| head.keep_alive) && self.buffer.is_empty()
    }

    /// Returns the parsed response. The status line and headers must have been read.
    pub(crate) fn response(&self) -> Response<'_> {
        let head = self.head.as_ref().expect("the response was read");
        Response {
            status: head.status,
            revision: head.revision,
            fence: head.fence,
            leader: head.leader.as_deref(),
            cluster: head.cluster,
            body: &self.body,
        }
    }
}

impl Head {
    fn parse(status: u16, is_http_1_1: bool, headers: &[httparse::Header<'_>]) -> io::Result<Self> {
        let mut head = Self {
            status,
            revision: None,
            fence: None,
            leader: None,
            cluster: None,
            // In HTTP/1.0, the server closes the connection after each response.
            keep_alive: is_http_1_1,
            length: Length::Close,
        };

        for header in headers {
            let is = |name: &str| header.name.eq_ignore_ascii_case(name);
            if is("content-length") && !matches!(head.length, Length::Chunked(_)) {
                let bytes =
                    parse_decimal(header.value).ok_or_else(|| invalid("invalid content-length"))?;
                head.length = Length::Known(bytes);
            } else if is("transfer-encoding") {
                if !header.value.eq_ignore_ascii_case(b"chunked") {
                    return Err(invalid("unsupported transfer-encoding"));
                }
                head.length = Length::Chunked(Chunk::Size);
            } else if is("connection") {
                let mut options = header.value.split(|byte| *byte == b',');
                if options.any(|option| option.trim_ascii().eq_ignore_ascii_case(b"close")) {
                    head.keep_alive = false;
                }
            } else if is(crate::wire::header::REVISION) {
                head.revision = parse_decimal(header.value);
            } else if is(crate::wire::header::FENCE) {
                head.fence = parse_decimal(header.value);
            } else if is(crate::wire::header::LEADER) {
                head.leader = String::from_utf8(header.value.to_vec()).ok();
            } else if is(crate::wire::header::CLUSTER) {
                head.cluster = ClusterId::parse(header.value);
            }
        }

        // Responses with these statuses have no body, see RFC 9112 §6.3.
        if matches!(status, 204 | 304) {
            head.length = Length::Known(0);
        }
        if head.length == Length::Close {
            head.keep_alive = false;
        }
        Ok(head)
    }
}

fn parse_decimal(text: &[u8]) -> Option<u64> {
    // `parse` alone would accept a leading `+`.
    if !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Appends at most `missing` bytes of `received` to `body`, and subtracts their number from
/// `missing`. Returns that number.
fn append_at_most(missing: &mut u64, received: &[u8], body: &mut Vec<u8>) -> usize {
    let length = received
        .len()
        .min(usize::try_from(*missing).unwrap_or(usize::MAX));
    body.extend_from_slice(&received[..length]);
    *missing -= length as u64;
    length
}

/// Decodes the chunks in `buffer`, and appends their data to `body`, even if the last chunk is
/// incomplete. Returns `true` once the final chunk and the trailers have been read.
///
/// A chunk has the form `<size in hex> CRLF <data> CRLF`. The final chunk has size 0, and is
/// followed by optional trailer lines and an empty line.
fn read_chunks(chunk: &mut Chunk, buffer: &mut Vec<u8>, body: &mut Vec<u8>) -> io::Result<bool> {
    let mut consumed = 0;
    let ended = loop {
        match chunk {
            Chunk::Size => match httparse::parse_chunk_size(&buffer[consumed..]) {
                Ok(httparse::Status::Complete((line_bytes, 0))) => {
                    let end = trailers_end(buffer, consumed + line_bytes)?;
                    consumed = end.unwrap_or(consumed);
                    break end.is_some();
                }
                Ok(httparse::Status::Complete((line_bytes, bytes))) => {
                    consumed += line_bytes;
                    *chunk = Chunk::Data(bytes);
                }
                Ok(httparse::Status::Partial) => break false,
                Err(_) => return Err(invalid("invalid chunk size")),
            },
            Chunk::Data(missing) => {
                consumed += append_at_most(missing, &buffer[consumed..], body);
                let Some(line_break) = buffer.get(consumed..consumed + CRLF.len()) else {
                    break false;
                };
                if line_break != CRLF {
                    return Err(invalid("chunk longer than its declared size"));
                }
                consumed += CRLF.len();
                *chunk = Chunk::Size;
            }
        }
    };

    buffer.drain(..consumed);
    Ok(ended)
}

/// Returns the offset just past the empty line that terminates the trailers, which start at
/// `start`. Returns `None` if that line has not arrived yet.
fn trailers_end(buffer: &[u8], start: usize) -> io::Result<Option<usize>> {
    let mut line = start;
    while let Some(length) = buffer[line..]
        .windows(CRLF.len())
        .position(|pair| pair == CRLF)
    {
        line += length + CRLF.len();
        if length == 0 {
            return Ok(Some(line));
        }
    }
    if buffer.len() - start > HEAD_BYTES_MAX {
        return Err(invalid(format!(
            "trailers longer than {HEAD_BYTES_MAX} bytes"
        )));
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a response that arrives in pieces of `piece` bytes. Then the connection is closed.
    fn read(bytes: &[u8], piece: usize) -> io::Result<ResponseReader> {
        let mut reader = ResponseReader::default();
        let mut parts = bytes.chunks(piece);
        loop {
            if (reader.head.is_some() || reader.read_head()?) && reader.collect_body()? {
                // Buffer any bytes that follow the response.
                for part in parts {
                    reader.buffer.extend_from_slice(part);
                }
                return Ok(reader);
            }
            match parts.next() {
                Some(part) => reader.buffer.extend_from_slice(part),
                None => reader.closed = true,
            }
        }
    }

    const GRANTED: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 11\r\nLockring-Revision: 42\r\n\
        lockring-fence: 7\r\nLOCKRING-LEADER: http://127.0.0.1:7420\r\n\r\n{\"fence\":7}";
    const CHUNKED: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\
        Transfer-Encoding: chunked\r\n\r\n5;x=y\r\n{\"fen\r\n6\r\nce\":7}\r\n0\r\nx: y\r\n\r\n";

    #[test]
    fn proxy_can_add_headers_and_connection_options() {
        let headers = "x-trace: 1\r\n".repeat(500);
        let text = format!("HTTP/1.1 204 OK\r\n{headers}Connection: TE, Close\r\n\r\n");
        let reader = read(text.as_bytes(), 1_000).unwrap();
        assert_eq!(
            (reader.response().status, reader.keeps_alive()),
            (204, false)
        );
    }

    #[test]
    fn response_is_parsed_however_it_is_split() {
        for piece in 1..=GRANTED.len() {
            let reader = read(GRANTED, piece).unwrap();
            let response = reader.response();
            assert_eq!((response.status, reader.keeps_alive()), (200, true));
            assert_eq!((response.revision, response.fence), (Some(42), Some(7)));
            assert_eq!(response.leader, Some("http://127.0.0.1:7420"));
            assert_eq!(response.body, b"{\"fence\":7}");
        }
        let until_close = b"HTTP/1.1 200 OK\r\n\r\n{\"fence\":7}";
        for (bytes, keeps_alive) in [(CHUNKED, true), (until_close, false)] {
            for piece in 1..=bytes.len() {
                let reader = read(bytes, piece).unwrap();
                assert_eq!(
                    reader.response().body,
                    b"{\"fence\":7}",
                    "pieces of {piece}"
                );
                assert_eq!(reader.keeps_alive(), keeps_alive);
            }
        }
    }

    #[test]
    fn stream_can_be_longer_than_a_buffered_body() {
        let length = 1_u64 << 40;
        let known = format!("Content-Length: {length}\r\n\r\n");
        let chunked = format!("Transfer-Encoding: chunked\r\n\r\n{length:x}\r\n");
        for framing in [known, chunked] {
            let mut reader = ResponseReader {
                buffer: format!("HTTP/1.1 200 OK\r\n{framing}the beginning").into(),
                ..ResponseReader::default()
            };
            let mut body = Vec::new();
            assert!(reader.read_head().unwrap());
            assert!(!reader.read_body(&mut body).unwrap());
            assert_eq!(body, b"the beginning");
        }
    }

    #[test]
    fn incomplete_response_is_an_error() {
        for whole in [GRANTED, CHUNKED] {
            for cut in 0..whole.len() {
                let error = read(&whole[..cut], 4096).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "cut at {cut}");
            }
        }
    }

    #[test]
    fn connection_is_reused_only_if_the_response_allows_it() {
        let keeps = |bytes: &[u8]| read(bytes, 4096).unwrap().keeps_alive();
        assert!(keeps(b"HTTP/1.1 204 No Content\r\n\r\n"));
        assert!(!keeps(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n"));
        assert!(!keeps(
            b"HTTP/1.1 200 OK\r\nConnection: Close\r\nContent-Length: 0\r\n\r\n"
        ));
        assert!(!keeps(b"HTTP/1.1 200 OK\r\n\r\nuntil the end"));
        assert!(!keeps(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nab"));
    }

    #[test]
    fn invalid_response_is_rejected() {
        let endless = [
            b"HTTP/1.1 200 OK\r\nx: ".as_slice(),
            &[b'y'; HEAD_BYTES_MAX],
        ]
        .concat();
        for bytes in [
            &b"SSH-2.0-OpenSSH_9.2\r\n"[..],
            b"HTTP/1.1 101 Switching Protocols\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: +5\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nabc\r\n",
            &endless,
        ] {
            let error = read(bytes, 4096).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{bytes:?}");
        }
    }
}

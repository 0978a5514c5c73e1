//! An incremental parser for server-sent events (SSE), which accepts input in arbitrary fragments.
//!
//! The format is specified in <https://html.spec.whatwg.org/multipage/server-sent-events.html>. The
//! `retry:` field is ignored, because the client has its own backoff.

use std::io;

/// Maximum size of an event. Most events are a few hundred bytes, but a ring's table can have about
/// 16 MiB if its members have the longest names and every slot is migrating.
const EVENT_BYTES_MAX: usize = 32 * 1024 * 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServerEvent {
    /// The `event` field. Empty if there is none.
    pub(crate) kind: String,
    /// The `data` fields, joined by line breaks.
    pub(crate) data: String,
}

#[derive(Debug, Default)]
pub(crate) struct Parser {
    /// Received bytes that have not been parsed yet.
    bytes: Vec<u8>,
    /// How many bytes of the next line are known to contain no line break. Without this, a long
    /// line would be searched again for each fragment.
    searched: usize,
    /// The event that is currently being parsed.
    event: ServerEvent,
    /// Whether the current event has a `data` field, even an empty one. Events without one are
    /// discarded.
    has_data: bool,
    /// The ID of the event that is currently being parsed.
    id: Option<String>,
    /// The ID of the last complete event.
    last_id: Option<String>,
    /// Whether the first line was parsed. Only the first line may start with a byte order mark.
    has_started: bool,
}

impl Parser {
    /// The buffer to which received bytes are appended.
    pub(crate) fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Returns the ID of the last complete event, from which the stream can be resumed.
    pub(crate) fn last_id(&self) -> Option<&str> {
        self.last_id.as_deref()
    }

    /// Returns the next event, or `None` if more bytes are needed.
    pub(crate) fn next(&mut self) -> io::Result<Option<ServerEvent>> {
        let mut consumed = 0;
        let mut event = None;
        while event.is_none() {
            let Some((length, next_line)) = first_line(&self.bytes[consumed..], self.searched)
            else {
                // The last byte can be a CR.
                self.searched = (self.bytes.len() - consumed).saturating_sub(1);
                break;
            };
            self.searched = 0;
            let line =
                String::from_utf8_lossy(&self.bytes[consumed..consumed + length]).into_owned();
            consumed += next_line;
            event = self.parse_line(&line);
        }
        self.bytes.drain(..consumed);
        if event.is_none() && self.bytes.len() + self.event.data.len() > EVENT_BYTES_MAX {
            let why = format!("event longer than {EVENT_BYTES_MAX} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(event)
    }

    /// Parses one line. Returns the event if the line completes one.
    fn parse_line(&mut self, line: &str) -> Option<ServerEvent> {
        let line = if self.has_started {
            line
        } else {
            line.strip_prefix('\u{feff}').unwrap_or(line)
        };
        self.has_started = true;

        // An empty line completes the event.
        if line.is_empty() {
            if let Some(id) = self.id.take() {
                self.last_id = (!id.is_empty()).then_some(id);
            }
            let event = std::mem::take(&mut self.event);
            if !self.has_data {
                return None;
            }
            self.has_data = false;
            return Some(event);
        }

        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => value.clone_into(&mut self.event.kind),
            "data" => {
                if self.has_data {
                    self.event.data.push('\n');
                }
                self.event.data.push_str(value);
                self.has_data = true;
            }
            "id" if !value.contains('\0') => self.id = Some(value.to_owned()),
            // Comments have an empty field name. Unknown fields are ignored.
            _ => {}
        }
        None
    }
}

/// Returns the length of the first line and the offset of the next line, or `None` if the first
/// line is incomplete. The line does not end before the offset `from`.
fn first_line(bytes: &[u8], from: usize) -> Option<(usize, usize)> {
    let end = from
        + bytes[from..]
            .iter()
            .position(|b| matches!(b, b'\n' | b'\r'))?;
    match (bytes[end], bytes.get(end + 1)) {
        (b'\r', Some(b'\n')) => Some((end, end + 2)),
        // A trailing CR may be the first half of a CRLF, so wait for the next byte.
        (b'\r', None) => None,
        _ => Some((end, end + 1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: &str, data: &str) -> ServerEvent {
        ServerEvent {
            kind: kind.to_owned(),
            data: data.to_owned(),
        }
    }

    /// Feeds `text` in pieces of `piece` bytes.
    fn read(text: &str, piece: usize) -> (Vec<ServerEvent>, Option<String>) {
        let mut parser = Parser::default();
        let mut events = Vec::new();
        for part in text.as_bytes().chunks(piece) {
            parser.buffer().extend_from_slice(part);
            while let Some(event) = parser.next().unwrap() {
                events.push(event);
            }
        }
        (events, parser.last_id().map(str::to_owned))
    }

    #[test]
    fn events_are_parsed_however_they_are_split() {
        let text = "\u{feff}: hello\n\nevent: granted\ndata: {\"a\":1}\nid: 7\n\n\
            data:one\r\ndata: two\r\nretry: 5\r\n\r\nid: 9.1\revent: gap\rdata\r\r \nnoise\n\n";
        for piece in 1..=text.len() {
            let (events, last) = read(text, piece);
            let wanted = [
                event("granted", "{\"a\":1}"),
                event("", "one\ntwo"),
                event("gap", ""),
            ];
            assert_eq!(events, wanted, "pieces of {piece}");
            assert_eq!(last.as_deref(), Some("9.1"));
        }
    }

    #[test]
    fn incomplete_event_is_ignored() {
        let text = "id: 7\ndata: x\n\nid: 8\ndata: y\n";
        let (events, last) = read(text, 3);
        assert_eq!(events, [event("", "x")]);
        assert_eq!(last.as_deref(), Some("7"));
    }

    #[test]
    fn id_without_an_event_is_stored() {
        assert_eq!(read("id: 7\n\n", 2), (vec![], Some("7".to_owned())));
    }

    #[test]
    fn largest_table_of_a_ring_is_accepted() {
        let mut parser = Parser::default();
        parser.buffer().extend_from_slice(b"data: ");
        for _ in 0..1024 {
            parser.buffer().extend_from_slice(&[b'x'; 16 * 1024]);
            assert_eq!(parser.next().unwrap(), None);
        }
        parser.buffer().extend_from_slice(b"\n\n");
        assert_eq!(parser.next().unwrap().unwrap().data.len(), 16 << 20);
    }

    #[test]
    fn endless_event_is_an_error() {
        let mut parser = Parser::default();
        parser.buffer().extend_from_slice(b"data: ");
        parser.buffer().resize(EVENT_BYTES_MAX + 1, b'x');
        assert!(parser.next().is_err());

        // The same with many short lines.
        let mut parser = Parser::default();
        let line = [b"data: ".as_slice(), &[b'x'; 1000], b"\n"].concat();
        let lines = (0..2 * EVENT_BYTES_MAX / line.len()).map(|_| {
            parser.buffer().extend_from_slice(&line);
            parser.next()
        });
        assert!(lines.into_iter().any(|next| next.is_err()));
    }
}

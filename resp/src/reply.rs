//! Encodes replies directly into a connection's write buffer.

/// The start of a RESP3 verbatim string that contains plain text.
const VERBATIM_PREFIX: &[u8] = b"txt:";

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Proto {
    #[default]
    Resp2 = 2,
    Resp3 = 3,
}

/// Appends replies to a buffer, encoded for one protocol version.
#[derive(Debug)]
pub struct Replies<'a> {
    out: &'a mut Vec<u8>,
    proto: Proto,
}

impl<'a> Replies<'a> {
    pub fn new(out: &'a mut Vec<u8>, proto: Proto) -> Self {
        Self { out, proto }
    }

    pub fn ok(&mut self) {
        self.raw(b"+OK\r\n");
    }

    pub fn simple(&mut self, text: &str) {
        self.line(b'+', text.as_bytes());
    }

    /// Writes an error reply. Line breaks in `text` are replaced with spaces.
    pub fn error(&mut self, text: &str) {
        let line = text.replace(['\r', '\n'], " ");
        self.line(b'-', line.as_bytes());
    }

    pub fn integer(&mut self, value: impl itoa::Integer) {
        self.number(b':', value);
    }

    pub fn bulk(&mut self, bytes: &[u8]) {
        self.number(b'$', bytes.len());
        self.raw(bytes);
        self.raw(b"\r\n");
    }

    /// Writes key-value pairs for a map that was started with [`Self::map`].
    pub fn pairs(&mut self, pairs: &[(&str, &str)]) {
        for (key, value) in pairs {
            self.bulk(key.as_bytes());
            self.bulk(value.as_bytes());
        }
    }

    /// Writes human-readable text, as a verbatim string in RESP3 and as a bulk string in RESP2.
    pub fn text(&mut self, text: &str) {
        match self.proto {
            Proto::Resp2 => self.bulk(text.as_bytes()),
            Proto::Resp3 => {
                self.number(b'=', VERBATIM_PREFIX.len() + text.len());
                self.raw(VERBATIM_PREFIX);
                self.raw(text.as_bytes());
                self.raw(b"\r\n");
            }
        }
    }

    pub fn null(&mut self) {
        match self.proto {
            Proto::Resp2 => self.raw(b"$-1\r\n"),
            Proto::Resp3 => self.raw(b"_\r\n"),
        }
    }

    /// Writes a null array. In RESP3, this is the same as [`Self::null`].
    pub fn null_array(&mut self) {
        match self.proto {
            Proto::Resp2 => self.raw(b"*-1\r\n"),
            Proto::Resp3 => self.null(),
        }
    }

    /// Starts an array. The caller must then write `length` elements.
    pub fn array(&mut self, length: usize) {
        self.number(b'*', length);
    }

    /// Starts a map, which is a flat array in RESP2. The caller must then write `pairs` keys and
    /// values.
    pub fn map(&mut self, pairs: usize) {
        match self.proto {
            Proto::Resp2 => self.number(b'*', pairs * 2),
            Proto::Resp3 => self.number(b'%', pairs),
        }
    }

    /// Starts an array of `length` pairs, which is flat in RESP2 and nested in RESP3. The caller
    /// must start each pair with [`Self::pair`].
    pub fn list_of_pairs(&mut self, length: usize) {
        self.array(match self.proto {
            Proto::Resp2 => length * 2,
            Proto::Resp3 => length,
        });
    }

    /// Starts one pair in a [`Self::list_of_pairs`].
    pub fn pair(&mut self) {
        if self.proto == Proto::Resp3 {
            self.array(2);
        }
    }

    pub fn double(&mut self, value: f64) {
        match self.proto {
            Proto::Resp2 => self.bulk(value.to_string().as_bytes()),
            Proto::Resp3 => self.line(b',', value.to_string().as_bytes()),
        }
    }

    /// Starts a set, which is an array in RESP2. The caller must then write `length` elements.
    pub fn set(&mut self, length: usize) {
        let kind = if self.proto == Proto::Resp3 {
            b'~'
        } else {
            b'*'
        };
        self.number(kind, length);
    }

    /// Starts an out-of-band push message, which is an array in RESP2. The caller must then write
    /// `length` elements.
    pub fn push(&mut self, length: usize) {
        let kind = if self.proto == Proto::Resp3 {
            b'>'
        } else {
            b'*'
        };
        self.number(kind, length);
    }

    /// Writes bytes that are already RESP-encoded.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    fn line(&mut self, kind: u8, text: &[u8]) {
        self.out.push(kind);
        self.raw(text);
        self.raw(b"\r\n");
    }

    fn number(&mut self, kind: u8, value: impl itoa::Integer) {
        self.line(kind, itoa::Buffer::new().format(value).as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_one_line() {
        let mut out = Vec::new();
        Replies::new(&mut out, Proto::Resp2).error("ERR a\r\nb");
        assert_eq!(out, b"-ERR a  b\r\n");
    }
}

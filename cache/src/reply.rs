//! Replies, which nodes also send to each other.

use std::borrow::Cow;

use bytes::Bytes;
use lockring_resp::Replies;
use serde::{Deserialize, Serialize};

pub(crate) const NO_INTEGER: &str = "ERR value is not an integer or out of range";
pub(crate) const SYNTAX: &str = "ERR syntax error";
pub(crate) const INVALID_CURSOR: &str = "ERR invalid cursor";

/// The text of an error reply.
pub(crate) type Refusal = Cow<'static, str>;

/// A reply that can come from another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Simple(Cow<'static, str>),
    Null,
    Integer(i64),
    Bulk(Bytes),
    Array(Vec<Self>),
    Map(Vec<(Self, Self)>),
    /// Text for a human reader.
    Text(String),
    Error(Cow<'static, str>),
}

impl Reply {
    pub(crate) const OK: Self = Self::Simple(Cow::Borrowed("OK"));

    pub(crate) fn text(text: &str) -> Self {
        Self::Bulk(Bytes::copy_from_slice(text.as_bytes()))
    }

    pub(crate) fn count(number: usize) -> Self {
        Self::Integer(i64::try_from(number).unwrap_or(i64::MAX))
    }

    /// About how much memory it needs.
    pub(crate) fn size(&self) -> usize {
        let more = match self {
            Self::Bulk(bytes) => bytes.len(),
            Self::Array(elements) => elements.iter().map(Self::size).sum(),
            Self::Map(pairs) => pairs
                .iter()
                .map(|(key, value)| key.size() + value.size())
                .sum(),
            Self::Text(text) | Self::Error(Cow::Owned(text)) => text.len(),
            _ => 0,
        };
        size_of::<Self>() + more
    }

    pub(crate) fn write(&self, replies: &mut Replies<'_>) {
        match self {
            Self::Simple(text) => replies.simple(text),
            Self::Null => replies.null(),
            Self::Integer(number) => replies.integer(*number),
            Self::Bulk(bytes) => replies.bulk(bytes),
            Self::Array(elements) => {
                replies.array(elements.len());
                for element in elements {
                    element.write(replies);
                }
            }
            Self::Map(pairs) => {
                replies.map(pairs.len());
                for (key, value) in pairs {
                    key.write(replies);
                    value.write(replies);
                }
            }
            Self::Text(text) => replies.text(text),
            Self::Error(text) => replies.error(text),
        }
    }
}

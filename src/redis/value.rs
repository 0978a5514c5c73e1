//! What commands and scripts return.

use std::borrow::Cow;

use lockring_resp::Replies;

/// Bytes that each value counts in addition to its text.
pub(super) const VALUE_BYTES: usize = 32;

/// A reply.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Nil,
    /// What `EXEC` returns instead of a list if a watched key has changed.
    NilList,
    Integer(i64),
    Text(Vec<u8>),
    Status(Cow<'static, str>),
    /// An error that a script has caught or returns. All others are an `Err`.
    Error(String),
    List(Vec<Self>),
    // Version 3 of the protocol has types for these. Scripts and other clients get texts and lists.
    Map(Vec<(Self, Self)>),
    Set(Vec<Vec<u8>>),
    Score(f64),
    /// Members of a sorted set with their scores.
    Scored(Vec<(Vec<u8>, f64)>),
}

impl Value {
    pub(super) const OK: Self = Self::Status(Cow::Borrowed("OK"));

    pub(super) fn text(bytes: impl AsRef<[u8]>) -> Self {
        Self::Text(bytes.as_ref().to_vec())
    }

    pub(super) fn flag(is: bool) -> Self {
        Self::Integer(i64::from(is))
    }

    /// About how much memory it takes.
    pub(super) fn size(&self) -> usize {
        let of_member = |member: &Vec<u8>| VALUE_BYTES + member.len();
        let inside = match self {
            Self::Nil | Self::NilList | Self::Integer(_) | Self::Score(_) => 0,
            Self::Text(bytes) => bytes.len(),
            Self::Status(text) => text.len(),
            Self::Error(text) => text.len(),
            Self::List(values) => values.iter().map(Self::size).sum(),
            Self::Map(pairs) => pairs.iter().map(|(a, b)| a.size() + b.size()).sum(),
            Self::Set(members) => members.iter().map(of_member).sum(),
            Self::Scored(members) => members
                .iter()
                .map(|(it, _)| VALUE_BYTES + of_member(it))
                .sum(),
        };
        VALUE_BYTES + inside
    }

    pub(super) fn write_to(&self, replies: &mut Replies<'_>) {
        match self {
            Self::Nil => replies.null(),
            Self::NilList => replies.null_array(),
            Self::Integer(number) => replies.integer(*number),
            Self::Text(bytes) => replies.bulk(bytes),
            Self::Status(text) => replies.simple(text),
            Self::Error(text) => replies.error(text),
            Self::List(values) => {
                replies.array(values.len());
                values.iter().for_each(|value| value.write_to(replies));
            }
            Self::Set(members) => {
                replies.set(members.len());
                members.iter().for_each(|member| replies.bulk(member));
            }
            Self::Score(score) => replies.double(*score),
            Self::Scored(members) => {
                replies.list_of_pairs(members.len());
                for (member, score) in members {
                    replies.pair();
                    replies.bulk(member);
                    replies.double(*score);
                }
            }
            Self::Map(pairs) => {
                replies.map(pairs.len());
                for (key, value) in pairs {
                    key.write_to(replies);
                    value.write_to(replies);
                }
            }
        }
    }
}

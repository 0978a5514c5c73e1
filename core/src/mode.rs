//! Lock modes: exclusive, shared, and semaphore permits.

use alloc::format;
use core::fmt;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::limits::PERMITS_MAX;
use crate::name::Invalid;

/// The mode in which a lease holds its lock. The JSON forms are `"exclusive"`, `"shared"` and
/// `{"permits":k,"of":n}`.
///
/// Deserialization validates a mode only in JSON. A mode from the Raft log may be invalid, so the
/// state machine checks it with [`Mode::is_valid`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Mode {
    /// The lock has only one holder, like a mutex or a write lock.
    #[default]
    Exclusive,
    /// The lock can have multiple holders that all use this mode, like a read lock.
    Shared,
    /// The lock is a semaphore, and the lease holds some of its permits. A request is granted only
    /// if the permits in use, including the requested permits, exceed neither the request's total
    /// nor the total of any current holder.
    Permits {
        /// The number of permits that this lease holds, from 1 to `of`.
        permits: u32,
        /// The total: the maximum number of permits that may be in use while this lease is held. At
        /// most [`PERMITS_MAX`].
        of: u32,
    },
    /// A mode that this version does not know, in a response of a newer server. No lock can be
    /// requested in this mode.
    Other,
}

impl Mode {
    /// Returns whether the mode is valid. For a semaphore, this requires
    /// `1 <= permits <= of <= PERMITS_MAX`.
    #[must_use]
    pub const fn is_valid(self) -> bool {
        match self {
            Self::Exclusive | Self::Shared => true,
            Self::Permits { permits, of } => 1 <= permits && permits <= of && of <= PERMITS_MAX,
            Self::Other => false,
        }
    }

    /// Deserializes a mode in a response. In JSON, an unknown mode becomes [`Self::Other`].
    ///
    /// # Errors
    /// Fails if the input is malformed.
    #[doc(hidden)]
    pub fn deserialize_any<'de, D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        if !from.is_human_readable() {
            return Self::deserialize(from);
        }
        Ok(match AnyMode::deserialize(from)? {
            AnyMode::Known(mode) => mode,
            AnyMode::Permits { permits, of } => Self::Permits { permits, of },
            AnyMode::Unknown(IgnoredAny) => Self::Other,
        })
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exclusive => f.write_str("exclusive"),
            Self::Shared => f.write_str("shared"),
            Self::Permits { permits, of } => write!(f, "{permits} of {of} permits"),
            Self::Other => f.write_str("other"),
        }
    }
}

/// The representation of [`Mode`] in binary formats, such as the Raft log.
///
/// This is a separate type because `remote = "Self"` would give `Mode` public inherent functions,
/// which would shadow the methods of the `Serialize` and `Deserialize` traits.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Mode", rename = "Mode")]
enum BinaryMode {
    Exclusive,
    Shared,
    Permits {
        permits: u32,
        of: u32,
    },
    #[serde(skip)]
    Other,
}

/// A mode in a response of a server of any version.
#[derive(Deserialize)]
#[serde(untagged)]
enum AnyMode {
    Known(Mode),
    /// Permits with fields or limits that this version does not know.
    Permits {
        permits: u32,
        of: u32,
    },
    Unknown(IgnoredAny),
}

/// The representation of [`Mode::Permits`] in JSON.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonPermits {
    permits: u32,
    of: u32,
}

impl Serialize for Mode {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if !to.is_human_readable() {
            return BinaryMode::serialize(self, to);
        }
        match *self {
            Self::Exclusive | Self::Shared | Self::Other => to.collect_str(self),
            Self::Permits { permits, of } => JsonPermits { permits, of }.serialize(to),
        }
    }
}

impl<'de> Deserialize<'de> for Mode {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        if from.is_human_readable() {
            from.deserialize_any(ModeVisitor)
        } else {
            BinaryMode::deserialize(from)
        }
    }
}

/// Deserializes the JSON form of a mode. A derived untagged enum could do the same, but its error
/// messages would not explain what is wrong.
struct ModeVisitor;

impl<'de> Visitor<'de> for ModeVisitor {
    type Value = Mode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#""exclusive", "shared" or {"permits":k,"of":n}"#)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Mode, E> {
        match text {
            "exclusive" => Ok(Mode::Exclusive),
            "shared" => Ok(Mode::Shared),
            _ => Err(E::unknown_variant(text, &["exclusive", "shared"])),
        }
    }

    /// Treats JSON `null` as the default mode.
    fn visit_unit<E: Error>(self) -> Result<Mode, E> {
        Ok(Mode::default())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Mode, A::Error> {
        let JsonPermits { permits, of } =
            JsonPermits::deserialize(MapAccessDeserializer::new(map))?;
        let mode = Mode::Permits { permits, of };
        if mode.is_valid() {
            return Ok(mode);
        }
        let bound = format!("permits from 1 to `of`, which is at most {PERMITS_MAX}");
        Err(A::Error::custom(Invalid::new(bound)))
    }
}

#[cfg(feature = "openapi")]
mod schema {
    use serde_json::json;
    use utoipa::openapi::{RefOr, Schema};
    use utoipa::{PartialSchema, ToSchema};

    use super::{Mode, PERMITS_MAX};

    const DESCRIPTION: &str = "Lock mode. `exclusive` allows one holder at a time (a mutex or \
        write lock). `shared` allows multiple holders that all use this mode (a read lock). \
        `{\"permits\": k, \"of\": n}` uses the lock as a semaphore with n permits and requests k \
        of them. If requests specify different totals, the lowest total among the request and the \
        current holders applies.";

    impl PartialSchema for Mode {
        fn schema() -> RefOr<Schema> {
            let number = json!({ "type": "integer", "minimum": 1, "maximum": PERMITS_MAX });
            let permits = json!({
                "type": "object", "required": ["permits", "of"], "additionalProperties": false,
                "description": "Requests `permits` permits of a semaphore that has `of` in total.",
                "properties": { "permits": number, "of": number },
            });
            let name = json!({ "type": "string", "enum": ["exclusive", "shared"] });
            let mode = json!({ "description": DESCRIPTION, "oneOf": [name, permits] });
            serde_json::from_value(mode).expect("it is a schema")
        }
    }

    impl ToSchema for Mode {}
}

#[cfg(test)]
mod tests {
    use std::string::ToString;

    use super::*;
    use crate::codec;

    #[test]
    fn modes_survive_a_round_trip() {
        let permits = Mode::Permits { permits: 3, of: 3 };
        for (mode, json) in [
            (Mode::Exclusive, r#""exclusive""#),
            (Mode::Shared, r#""shared""#),
            (permits, r#"{"permits":3,"of":3}"#),
        ] {
            assert_eq!(serde_json::to_string(&mode).unwrap(), json);
            assert_eq!(serde_json::from_str::<Mode>(json).unwrap(), mode);
            let bytes = codec::encode(&mode);
            assert_eq!(codec::decode::<Mode>(&bytes).unwrap(), mode);
        }
        // Existing Raft logs use this encoding: the variant index, followed by `permits` and `of`.
        assert_eq!(codec::encode(&permits), [2, 2, 3, 3]);
    }

    #[test]
    fn direct_calls_use_the_json_form() {
        let json = serde_json::json!("shared");
        assert_eq!(Mode::deserialize(&json).unwrap(), Mode::Shared);
        let written = Mode::serialize(&Mode::Shared, serde_json::value::Serializer);
        assert_eq!(written.unwrap(), json);
    }

    #[test]
    fn errors_say_what_a_mode_must_be() {
        for (wrong, message) in [
            (r#""Shared""#, "expected `exclusive` or `shared`"),
            (r#"{"permits":1}"#, "missing field `of`"),
            (r#"{"permits":1,"off":2}"#, "unknown field `off`"),
            (r#"{"permits":1,"permits":2,"of":2}"#, "duplicate field"),
            (r#"{"permits":-1,"of":2}"#, "expected u32"),
            (r#"{"permits":3,"of":2}"#, "must be permits from 1 to `of`"),
            ("7", r#"{"permits":k,"of":n}"#),
        ] {
            let error = serde_json::from_str::<Mode>(wrong).unwrap_err().to_string();
            assert!(error.contains(message), "{wrong}: {error}");
        }
    }
}

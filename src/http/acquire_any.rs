//! The handler that acquires any one lock of a list.

use lockring_client::wire::{self, route};

use super::acquire::acquire_one;
use super::error::ApiError;
use super::error_sets;
use super::extract::{Json, Prefer, RequestKey};
use super::success::Success;
use super::unique_key::GuessableKey;
use crate::access::Caller;

/// Acquire any lock of a list
///
/// Acquires exactly one of 1 to 128 locks, exclusively: the first in the list that is available.
/// Use this request for a pool of named resources, such as test accounts. `lock` in the response
/// names the lock that you hold. The access token needs the permission for every lock in the list.
///
/// A name in the list must not start or end with whitespace or an invisible character. Splitting
/// `a, b` at its comma would otherwise yield a lock that does not exclude the holder of `b`.
///
/// If none of the locks is available, `wait_ms` makes the request wait in the queues of all of
/// them, in first in, first out order with the other waiters. The write that grants one lock
/// removes the request from the other queues. Each queue counts toward the quotas of waiters.
///
/// Sessions, long polling, cancellation and retries work as in "Acquire a lock". If the session
/// already holds one of the locks, the request returns that lease. An error describes one of the
/// locks: `delayed` means that all locks are delayed, and gives the delay that ends first.
#[utoipa::path(
    post, path = route::ACQUIRE_ANY, tag = "sessions",
    params(RequestKey, Prefer), request_body = wire::AcquireAny,
    responses(
        (status = 200, body = wire::Granted, description = "One of the locks was acquired.",
            headers(("lockring-fence" = String, description = "Fencing token of the lease."))),
        (status = 202, body = wire::Queued,
            description = "The request is still queued. Retry it with the same idempotency key. \
                Returned only if the request has the `Prefer` header."),
        error_sets::AcquireAnyErrors
    ),
)]
pub(super) async fn acquire_any(
    caller: Caller,
    RequestKey(key): RequestKey,
    guessable_key: GuessableKey,
    Prefer(polling): Prefer,
    Json(body): Json<wire::AcquireAny>,
) -> Result<Success, ApiError> {
    let (locks, body) = body.into_parts();
    if let Some(lock) = locks.iter().find(|lock| has_invisible_edge(lock.as_str())) {
        let bound = "names that neither start nor end with whitespace or an invisible character";
        let quoted = format!("\"{}\"", lock.as_str().escape_default());
        return Err(ApiError::invalid("locks", quoted, bound));
    }

    let first = locks[0].clone();
    acquire_one(
        caller,
        key,
        guessable_key,
        polling,
        first,
        Some(locks),
        body,
    )
    .await
}

fn has_invisible_edge(name: &str) -> bool {
    let mut from_end = name.chars().rev();
    let has_invisible_end = match (from_end.next(), from_end.next()) {
        // These select the form of an emoji or an ideograph, and end the flag of a region.
        (Some('\u{fe00}'..='\u{fe0f}' | '\u{e0100}'..='\u{e01ef}'), Some(base)) => {
            base.is_ascii() || is_invisible(base)
        }
        (Some('\u{e007f}'), Some('\u{e0020}'..='\u{e007e}')) => false,
        (last, _) => last.is_some_and(is_invisible),
    };
    has_invisible_end || name.starts_with(is_invisible)
}

/// Whether a character is whitespace, the blank Braille pattern, or has the Unicode property
/// `Default_Ignorable_Code_Point`. That property includes the ranges that are reserved for it.
fn is_invisible(character: char) -> bool {
    character.is_whitespace()
        || matches!(
            u32::from(character),
            0xad | 0x34f | 0x61c | 0x115f..=0x1160 | 0x17b4..=0x17b5 | 0x180b..=0x180f
                | 0x200b..=0x200f | 0x202a..=0x202e | 0x2060..=0x206f | 0x2800 | 0x3164
                | 0xfe00..=0xfe0f | 0xfeff | 0xffa0 | 0xfff0..=0xfff8 | 0x1bca0..=0x1bca3
                | 0x1d173..=0x1d17a | 0xe0000..=0xe0fff
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_characters_are_refused_only_at_the_edges() {
        for edge in " \u{a0}\u{ad}\u{200b}\u{200c}\u{200e}\u{2060}\u{3164}\u{fe0f}\u{feff}".chars()
        {
            assert!(has_invisible_edge(&format!("{edge}env/a")), "{edge:?}");
            assert!(has_invisible_edge(&format!("env/a{edge}")), "{edge:?}");
            assert!(!has_invisible_edge(&format!("env{edge}a")), "{edge:?}");
        }
        for name in [
            "env/\u{2764}\u{fe0f}",
            "1\u{fe0f}\u{20e3}",
            "\u{1f469}\u{200d}\u{1f4bb}",
            "\u{1f3f4}\u{e0067}\u{e0062}\u{e0073}\u{e0063}\u{e0074}\u{e007f}",
            "\u{645}\u{6cc}\u{200c}\u{631}\u{648}\u{645}",
            "\u{644}\u{637}\u{641}\u{627}\u{64b}",
            "cafe\u{301}",
        ] {
            assert!(!has_invisible_edge(name), "{name:?}");
        }
    }
}

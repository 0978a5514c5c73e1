//! Frees the memory of a buffer after a large message, because its connection may stay idle.

use bytes::BytesMut;

/// The capacity that an empty buffer keeps for the next message.
pub(crate) const KEPT_BYTES: usize = 64 << 10;

/// Replaces a buffer that is much larger than its content.
pub(crate) fn shrink(buffer: &mut BytesMut) {
    // A buffer that has just doubled must stay.
    let spare_max = KEPT_BYTES + 8 * buffer.len();
    // Unlike `capacity`, this also counts the consumed bytes at the beginning of the buffer.
    if buffer.try_reclaim(spare_max + 1) {
        *buffer = BytesMut::from(&**buffer);
    }
}

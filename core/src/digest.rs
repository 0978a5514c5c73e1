//! A 64-bit digest that is used to compare the states of replicas, and to check that a retry
//! contains the same operation as the original request.
//!
//! The algorithm is FNV-1a followed by the `SplitMix64` finalizer, which ensures that a change in
//! the last bytes affects every bit. The digest detects accidental differences, and is not
//! cryptographically secure.

/// The initial state of 64-bit FNV-1a.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
/// The multiplier of 64-bit FNV-1a.
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

/// A streaming hasher. The digest does not depend on how the input is split across writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Digest(u64);

impl Digest {
    pub(crate) const fn new() -> Self {
        Self(FNV_OFFSET_BASIS)
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
        }
    }

    /// Adds a string with a length prefix, so that moving the boundary between two strings changes
    /// the digest.
    pub(crate) fn write_str(&mut self, text: &str) {
        self.write_number(text.len() as u64);
        self.write(text.as_bytes());
    }

    pub(crate) fn write_number(&mut self, number: u64) {
        self.write(&number.to_le_bytes());
    }

    /// Returns the digest. The shifts and multipliers are those of the `SplitMix64` finalizer.
    pub(crate) const fn finish(self) -> u64 {
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

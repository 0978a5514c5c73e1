//! The errors of the history's database.

use lockring_core::codec;

/// Why the database could not be opened, read or written.
#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error("{0}")]
    Sled(#[from] sled::Error),
    #[error("a row cannot be decoded: {0}")]
    Row(#[from] codec::Error),
    #[error("{0}")]
    Format(&'static str),
    #[error("{0}")]
    Io(#[from] std::io::Error),
}

impl StoreError {
    /// Whether the database is corrupt or has an incompatible format, as opposed to an I/O error.
    pub(super) fn is_corruption(&self) -> bool {
        !matches!(self, Self::Sled(sled::Error::Io(_)) | Self::Io(_))
    }
}

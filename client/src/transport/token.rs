//! The access token of a client.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use super::connection::is_visible_ascii;
use crate::error::Error;
use crate::locked;
use crate::text::{clean, read_secret};

/// An access token that is either fixed or read from a file. Clones share the last valid value.
#[derive(Clone)]
pub(crate) struct Token {
    pub(crate) file: Option<PathBuf>,
    last_valid: Arc<Mutex<String>>,
}

impl Token {
    pub(crate) fn from_string(text: &str) -> Self {
        let last_valid = Arc::new(Mutex::new(clean(text)));
        Self {
            file: None,
            last_valid,
        }
    }

    pub(crate) fn from_file(path: PathBuf) -> Self {
        let file = Some(super::absolute(path));
        let last_valid = Arc::default();
        Self { file, last_valid }
    }

    /// Fails if the token file cannot be read, or if the token is empty or not visible ASCII.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if let Some(path) = &self.file {
            // Omit the path, which by mistake may be the token itself.
            let unreadable = |error| format!("cannot be read from its file: {error}");
            // Keep the contents, because a pipe can be read only once.
            *locked(&self.last_valid) = read_secret(path)
                .map_err(|error| Error::invalid("access token", unreadable(error)))?;
        }
        if !is_visible_ascii(&self.get()) {
            return Err(Error::invalid(
                "access token",
                "must be non-empty and contain only visible ASCII characters",
            ));
        }
        Ok(())
    }

    /// Returns the current token. A token file is read on every call, so that the token can be
    /// rotated. If the file is unreadable or invalid, for example while it is being replaced,
    /// returns the last valid token.
    pub(crate) fn get(&self) -> String {
        let contents = self.file.as_deref().map(read_secret);
        let mut last_valid = locked(&self.last_valid);
        if let Some(Ok(text)) = contents
            && is_visible_ascii(&text)
        {
            *last_valid = text;
        }
        last_valid.clone()
    }
}

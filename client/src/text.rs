//! Accepts secrets, certificates and settings in the form in which people save or paste them.

use std::ffi::OsString;
use std::path::Path;
use std::{fs, io};

/// Removes byte order marks, and the whitespace around the text and around each of its lines.
///
/// A byte order mark can also be in the middle, if PEM files were concatenated.
#[must_use]
pub fn clean(text: &str) -> String {
    let text = text.replace('\u{feff}', "");
    let lines: Vec<_> = text.trim().lines().map(str::trim).collect();
    lines.join("\n")
}

/// Splits a list of endpoints at commas and whitespace. Converts each scheme to lower case, and
/// removes trailing slashes.
#[must_use]
pub fn endpoints(list: &str) -> Vec<String> {
    let normalize = |url: &str| match url.split_once("://") {
        Some((scheme, rest)) => {
            format!("{}://{}", scheme.to_lowercase(), rest.trim_end_matches('/'))
        }
        None => url.to_owned(),
    };
    let list = clean(list).replace(',', " ");
    list.split_whitespace().map(normalize).collect()
}

/// Reads and [cleans](clean) a file that contains a secret.
///
/// # Errors
/// Fails if the file cannot be read, or is not UTF-8.
pub fn read_secret(path: &Path) -> io::Result<String> {
    fs::read_to_string(path).map(|text| clean(&text))
}

/// Reads and [cleans](clean) a PEM file. Its comments can have any encoding.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read_pem(path: &Path) -> io::Result<String> {
    fs::read(path).map(|bytes| clean(&String::from_utf8_lossy(&bytes)))
}

/// The [cleaned](clean) value of an environment variable, or `None` if nothing remains of it.
#[must_use]
pub fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name)
        .map(clean_os)
        .filter(|value| !value.is_empty())
}

/// Like [`clean`], but leaves a value unchanged that is not UTF-8, such as some paths.
#[must_use]
pub fn clean_os(value: OsString) -> OsString {
    value.to_str().map(clean).map_or(value, Into::into)
}

#[cfg(test)]
mod tests {
    use super::clean;

    #[test]
    fn only_marks_and_surrounding_whitespace_are_removed() {
        for (text, cleaned) in [
            ("\u{feff} two words\u{a0}\r\n", "two words"),
            ("  a \r\n\r\n\u{feff}\tb\r", "a\n\nb"),
            ("\u{feff}\r\n", ""),
        ] {
            assert_eq!(clean(text), cleaned);
            assert_eq!(clean(cleaned), cleaned);
        }
    }
}

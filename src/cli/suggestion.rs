//! Builds the commands that messages suggest, so that they work when pasted into a shell.

use std::fmt::{self, Display};

use super::options::Endpoints;
use super::print::shell_word;

/// A `lockring` command that connects to the same cluster as the running command.
pub(super) struct Suggestion {
    words: Vec<String>,
}

impl Suggestion {
    /// Starts with `lockring SUBCOMMAND` and the connection options that the environment does not
    /// supply. An access token is replaced by the placeholder `TOKEN`.
    pub(super) fn new(subcommand: &str, connection: &Endpoints) -> Self {
        let implied = Endpoints::of_environment().unwrap_or_default();
        let mut command = Self {
            words: vec![format!("lockring {subcommand}")],
        };
        if connection.urls != implied.urls {
            command = command.option("endpoints", connection.urls.join(","));
        }
        if connection.token.is_some() && connection.token != implied.token {
            command = command.option("token", "TOKEN");
        }
        for (option, file, implied) in [
            ("token-file", &connection.token_file, implied.token_file),
            ("cacert", &connection.cacert, implied.cacert),
            ("cert", &connection.cert, implied.cert),
            ("key", &connection.cert_key, implied.cert_key),
        ] {
            if let Some(path) = file.as_ref().filter(|_| *file != implied) {
                command = command.option(option, path.display());
            }
        }
        command
    }

    /// Adds `--NAME VALUE`.
    pub(super) fn option(mut self, name: &str, value: impl Display) -> Self {
        let value = value.to_string();
        let separator = if value.starts_with('-') { '=' } else { ' ' };
        self.words
            .push(format!("--{name}{separator}{}", shell_word(&value)));
        self
    }

    /// Returns the complete command, with `operand` as its last word.
    pub(super) fn on(mut self, operand: impl Display) -> String {
        let operand = operand.to_string();
        if operand.starts_with('-') {
            self.words.push("--".to_owned());
        }
        self.words.push(shell_word(&operand).into_owned());
        self.to_string()
    }
}

impl Display for Suggestion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_and_the_parser_recover_any_name() {
        let connection = Endpoints {
            urls: vec!["http://[::1]:1".into(), "http://b:2".into()],
            token_file: Some("my token".into()),
            ..Endpoints::default()
        };
        for name in ["a", "-a", "--help", "--", "a b", "it's", "$(a)", "~", "#"] {
            let release = Suggestion::new("release", &connection);
            let line = release.option("owner", name).option("fence", 7).on(name);

            let words = shlex::split(&line).unwrap();
            let command = crate::cli::command().mut_subcommand("release", |release| {
                release.mut_args(|option| option.env(None::<&str>))
            });
            let parsed = command.try_get_matches_from(words).unwrap();
            let parsed = parsed.subcommand_matches("release").unwrap();
            let raw = |id| Vec::from_iter(parsed.get_raw(id).unwrap());
            assert_eq!(raw("name"), [name], "{line}");
            assert_eq!(raw("owner"), [name], "{line}");
            assert_eq!(raw("urls"), ["http://[::1]:1", "http://b:2"], "{line}");
            assert_eq!(raw("token_file"), ["my token"], "{line}");
        }
    }

    #[test]
    fn an_access_token_is_not_repeated() {
        let connection = Endpoints {
            token: Some("s3cret".into()),
            ..Endpoints::of_environment().unwrap()
        };
        let line = Suggestion::new("ring watch", &connection).on("web");
        assert_eq!(line, "lockring ring watch --token TOKEN web");
    }
}

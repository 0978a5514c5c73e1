//! `lockring restore`

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use tempfile::NamedTempFile;

use super::exit::Exit;
use super::serve::Settings;
use super::{kept, print};
use crate::config::Member;
use crate::server::data::{self, DataError, RestoreOptions};

/// Create a new cluster from a backup
///
/// Stop all nodes first. Run this command on one host that has an empty data directory, with the
/// same settings as for `lockring serve`. Then start that node and add the other nodes.
///
/// The sessions in the backup keep their locks, and expire unless their clients renew them. Leases
/// that were granted after the backup are lost, and leases that were released after the backup are
/// held again. The command lists the leases and waiters that may not expire soon, with the commands
/// that end them.
///
/// Fencing tokens continue far above the tokens in the backup. No token is issued twice, provided
/// that this host's clock is correct.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring restore lockring.backup --config /etc/lockring/node.toml
  lockring restore lockring.backup --config /etc/lockring/node.toml --end-sessions
  age -d -i KEY lockring.backup.age | lockring restore - --config /etc/lockring/node.toml

After the restore, start the restored node. Then start each of the other nodes with an empty data
directory and add it with `lockring cluster add`.")]
pub(super) struct Restore {
    /// File created by `lockring backup`, or `-` for standard input
    backup: PathBuf,
    #[command(flatten)]
    settings: Settings,
    /// New API address, if the node has moved [default: the node's API address in `members`]
    #[arg(long, value_name = "URL")]
    api: Option<String>,
    /// New peer address, if the node has moved [default: the node's peer address in `members`]
    #[arg(long, value_name = "HOST:PORT")]
    peer: Option<String>,
    /// End all sessions and free their locks
    ///
    /// Use this option only if no holder is still working. Otherwise, a second client can acquire a
    /// lock that its holder is still using.
    #[arg(long, conflicts_with = "keep_sessions")]
    end_sessions: bool,
    /// Keep the sessions and their locks (the default)
    ///
    /// The sessions of ring members still end, unless they hold a lock. The members rejoin their
    /// rings.
    #[arg(long)]
    keep_sessions: bool,
    /// Restore into a test cluster while the original cluster is still running
    ///
    /// The test cluster must use different addresses. Do not let clients use it, because it grants
    /// the same locks as the original cluster.
    #[arg(long)]
    trial: bool,
    /// Confirm that this host's clock is right, although the data is ahead of it
    ///
    /// The new fencing tokens then start far above those of the old cluster. Use this option only
    /// if an error asks for it, and from then on in every restore or recovery of that cluster.
    #[arg(long)]
    data_is_ahead: bool,
}

impl Restore {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let mut config = self.settings.resolve().map_err(Exit::usage)?;
        let id = config.node.id;
        if let Some(member) = config
            .cluster
            .members
            .iter_mut()
            .find(|member| member.id == id)
        {
            let api = self.api.as_ref().unwrap_or(&member.api);
            let peer = self.peer.as_ref().unwrap_or(&member.peer);
            *member = Member::parse(id, api, peer).map_err(Exit::usage)?;
        }

        data::make_new_files_private();
        let input = if self.backup == Path::new("-") {
            Some(copy_stdin_to_file()?)
        } else {
            None
        };
        let backup = input.as_ref().map_or(&*self.backup, NamedTempFile::path);

        let options = RestoreOptions {
            end_sessions: self.end_sessions,
            is_trial: self.trial,
            is_data_ahead: self.data_is_ahead,
        };
        let progress = print::progress("checking and restoring the backup");
        let (restored, commands) =
            data::restore(&config, backup, options, kept::commands).map_err(with_exit_code)?;
        drop(progress);

        print::line(format_args!(
            "restored revision {}; its {} sessions were {}",
            restored.revision,
            restored.sessions,
            if self.end_sessions {
                "ended"
            } else {
                "kept, except those of ring members"
            }
        ))?;
        print_checkpoints(restored.checkpoints)?;
        // After a trial, the commands would end the same leases in the original cluster.
        if commands.is_empty() || self.trial {
            return Ok(());
        }
        print::line(format_args!(
            "\nThese waiters and leases may have ended after the backup was taken, and may not \
             expire soon.\nOnce the node is running, run the command for each one that its \
             owner no longer uses:\n{}",
            commands.join("\n")
        ))
    }
}

/// Tells the operator about the checkpoints that a restore or a recovery has brought back.
pub(super) fn print_checkpoints(count: u64) -> anyhow::Result<()> {
    print::line(format_args!(
        "brought back {count} checkpoints. A lock's checkpoint can be older than the last one \
         saved, or missing, so its next holder can repeat work or reuse a value"
    ))
}

/// Copies standard input to a file, because reading a backup needs random access.
fn copy_stdin_to_file() -> anyhow::Result<NamedTempFile> {
    let mut file = NamedTempFile::new().context("cannot create a temporary file")?;
    io::copy(&mut io::stdin().lock(), &mut file).context("cannot copy the backup")?;
    Ok(file)
}

/// Converts a [`DataError`] so that usage errors produce the exit code for invalid arguments.
pub(super) fn with_exit_code(error: DataError) -> anyhow::Error {
    match error {
        DataError::Usage(message) => Exit::usage(message).into(),
        // The message already includes its causes, which anyhow would print again.
        error => anyhow::anyhow!("{error}"),
    }
}

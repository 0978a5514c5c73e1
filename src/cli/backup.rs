//! `lockring backup`

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use indicatif::HumanBytes;
use lockring_client::wire::route;
use lockring_client::{Client, Connection};
use tokio::time::timeout;

use super::options::Endpoints;
use super::print;
use crate::server::data::Contents;

/// Download a backup of the cluster
///
/// The backup contains the cluster's complete state, including every write that was acknowledged
/// before the command started.
///
/// Keep backups secret. They contain the session IDs, which clients use as credentials.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring backup --output lockring.backup
  lockring backup --output - | age -r KEY --output $(date +%s).backup.age

To create a new cluster from a backup, use `lockring restore`.")]
pub(super) struct Backup {
    /// File to create or overwrite, or `-` for standard output
    ///
    /// A symbolic link is followed. A pipe or a device receives the backup as a stream.
    ///
    /// The command refuses to overwrite a backup of a different cluster, or a backup with a higher
    /// revision than the cluster's. Either can mean that the cluster has lost its data.
    #[arg(long, short, value_name = "FILE")]
    output: PathBuf,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// How long the download may go without receiving data. A timeout is needed because a server that
/// loses power does not close its connections.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

impl Backup {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        // The node measures its whole state before it responds.
        let client = self.endpoints.client_for_long_calls()?;
        let cannot_write = || format!("cannot write {}", self.output.display());
        match Output::open(&self.output).with_context(cannot_write)? {
            Output::Stream(mut stream) => self.download(&client, &mut stream).await.map(drop),
            Output::File(path) => {
                // Download to a temporary file, so that an existing backup is replaced only by a
                // complete one.
                let partial = path.with_added_extension("part");
                let mut file = create_partial(&partial)?;
                let downloaded = self.download(&client, &mut file).await;
                let result = downloaded.and_then(|bytes| publish(&file, bytes, &partial, &path));
                if result.is_err() {
                    // Ignore a failure to remove the file, and report the download error instead.
                    let _ = fs::remove_file(&partial);
                }
                result
            }
        }
    }

    /// Writes the backup to `to`, and returns its size in bytes.
    async fn download(&self, client: &Client, to: &mut File) -> anyhow::Result<u64> {
        let mut backup = request_backup(client, self.endpoints.normalized().len()).await?;
        copy(&mut backup, to).await
    }
}

/// Where the backup goes.
enum Output {
    /// Standard output, a pipe or a device.
    Stream(File),
    /// The path of a regular file, which need not exist. The path is not a symbolic link.
    File(PathBuf),
}

impl Output {
    fn open(path: &Path) -> io::Result<Self> {
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        if path == Path::new("-") {
            return Ok(Self::Stream(stdout));
        }
        match fs::metadata(path) {
            // With `/dev/stdout`, standard output can be a regular file, or a socket that cannot be
            // opened again.
            Ok(file) if is_same_file(&file, &stdout.metadata()?) => Ok(Self::Stream(stdout)),
            Ok(file) if !file.is_file() => {
                OpenOptions::new().write(true).open(path).map(Self::Stream)
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            // `canonicalize` would fail if the target of the last link does not exist yet.
            Ok(_) | Err(_) => {
                let mut path = path.to_owned();
                while path.is_symlink() {
                    path = directory(&path).join(path.read_link()?);
                }
                Ok(Self::File(path))
            }
        }
    }
}

fn is_same_file(a: &fs::Metadata, b: &fs::Metadata) -> bool {
    a.dev() == b.dev() && a.ino() == b.ino()
}

/// Verifies the download in `file`, and renames it from `partial` to `path`.
fn publish(file: &File, bytes: u64, partial: &Path, path: &Path) -> anyhow::Result<()> {
    let progress = print::progress("checking the backup");
    file.sync_all().context("cannot write the backup")?;
    let contents = Contents::of_backup(partial).context("cannot verify the download")?;
    // If the cluster has lost its data and been recreated, the file may be the last good backup.
    if let Some(reason) = contents.refusal_to_overwrite(path) {
        anyhow::bail!(
            "cannot replace {}: {reason}. If the cluster has lost its data, restore this file. \
             Otherwise, delete the file and try again.",
            path.display()
        );
    }
    // The rename is durable only after an fsync of the directory.
    fs::rename(partial, path)
        .and_then(|()| File::open(directory(path))?.sync_all())
        .with_context(|| format!("cannot create {}", path.display()))?;
    drop(progress);

    print::line(format_args!(
        "saved revision {} with {} locks and {} sessions ({bytes} bytes)",
        contents.revision, contents.locks, contents.sessions,
    ))
}

/// Creates the temporary file for the download. The file remains locked until it is closed, so that
/// a concurrent backup does not take it for a leftover.
fn create_partial(path: &Path) -> anyhow::Result<File> {
    let cannot_write = || format!("cannot write {}", path.display());
    // Delete what an interrupted download has left. Writing to that file would keep its owner, its
    // mode and its other links.
    if fs::symlink_metadata(path).is_ok_and(|leftover| leftover.is_file()) {
        // A file that cannot be opened may be in use by another user's backup.
        let leftover = OpenOptions::new().write(true).open(path).with_context(|| {
            format!(
                "cannot open {}; delete it unless a backup is running",
                path.display()
            )
        })?;
        lock_partial(&leftover, path)?;
        fs::remove_file(path).with_context(cannot_write)?;
    }

    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .with_context(cannot_write)?;
    lock_partial(&file, path)?;
    Ok(file)
}

/// Locks a temporary file, unless a concurrent backup is using it.
fn lock_partial(file: &File, path: &Path) -> anyhow::Result<()> {
    // Ignore other errors, because some file systems do not support locking.
    let is_locked = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    // A concurrent backup may have renamed or replaced the file since it was opened.
    let inode = |metadata: io::Result<fs::Metadata>| metadata.ok().map(|file| file.ino());
    if is_locked || inode(fs::metadata(path)) != inode(file.metadata()) {
        anyhow::bail!("another backup is writing {}", path.display());
    }
    Ok(())
}

/// The directory that contains `path`, which is `.` for a bare file name.
fn directory(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Requests the backup. If a node fails, tries the next one.
async fn request_backup(
    client: &Client,
    node_count: usize,
) -> Result<Connection, lockring_client::Error> {
    let _progress = print::progress("requesting the backup");
    let mut opened = client.open_stream(route::CLUSTER_BACKUP).await;
    for _ in 1..node_count {
        if opened.is_ok() {
            break;
        }
        opened = client.open_stream(route::CLUSTER_BACKUP).await;
    }
    opened.map(|(connection, _)| connection)
}

/// Streams the backup to `to`, and returns its size in bytes.
async fn copy(backup: &mut Connection, to: &mut impl Write) -> anyhow::Result<u64> {
    let progress = print::progress("downloading");
    let mut copied = 0;
    let mut bytes = Vec::new();
    loop {
        let Ok(is_complete) = timeout(READ_TIMEOUT, backup.read_stream(&mut bytes)).await else {
            let seconds = READ_TIMEOUT.as_secs();
            anyhow::bail!("the download was interrupted: no data for {seconds} s");
        };
        let is_complete = is_complete.context("the download was interrupted")?;
        to.write_all(&bytes).context("cannot write the backup")?;
        copied += bytes.len() as u64;
        bytes.clear();
        if is_complete {
            to.flush().context("cannot write the backup")?;
            return Ok(copied);
        }
        progress.set_message(format!("downloading: {}", HumanBytes(copied)));
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use lockring_client::{Call, Endpoint};

    use super::*;

    #[test]
    fn two_backups_do_not_write_to_the_same_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lockring.backup.part");
        let mut file = create_partial(&path).unwrap();
        file.write_all(b"the beginning").unwrap();
        let error = create_partial(&path).unwrap_err().to_string();
        assert!(error.contains("another backup"), "{error}");
        assert_eq!(fs::read(&path).unwrap(), b"the beginning");
        // The first backup is interrupted.
        drop(file);
        create_partial(&path).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"");
    }

    #[tokio::test]
    async fn download_ends_if_the_server_stops_sending() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let endpoint = Endpoint::parse(&url).unwrap();
        let mut backup = Connection::open(&endpoint, None, READ_TIMEOUT)
            .await
            .unwrap();
        let (mut server, _) = listener.accept().unwrap();
        let response = b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nthe beginning";
        server.write_all(response).unwrap();
        let call = Call::get(route::CLUSTER_BACKUP);
        assert_eq!(backup.open_stream(call).await.unwrap().status, 200);
        // With the clock paused, timers fire as soon as the runtime is idle.
        tokio::time::pause();
        let error = copy(&mut backup, &mut io::sink()).await.unwrap_err();
        assert!(error.to_string().contains("no data for 30 s"), "{error}");
    }
}

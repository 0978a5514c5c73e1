//! The channel between `exec` and its supervisor.
//!
//! The channel is a Unix socket pair that preserves message boundaries (`SOCK_SEQPACKET`). When
//! either process dies, for whatever reason, the other process sees the channel close.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use lockring_client::SessionId;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recv, recvmsg, send, sendmsg,
    socketpair,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixStream;

use super::margins::Margins;
use crate::cli::options::Endpoints;

/// The first message from `exec` to the supervisor. It starts the command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Start {
    /// The time until which the lease is guaranteed to be valid, in nanoseconds on the boot-time
    /// clock.
    pub(super) deadline: u64,
    pub(super) margins: Margins,
    /// The session that holds the lease. If `exec` dies, the supervisor reports the death of this
    /// session to the cluster at `endpoints`.
    pub(super) session: SessionId,
    pub(super) endpoints: Endpoints,
}

/// The file descriptors with which the command is started.
///
/// They are passed with the first message (`SCM_RIGHTS`). The supervisor cannot simply inherit the
/// standard input of `exec`, because its own standard input is the channel.
#[derive(Debug)]
pub(super) struct InheritedFds<F = OwnedFd> {
    /// See [`write_command`].
    pub(super) command: F,
    /// Standard input.
    pub(super) input: F,
    /// See [`lockring_client::LockGuard::liveness_file`].
    pub(super) liveness_file: Option<F>,
}

/// Messages from `exec` to the supervisor after [`Start`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ToSupervisor {
    /// The new [`Start::deadline`].
    Deadline(u64),
    /// A signal to forward to the command's process group.
    Signal(i32),
    /// The lease was revoked. Unlike a second forwarded SIGTERM, this message never aborts the
    /// cleanup of the command's descendants.
    Revoked,
}

/// Messages from the supervisor to `exec`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FromSupervisor {
    /// The command has started, in the process group with this ID.
    Started(i32),
    /// The command was stopped by this signal, such as SIGTTIN. It can be continued.
    Stopped(i32),
    /// The command died from SIGINT. `Exited` follows.
    Interrupted,
    /// The command has exited on its own, and the grace period for its descendants has started.
    Finished,
    /// The command has exited, and these descendants are being killed. `Exited` follows.
    LeftBehind(String),
    /// The command and all its descendants are dead, except for processes that run as another user.
    Exited {
        /// The exit code, as a shell would return it.
        code: u8,
        /// Whether the supervisor terminated the command because the lease was about to expire.
        lease_lost: bool,
        /// The signal that terminated descendants. `None` if the descendants finished, or if only
        /// daemons exceeded the grace period after the command exited on its own.
        cut_short_by: Option<i32>,
    },
}

/// The maximum size of any message after the first, in bytes.
const MESSAGE_BYTES_MAX: usize = 512;
/// The maximum size of the first message, in bytes.
const START_BYTES_MAX: usize = 64 << 10;

/// Creates a channel and returns its two ends.
pub(super) fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = SocketFlags::CLOEXEC;
    Ok(socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        flags,
        None,
    )?)
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(message).expect("messages contain only numbers and text")
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Writes the command and its arguments to a file in memory, which can be larger than a message.
///
/// They must not be arguments of the supervisor. `pkill -9 -f JOB` would otherwise kill the
/// supervisor too, and the job's child processes would outlive the lease.
pub(super) fn write_command(command: &[OsString]) -> io::Result<File> {
    let words: Vec<_> = command.iter().map(|word| word.as_bytes()).collect();
    let mut file = File::from(memfd_create(c"command", MemfdFlags::CLOEXEC)?);
    file.write_all(&encode(&words))?;
    file.rewind()?;
    Ok(file)
}

/// The inverse of [`write_command`].
pub(super) fn read_command(file: OwnedFd) -> io::Result<Vec<OsString>> {
    let mut bytes = Vec::new();
    File::from(file).read_to_end(&mut bytes)?;
    let words: Vec<Vec<u8>> = decode(&bytes)?;
    Ok(words.into_iter().map(OsString::from_vec).collect())
}

/// Waits for the first message. Returns `None` if the channel is closed.
pub(super) fn receive_first(end: BorrowedFd<'_>) -> io::Result<Option<(Start, InheritedFds)>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut bytes = vec![0; START_BYTES_MAX];
    let into = &mut [io::IoSliceMut::new(&mut bytes)];
    let count = recvmsg(end, into, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?.bytes;

    let inherited = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => Some(InheritedFds {
            command: files.next()?,
            input: files.next()?,
            liveness_file: files.next(),
        }),
        _ => None,
    });
    // The first message always carries a file descriptor, so its absence means that the channel has
    // closed.
    let Some(inherited) = inherited else {
        return Ok(None);
    };
    Ok(Some((decode(&bytes[..count])?, inherited)))
}

/// One end of the channel. The first message is received with [`receive_first`] instead.
///
/// tokio has no type for `SOCK_SEQPACKET` sockets. `UnixStream` works here because it is used only
/// to wait for readiness. Each message is sent or received directly, with a single system call.
#[derive(Debug)]
pub(super) struct Channel(UnixStream);

impl Channel {
    pub(super) fn new(end: OwnedFd) -> io::Result<Self> {
        let end = std::os::unix::net::UnixStream::from(end);
        end.set_nonblocking(true)?;
        Ok(Self(UnixStream::from_std(end)?))
    }

    /// Sends the first message.
    pub(super) fn send_first(
        &self,
        start: &Start,
        inherited: &InheritedFds<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let bytes = encode(start);
        if bytes.len() > START_BYTES_MAX {
            return Err(io::Error::other("the connection options are too long"));
        }
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        let files: Vec<_> = [inherited.command, inherited.input]
            .into_iter()
            .chain(inherited.liveness_file)
            .collect();
        let fits = ancillary.push(SendAncillaryMessage::ScmRights(&files));
        assert!(fits, "the space is for three file descriptors");

        sendmsg(
            &self.0,
            &[io::IoSlice::new(&bytes)],
            &mut ancillary,
            SendFlags::NOSIGNAL,
        )?;
        Ok(())
    }

    /// Receives the next message, or returns `None` if the channel is closed. This method is
    /// cancellation-safe.
    pub(super) async fn next<T: DeserializeOwned>(&self) -> io::Result<Option<T>> {
        let mut bytes = [0; MESSAGE_BYTES_MAX];
        let end = &self.0;
        loop {
            let receive = || Ok(recv(end, bytes.as_mut_slice(), RecvFlags::empty())?.0);
            match end.async_io(Interest::READABLE, receive).await {
                Ok(0) => return Ok(None),
                Ok(count) => return decode(&bytes[..count]).map(Some),
                // The peer died with unread messages. The kernel reports this error once, before it
                // delivers the messages that the peer had already sent, so keep reading.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a message without blocking, and ignores errors.
    ///
    /// The sender must keep running even if the peer has stopped reading, so the message is dropped
    /// if the socket buffer is full. A dead peer is detected by [`Self::next`], which returns
    /// `None`.
    pub(super) fn send(&self, message: &impl Serialize) {
        let _ = send(&self.0, &encode(message), SendFlags::NOSIGNAL);
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn messages_arrive_whole_until_the_channel_closes() {
        let (ours, theirs) = pair().unwrap();
        let ours = Channel::new(ours).unwrap();
        let input = tempfile::tempfile().unwrap();
        let words = [
            OsString::from_vec(vec![0xff; 4 * START_BYTES_MAX]),
            "".into(),
        ];
        let command = write_command(&words).unwrap();
        let mut start = Start {
            deadline: 7,
            margins: Margins::of(Duration::from_secs(10)),
            session: SessionId::from_bits(9),
            endpoints: Endpoints::default(),
        };
        let inherited = InheritedFds {
            command: command.as_fd(),
            input: input.as_fd(),
            liveness_file: None,
        };
        ours.send_first(&start, &inherited).unwrap();
        let (received, files) = receive_first(theirs.as_fd()).unwrap().unwrap();
        assert_eq!(read_command(files.command).unwrap(), words);
        assert_eq!((received.deadline, received.session), (7, start.session));
        start.endpoints.urls = vec!["u".repeat(START_BYTES_MAX)];
        assert!(ours.send_first(&start, &inherited).is_err());

        let theirs = Channel::new(theirs).unwrap();
        let exited = FromSupervisor::Exited {
            code: 7,
            lease_lost: true,
            cut_short_by: Some(9),
        };
        theirs.send(&FromSupervisor::Stopped(21));
        theirs.send(&exited);
        let stopped = Some(FromSupervisor::Stopped(21));
        assert_eq!(ours.next().await.unwrap(), stopped);
        assert_eq!(ours.next().await.unwrap(), Some(exited));
        // The other side dies before it reads this message.
        ours.send(&ToSupervisor::Signal(15));
        drop(theirs);
        assert_eq!(ours.next::<FromSupervisor>().await.unwrap(), None);
        // Sending to a closed channel does nothing.
        ours.send(&ToSupervisor::Signal(15));
    }

    #[tokio::test]
    async fn last_message_arrives_even_if_the_sender_left_messages_unread() {
        let (ours, theirs) = pair().unwrap();
        let ours = Channel::new(ours).unwrap();
        let theirs = Channel::new(theirs).unwrap();
        ours.send(&ToSupervisor::Deadline(7));
        theirs.send(&FromSupervisor::Stopped(21));
        drop(theirs);
        let stopped = Some(FromSupervisor::Stopped(21));
        assert_eq!(ours.next().await.unwrap(), stopped);
        assert_eq!(ours.next::<FromSupervisor>().await.unwrap(), None);
    }

    #[tokio::test]
    async fn send_does_not_block_when_the_other_side_does_not_read() {
        let (ours, theirs) = pair().unwrap();
        let ours = Channel::new(ours).unwrap();
        for _ in 0..100_000 {
            ours.send(&ToSupervisor::Deadline(u64::MAX));
        }
        drop(theirs);
        assert_eq!(ours.next::<FromSupervisor>().await.unwrap(), None);
    }

    #[test]
    fn receive_first_returns_none_if_the_channel_is_closed() {
        let (ours, theirs) = pair().unwrap();
        drop(ours);
        assert!(receive_first(theirs.as_fd()).unwrap().is_none());
    }
}

//! The socket of a client connection, and how long it waits for a client that does not read.
//!
//! Linux closes a connection after `TCP_USER_TIMEOUT` if the client does not read its response, or
//! if the client's host does not acknowledge data. Without that option, Linux retransmits for about
//! 15 minutes, and the event streams of a failed host would count toward the limits all that time.
//!
//! The receiver of a backup may pause for longer, for example while `gpg` asks for a passphrase.
//! hyper owns the socket while it serves a request, so the handler cannot change the option.
//! It sets [`Peer::receives_backup`] instead, and the next write changes the option.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::peer::Peer;
use crate::service::BACKUP_TIMEOUT;

/// The `TCP_USER_TIMEOUT` of a connection that does not receive a backup.
pub(super) const UNRESPONSIVE: Duration = Duration::from_secs(30);

/// A client's connection, with or without TLS.
pub(super) struct Socket<S> {
    stream: S,
    /// Returns the TCP connection underneath `stream`.
    tcp: fn(&S) -> &TcpStream,
    pub(super) peer: Arc<Peer>,
    has_backup_timeout: bool,
}

/// Sets the options of a new connection. Errors are ignored, because the connection also works
/// without these options.
pub(super) fn set_options(stream: &TcpStream) {
    // Disable Nagle's algorithm, which can delay a short response in order to fill a packet.
    let _ = stream.set_nodelay(true);
    set_user_timeout(stream, UNRESPONSIVE);
}

#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
fn set_user_timeout(stream: &TcpStream, timeout: Duration) {
    #[cfg(target_os = "linux")]
    let _ = rustix::net::sockopt::set_tcp_user_timeout(stream, timeout.as_millis() as u32);
}

impl<S: AsyncRead + Unpin> Socket<S> {
    pub(super) fn new(stream: S, tcp: fn(&S) -> &TcpStream, peer: Arc<Peer>) -> Self {
        Self {
            stream,
            tcp,
            peer,
            has_backup_timeout: false,
        }
    }

    /// Closes the socket. After a backup, first waits for the client to close its end, because the
    /// end of the backup may still be in the kernel's buffer, and Linux gives up on a closed socket
    /// after a few minutes.
    pub(super) async fn close(mut self) {
        if self.has_backup_timeout {
            let mut discarded = tokio::io::sink();
            let closed = tokio::io::copy(&mut self.stream, &mut discarded);
            let _ = timeout(BACKUP_TIMEOUT, closed).await;
        }
    }
}

impl<S: Unpin> Socket<S> {
    fn writer(&mut self) -> Pin<&mut S> {
        if !self.has_backup_timeout && self.peer.receives_backup.load(Relaxed) {
            set_user_timeout((self.tcp)(&self.stream), BACKUP_TIMEOUT);
            self.has_backup_timeout = true;
        }
        Pin::new(&mut self.stream)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use rustix::net::sockopt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn connections_to_failed_machines_are_closed_after_30_s() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        set_options(&stream);
        assert_eq!(sockopt::tcp_user_timeout(&stream).unwrap(), 30_000);
    }
}

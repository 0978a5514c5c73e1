//! One direction of one connection.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use lockring_core::NodeId;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How many unread bytes a connection holds before writes must wait.
const WINDOW_BYTES: usize = 256 << 10;

/// After how long TCP's keep-alive closes a connection to a peer without power. Real nodes use the
/// same time.
const VANISHED_MS: u64 = 10_000;

/// The state shared by both ends and the network.
#[derive(Debug)]
pub(super) struct Pipe {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    /// Data in flight and its arrival times. New data has no arrival time until the next delivery.
    under_way: VecDeque<(Option<u64>, Vec<u8>)>,
    /// Data that has arrived but has not been read.
    arrived: VecDeque<u8>,
    /// The number of bytes that have been written and not read.
    bytes: usize,
    /// The latest arrival time so far. Later data does not arrive earlier.
    last_due_ms: u64,
    /// The writer has closed the connection.
    writer_closed: bool,
    /// The reader has closed the connection.
    reader_closed: bool,
    /// The connection is broken.
    broken: bool,
    /// When the writer lost power. Since then, nothing arrives, not even the end of the stream.
    silent_since_ms: Option<u64>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    pub(super) fn new(from: NodeId, to: NodeId) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            from,
            to,
            under_way: VecDeque::new(),
            arrived: VecDeque::new(),
            bytes: 0,
            last_due_ms: 0,
            writer_closed: false,
            reader_closed: false,
            broken: false,
            silent_since_ms: None,
            reader: None,
            writer: None,
        }))
    }

    /// Sets the arrival times of new data, and delivers what is due. Calls `record` with all
    /// delivered data. A write of more than `bytes_max` is held, with all data after it.
    pub(super) fn deliver(
        &mut self,
        now_ms: u64,
        bytes_max: Option<usize>,
        mut latency: impl FnMut() -> u64,
        mut record: impl FnMut(&[u8]),
    ) {
        for (due, _) in self.under_way.iter_mut().filter(|(due, _)| due.is_none()) {
            self.last_due_ms = self.last_due_ms.max(now_ms + latency());
            *due = Some(self.last_due_ms);
        }
        let mut moved = false;
        while let Some((Some(due), bytes)) = self.under_way.front()
            && bytes_max.is_none_or(|most| bytes.len() <= most)
            && *due <= now_ms
        {
            let (_, bytes) = self.under_way.pop_front().expect("the queue is not empty");
            record(&bytes);
            self.arrived.extend(bytes);
            moved = true;
        }
        let at_end = self.under_way.is_empty() && (self.writer_closed || self.broken);
        if (moved || at_end)
            && let Some(reader) = self.reader.take()
        {
            reader.wake();
        }
    }

    /// Breaks the connection. Data in flight is lost, or still arrives if `late` is true.
    pub(super) fn snap(&mut self, late: bool) {
        self.broken = true;
        self.silent_since_ms = None;
        if !late {
            self.under_way.clear();
            self.arrived.clear();
        }
        self.wake();
    }

    /// Handles a power loss of the writer. Data in flight is lost.
    pub(super) fn stall(&mut self, now_ms: u64) {
        self.silent_since_ms = Some(now_ms);
        self.under_way.clear();
    }

    /// Whether the writer has had no power for so long that TCP's keep-alive closes the connection.
    pub(super) fn has_vanished(&self, now_ms: u64) -> bool {
        self.silent_since_ms
            .is_some_and(|since| now_ms.saturating_sub(since) >= VANISHED_MS)
    }

    /// Whether neither end uses the connection any more.
    pub(super) fn is_over(&self) -> bool {
        self.reader_closed && (self.writer_closed || self.broken)
    }

    fn wake(&mut self) {
        for waker in [self.reader.take(), self.writer.take()] {
            waker.into_iter().for_each(Waker::wake);
        }
    }
}

fn reset() -> io::Error {
    io::Error::from(io::ErrorKind::ConnectionReset)
}

/// The reading end.
#[derive(Debug)]
pub(super) struct Reader(pub(super) Arc<Mutex<Pipe>>);

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut pipe = self.0.lock();
        if pipe.arrived.is_empty() {
            if pipe.under_way.is_empty() && pipe.silent_since_ms.is_none() {
                if pipe.broken {
                    return Poll::Ready(Err(reset()));
                }
                if pipe.writer_closed {
                    return Poll::Ready(Ok(()));
                }
            }
            pipe.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let length = buffer.remaining().min(pipe.arrived.len());
        let bytes: Vec<u8> = pipe.arrived.drain(..length).collect();
        buffer.put_slice(&bytes);
        pipe.bytes -= length;
        if let Some(writer) = pipe.writer.take() {
            writer.wake();
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut pipe = self.0.lock();
        pipe.reader_closed = true;
        pipe.wake();
    }
}

/// The writing end.
#[derive(Debug)]
pub(super) struct Writer(pub(super) Arc<Mutex<Pipe>>);

impl AsyncWrite for Writer {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut pipe = self.0.lock();
        if pipe.broken || pipe.reader_closed {
            return Poll::Ready(Err(reset()));
        }
        let room = WINDOW_BYTES.saturating_sub(pipe.bytes).min(bytes.len());
        if room == 0 && !bytes.is_empty() {
            pipe.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        pipe.bytes += room;
        pipe.under_way.push_back((None, bytes[..room].to_vec()));
        Poll::Ready(Ok(room))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().writer_closed = true;
        Poll::Ready(Ok(()))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.lock().writer_closed = true;
    }
}

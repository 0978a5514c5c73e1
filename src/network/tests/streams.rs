use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;

use super::*;
use crate::network::memory::PIPE_BYTES;

/// Counts the writes to a connection.
struct Counting<W> {
    writes: Arc<AtomicUsize>,
    to: W,
}

impl<W: AsyncWrite + Unpin> AsyncWrite for Counting<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writes.fetch_add(1, Ordering::Relaxed);
        Pin::new(&mut self.to).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.to).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.to).poll_shutdown(cx)
    }
}

/// Returns two connected streams, and a counter of the first stream's writes.
fn connected() -> (FrameStream, FrameStream, Arc<AtomicUsize>) {
    let (near, far) = tokio::io::duplex(PIPE_BYTES);
    let writes = Arc::new(AtomicUsize::new(0));
    let Duplex { read, write, .. } = Duplex::split(near);
    let near = Duplex {
        read,
        write: Box::new(Counting {
            writes: writes.clone(),
            to: write,
        }),
        certificate: None,
    };
    let framed = |duplex| FrameStream::new(duplex, &limits(), limits().body_bytes_max);
    (framed(near), framed(Duplex::split(far)), writes)
}

#[tokio::test(start_paused = true)]
async fn buffered_frames_are_written_together_and_in_order() {
    let (mut near, mut far, writes) = connected();
    let frames: Vec<Frame> = (0..100).map(|i| Frame::new(i, vec![i; 100])).collect();
    for frame in frames.clone() {
        near.sender.feed(frame).await.unwrap();
    }
    near.sender.flush().await.unwrap();
    assert_eq!(writes.load(Ordering::Relaxed), 1);
    for frame in frames {
        assert_eq!(far.receive().await.unwrap(), Some(frame));
    }
    assert!(far.receiver.receive_ready().is_none());
}

#[tokio::test(start_paused = true)]
async fn directions_are_independent() {
    let (near, far, _) = connected();
    let (mut near_sender, mut near_receiver) = near.split();
    let (mut far_sender, mut far_receiver) = far.split();
    near_sender.send(Frame::new(1, "question")).await.unwrap();
    near_sender.close().await.unwrap();
    assert_eq!(
        far_receiver.receive().await.unwrap(),
        Some(Frame::new(1, "question"))
    );
    assert_eq!(far_receiver.receive().await.unwrap(), None);
    far_sender.send(Frame::new(2, "answer")).await.unwrap();
    assert_eq!(
        near_receiver.receive().await.unwrap(),
        Some(Frame::new(2, "answer"))
    );
}

#[tokio::test(start_paused = true)]
async fn sender_waits_for_a_slow_receiver() {
    const BODY_BYTES: usize = 64 << 10;
    let (mut near, mut far, _) = connected();
    let frame = || Frame::new(1, vec![0; BODY_BYTES]);
    let mut taken = 0;
    let fill = async {
        loop {
            near.sender.feed(frame()).await.unwrap();
            taken += 1;
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_millis(100), fill)
            .await
            .is_err()
    );
    // The sender accepts frames until its buffer is full, so the last one can exceed the limit.
    let most = 1 + (limits().unwritten_bytes_max + PIPE_BYTES) / BODY_BYTES;
    assert!(
        taken <= most,
        "{taken} frames were taken, at most {most} fit"
    );

    let drain = async { while far.receive().await.unwrap().is_some() {} };
    let finish = async {
        near.sender.feed(frame()).await.unwrap();
        near.sender.close().await.unwrap();
    };
    within(futures_util::future::join(drain, finish)).await;
}

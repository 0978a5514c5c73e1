//! The timeouts for HTTP client connections.

use std::time::Duration;

/// The timeouts for HTTP client connections.
///
/// In addition, on Linux, a client that does not read its response is disconnected after
/// [`super::socket::UNRESPONSIVE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// The timeout for receiving the request line and the headers, measured from the previous
    /// response or from the start of the connection. This is therefore also the idle timeout.
    pub head: Duration,
    /// The timeout for receiving a request body.
    pub body: Duration,
    /// The time that in-flight requests have to complete when the node shuts down.
    pub drain: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            head: Duration::from_secs(75),
            body: Duration::from_secs(20),
            drain: Duration::from_secs(5),
        }
    }
}

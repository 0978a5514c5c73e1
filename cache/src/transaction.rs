//! Buffers the commands that a client sends between `MULTI` and `EXEC`.

use hashbrown::HashMap;

use crate::command::{Command, Operation, OwnedOperation};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::queue::{Entry, ReplyQueue};
use crate::reply::{Refusal, Reply};

/// The entries that `EXEC` will add to the [`ReplyQueue`].
#[derive(Debug)]
pub(crate) struct Transaction {
    /// Identifies the transaction within its connection.
    pub(crate) number: u64,
    entries: Vec<Entry>,
    commands: usize,
    bytes: usize,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// The current command has exceeded the transaction's size limit, and the error has not been
    /// reported to the client yet.
    TooLarge,
    /// A command was rejected, so `EXEC` will fail.
    Aborted,
}

impl Transaction {
    pub(crate) const fn new(number: u64) -> Self {
        Self {
            number,
            entries: Vec::new(),
            commands: 0,
            bytes: 0,
            state: State::Open,
        }
    }

    pub(crate) const fn memory(&self) -> usize {
        self.bytes
    }

    pub(crate) fn push_operation(&mut self, operation: Operation<'_>) {
        // A command on the whole keyspace takes too long to run atomically, so its operations get
        // no transaction number.
        let number = (!operation.command.is_keyspace()).then_some(self.number);
        let operation = OwnedOperation::copy(operation, number);
        self.push(Entry::waiting(operation, None));
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        if self.state != State::Open {
            return;
        }
        self.bytes += entry.memory();
        self.entries.push(entry);
        if self.bytes > MESSAGE_BYTES_MAX {
            // Discard the entries, but remember that the client has not been told yet.
            self.abort();
            self.state = State::TooLarge;
        }
    }

    /// Completes the current command, and returns its immediate reply: `QUEUED`, or an error if the
    /// command made the transaction too large.
    pub(crate) fn end_command(&mut self) -> Reply {
        if self.state == State::TooLarge {
            self.state = State::Aborted;
            return Reply::error("ERR the transaction is too large");
        }
        self.commands += 1;
        Reply::Simple("QUEUED".into())
    }

    pub(crate) fn abort(&mut self) {
        self.state = State::Aborted;
        self.entries = Vec::new();
        self.bytes = 0;
    }

    /// Queues a load of each key that the transaction first reads with `GET` and then uses in
    /// another way. The transaction itself cannot wait for the origin, because it is atomic.
    pub(crate) fn preload(&self, queue: &mut ReplyQueue) {
        // For each key, its first operation if that is a `GET` that has not been queued yet.
        let mut first_gets = HashMap::new();
        for entry in &self.entries {
            let Entry::Waiting(waiting) = entry else {
                continue;
            };
            let operation = waiting.operation.borrow();
            if operation.command.is_keyspace() {
                continue;
            }
            let is_get = operation.command == Command::Get;
            let first = first_gets
                .entry(operation.args.get(0))
                .or_insert_with(|| is_get.then_some(operation));
            if let Some(get) = first.take_if(|_| !is_get) {
                queue.push(Entry::preload(get));
            }
        }
    }

    /// Implements `EXEC`: appends the header of the reply array and the buffered entries to
    /// `queue`. Fails if the transaction was aborted.
    pub(crate) fn commit(self, queue: &mut ReplyQueue) -> Result<(), Refusal> {
        if self.state != State::Open {
            return Err("EXECABORT Transaction discarded because of previous errors.".into());
        }
        queue.push(Entry::ArrayHeader(self.commands));
        for entry in self.entries {
            queue.push(entry);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_transaction_releases_its_memory_and_runs_nothing() {
        let echo = Reply::Bulk(vec![0; MESSAGE_BYTES_MAX / 2].into());
        let mut transaction = Transaction::new(1);
        let replies = [(); 3].map(|()| {
            transaction.push(Entry::Ready(echo.clone()));
            matches!(transaction.end_command(), Reply::Error(_))
        });
        assert_eq!(replies, [false, true, false]);
        assert_eq!(transaction.memory(), 0);

        let mut queue = ReplyQueue::default();
        assert!(transaction.commit(&mut queue).is_err());
        assert_eq!(queue.memory(), 0);
    }
}

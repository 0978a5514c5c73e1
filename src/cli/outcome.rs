//! Reports the outcome of a command, as a message and an exit code.

use std::process::ExitCode;

use lockring_client::Error;

use super::exit::{Exit, FAILURE, code_of_call, holder_value};
use super::hint::hint;
use super::options::{Endpoints, block_on};
use super::print;

/// Prints the error, if any, and returns the exit code. If `endpoints` is set and a call failed
/// because the cluster is unavailable, also prints a troubleshooting hint.
pub(super) fn report(result: anyhow::Result<()>, endpoints: Option<&Endpoints>) -> ExitCode {
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };

    let exit = error.downcast_ref::<Exit>();
    let call = error.downcast_ref::<Error>();
    let code = match (exit, call) {
        (Some(exit), _) => exit.code,
        (None, Some(call)) => code_of_call(call),
        (None, None) => FAILURE,
    };

    if exit.is_none_or(|exit| !exit.message.is_empty()) {
        // Stop at the client's `Error`, whose message already includes its causes.
        let last = error.chain().position(|cause| cause.is::<Error>());
        let causes: Vec<_> = error
            .chain()
            .take(last.map_or(usize::MAX, |last| last + 1))
            .map(ToString::to_string)
            .collect();
        let value = call.map(holder_value).unwrap_or_default();
        print::message(format_args!("lockring: {}{value}", causes.join(": ")));
    }
    if let (Some(call), Some(endpoints)) = (call, endpoints)
        && let Ok(Some(hint)) = block_on(async { Ok(hint(call, endpoints).await) })
    {
        print::message(hint);
    }
    ExitCode::from(code)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn lost_connection_is_a_failure() {
        let lost = io::Error::from(io::ErrorKind::BrokenPipe);
        let error = anyhow::Error::from(lost).context("a worker lost its connection");
        assert_eq!(report(Err(error), None), ExitCode::FAILURE);
    }
}

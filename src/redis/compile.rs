//! Compiles scripts in a child process.
//!
//! The Luau compiler does not limit its stack, time or memory, and a script of a few kilobytes can
//! overflow the stack. Compiling on a thread would be unsafe, because a thread cannot be killed and
//! a stack overflow aborts the whole node. The node therefore runs its own binary as a child
//! process, which sets resource limits on itself, reads the script from standard input, and writes
//! the result to standard output.

use std::io::{self, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use mlua::chunk::Compiler;
use rustix::process::{Resource, Signal, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::time::timeout;

use super::meter::with_steps;
use crate::program::this_program;

/// The subcommand that runs [`compile_for_parent`].
pub(crate) const COMPILE_COMMAND: &str = "compile-script";

/// The CPU time limit of the child process. The scripts of lock libraries compile in less than a
/// millisecond.
const CPU_SECONDS_MAX: u64 = 1;
/// The limit on the data segment of the child process (`RLIMIT_DATA`). It is set only on Linux.
const MEMORY_BYTES_MAX: u64 = 64 << 20;
/// The stack size of the thread on which the child process runs the compiler.
const STACK_BYTES_MAX: usize = 2 << 20;
/// The elapsed time after which the child is killed. The CPU limit alone is not enough, because a
/// paused process uses no CPU time.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(30);

/// The error reply for a script that makes the compiler exceed a resource limit or panic.
const TOO_COMPLEX: &str = "ERR Error compiling script: the script is too complex; simplify it";

/// The bytecode of a script, or the error reply for the client. The child process writes this value
/// to its standard output, serialized with postcard.
pub(super) type CompileResult = Result<Vec<u8>, String>;

/// Returns the bytecode of a script, or the error reply.
pub(super) async fn compile(source: &[u8]) -> CompileResult {
    let compiled = timeout(COMPILE_TIMEOUT, compile_in_child(source))
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()));
    compiled.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot run the script compiler process");
        Err(format!("TRYAGAIN cannot run the compiler: {error}"))
    })
}

/// Runs the compiler in a child process.
///
/// The outer error means that the process could not be run, so the client can try again. The inner
/// error means that the script itself is at fault.
async fn compile_in_child(source: &[u8]) -> io::Result<CompileResult> {
    let mut child = Command::from(this_program())
        .arg(COMPILE_COMMAND)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;

    let mut input = child.stdin.take().expect("it is a pipe");
    input.write_all(source).await?;
    // Close the pipe, because the child reads until the end of its input.
    drop(input);
    let mut output = Vec::new();
    let mut stdout = child.stdout.take().expect("it is a pipe");
    stdout.read_to_end(&mut output).await?;

    // `wait` fails if the node was started with SIGCHLD ignored, so check the exit status only if
    // the output is unusable.
    let status = child.wait().await;
    if let Ok(compiled) = postcard::from_bytes(&output) {
        return Ok(compiled);
    }
    let status = status?;
    match status.signal().and_then(Signal::from_named_raw) {
        // The child exceeded its CPU time, memory or stack limit.
        Some(Signal::XCPU | Signal::ABORT | Signal::SEGV | Signal::BUS) => {
            Ok(Err(TOO_COMPLEX.into()))
        }
        _ => Err(io::Error::other(status.to_string())),
    }
}

/// The main function of the child process.
pub(crate) fn compile_for_parent() -> io::Result<()> {
    lower_limit(Resource::Cpu, CPU_SECONDS_MAX)?;
    // A crash is an expected result here, so it must not leave a core dump.
    lower_limit(Resource::Core, 0)?;
    // macOS rejects this limit.
    if cfg!(target_os = "linux") {
        lower_limit(Resource::Data, MEMORY_BYTES_MAX)?;
    }

    let mut source = Vec::new();
    io::stdin().read_to_end(&mut source)?;
    // Compile on a thread with a fixed stack size, because the main thread's stack size differs
    // between hosts.
    let compiler = thread::Builder::new()
        .stack_size(STACK_BYTES_MAX)
        .spawn(move || compile_in_process(&source))?;
    // `join` fails only if the compiler panicked.
    let compiled = compiler.join().unwrap_or(Err(TOO_COMPLEX.into()));

    let mut output = io::stdout();
    output.write_all(&postcard::to_vec(&compiled).map_err(io::Error::other)?)?;
    output.flush()
}

/// Lowers a soft resource limit of this process to at most `max`.
fn lower_limit(resource: Resource, max: u64) -> io::Result<()> {
    let mut limit = getrlimit(resource);
    limit.current = Some(limit.current.map_or(max, |old| old.min(max)));
    Ok(setrlimit(resource, limit)?)
}

/// Compiles a script in this process, without limits.
pub(super) fn compile_in_process(source: &[u8]) -> CompileResult {
    // The first line may be a header, such as `#!lua flags=no-writes`, which is not valid Lua. Skip
    // the header but keep its newline, so that the line numbers in errors remain correct.
    let header_len = if source.starts_with(b"#!") {
        source.iter().take_while(|byte| **byte != b'\n').count()
    } else {
        0
    };
    let source = with_steps(&source[header_len..])?;
    Compiler::new().compile(source).map_err(|error| {
        let message = error.to_string();
        let message = message.lines().next().unwrap_or_default();
        format!("ERR Error compiling script: {message}")
    })
}

//! Compiles scripts, in a child process.
//!
//! The interpreter of Luau is made for code that is not trusted, but its compiler has no limits. A
//! script of a few kilobytes can overflow its stack, or keep it busy for minutes. A thread cannot
//! be stopped, and its overflow aborts the node. So the node starts its own program again, which
//! sets limits for itself, reads the script from its standard input, and writes the result.

use std::io::{self, Read, Write};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use mlua::chunk::Compiler;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use super::value::Error;
use crate::program::this_program;

/// The subcommand that runs [`compile_for_parent`].
pub(crate) const COMPILE_COMMAND: &str = "compile-script";

/// Limits of the child process. The scripts of lock libraries need less than a millisecond.
const CPU_SECONDS_MAX: u64 = 1;
const MEMORY_BYTES_MAX: u64 = 64 << 20;
const STACK_BYTES_MAX: usize = 2 << 20;
/// A child that is paused uses no CPU time, and is killed after this time.
const ENDS_WITHIN: Duration = Duration::from_secs(30);
/// A script can ask for its functions to be inlined, which multiplies its size.
const BYTECODE_BYTES_MAX: usize = 256 * 1024;

const TOO_COMPLEX: &str = "ERR Error compiling script: it is too complex, make it simpler";

/// Returns the bytecode of a script.
pub(super) async fn compile(source: &[u8]) -> Result<Vec<u8>, Error> {
    let compiled = timeout(ENDS_WITHIN, ask_child(source)).await;
    let compiled = compiled.unwrap_or_else(|elapsed| Err(elapsed.into()));
    compiled.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot run the process that compiles a script");
        Err(format!("TRYAGAIN cannot run the compiler: {error}"))
    })
}

async fn ask_child(source: &[u8]) -> io::Result<Result<Vec<u8>, Error>> {
    let mut child = Command::from(this_program())
        .arg(COMPILE_COMMAND)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let mut input = child.stdin.take().expect("it is a pipe");
    input.write_all(source).await?;
    drop(input);
    let output = child.wait_with_output().await?;
    match output.status.code() {
        Some(0) => postcard::from_bytes(&output.stdout).map_err(io::Error::other),
        Some(code) => Err(io::Error::other(format!("exit code {code}"))),
        // Each of the limits ends the process with a signal.
        None => Ok(Err(TOO_COMPLEX.into())),
    }
}

/// The main function of the child process.
pub(crate) fn compile_for_parent() -> io::Result<()> {
    limit(Resource::Cpu, CPU_SECONDS_MAX)?;
    limit(Resource::Core, 0)?;
    // macOS refuses this limit.
    if cfg!(target_os = "linux") {
        limit(Resource::Data, MEMORY_BYTES_MAX)?;
    }
    let mut source = Vec::new();
    io::stdin().read_to_end(&mut source)?;
    // The stack of the main thread has another size on each machine.
    let compiler = thread::Builder::new().stack_size(STACK_BYTES_MAX);
    let compiler = compiler.spawn(move || compile_here(&source))?;
    let compiled = compiler.join().unwrap_or(Err(TOO_COMPLEX.into()));
    let mut output = io::stdout();
    output.write_all(&postcard::to_allocvec(&compiled).map_err(io::Error::other)?)?;
    output.flush()
}

/// Lowers a limit of this process.
fn limit(resource: Resource, most: u64) -> io::Result<()> {
    let most = Some(
        getrlimit(resource)
            .maximum
            .map_or(most, |old| old.min(most)),
    );
    let limit = Rlimit {
        current: most,
        maximum: most,
    };
    Ok(setrlimit(resource, limit)?)
}

/// Compiles a script in this process, without limits.
pub(super) fn compile_here(source: &[u8]) -> Result<Vec<u8>, Error> {
    // The first line may be a header, such as `#!lua flags=no-writes`.
    let header = match source.starts_with(b"#!") {
        true => source.iter().take_while(|byte| **byte != b'\n').count(),
        false => 0,
    };
    match Compiler::new().compile(&source[header..]) {
        Ok(bytecode) if bytecode.len() <= BYTECODE_BYTES_MAX => Ok(bytecode),
        Ok(_) => Err(TOO_COMPLEX.into()),
        Err(error) => {
            let why = error.to_string();
            let why = why.lines().next().unwrap_or_default();
            Err(format!("ERR Error compiling script: {why}"))
        }
    }
}

//! Starts this program in another process.

use std::os::unix::process::CommandExt;
use std::process::Command;

/// The command that starts this program again, in the same version, even if an upgrade has replaced
/// its file.
pub(crate) fn this_program() -> Command {
    #[cfg(target_os = "linux")]
    let path = "/proc/self/exe";
    #[cfg(not(target_os = "linux"))]
    let path = std::env::current_exe().expect("the program has a path");
    let mut program = Command::new(path);
    // `argv[0]`, which `ps -f` shows.
    program.arg0("lockring");
    program
}

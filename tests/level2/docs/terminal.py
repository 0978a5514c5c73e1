"""Uses `lockring exec` in an interactive shell, as a person would."""

import os
import pathlib
import pty
import select
import subprocess
import time

SHELL = "env --default-signal PS1=prompt: HISTFILE= LC_ALL=C bash --norc --noediting -ib"
# The terminal also shows what is typed, so the expected words are not in this text.
ASK = "sh -c 'printf %s? ask; read word </dev/tty; echo got-$word'"
CTRL_C = "\x03"
CTRL_Z = "\x1a"
ERASE_LINE = "\x1b[2K"

shell, terminal = pty.fork()
if shell == 0:
    os.execvp("env", SHELL.split())
screen = ""


def press(keys, *expected):
    global screen
    os.write(terminal, keys.encode())
    deadline = time.monotonic() + 60
    for text in expected:
        while text not in screen:
            assert time.monotonic() < deadline, f"no {text!r} after {keys!r}: {screen}"
            if select.select([terminal], [], [], 1)[0]:
                screen += os.read(terminal, 4096).decode(errors="replace")
        screen = screen.partition(text)[2]


def wait_until_exec_stops():
    stopped = f"pgrep --session {shell} --runstates T --exact lockring".split()
    deadline = time.monotonic() + 60
    while not subprocess.run(stopped, stdout=subprocess.PIPE).stdout:
        assert time.monotonic() < deadline, "exec has not stopped"
        time.sleep(0.01)


press("", "prompt:")
# `timeout` hides that its child is stopped.
for command in (ASK, f"timeout 100 {ASK}", f"{ASK} | cat"):
    press(f"lockring exec a -- {command}\n", "ask?")
    press("yes\n", "got-yes", "prompt:")

# The rest of a pipeline keeps the terminal, and a script gets it back.
press(f"lockring exec a -- yes | (read _; {ASK})\n", "ask?")
press("pager\n", "got-pager", "prompt:")
press(f"(lockring exec a -- {ASK}; {ASK})\n", "ask?")
press("one\n", "got-one", "ask?")
press("two\n", "got-two", "prompt:")

for script in (f"(lockring exec a -- timeout 100 {ASK}; :)", f"v=$(lockring exec a -- {ASK} >&2)"):
    press(f"{script}\n", "ask?")
    press("yes\n", "got-yes", "prompt:")
press("echo $(lockring exec a -- sed 's/^/got-/;q')\nvalue\n", "got-value", "prompt:")
press("""sh -c 'lockring exec b -- sh -c "exit 130"; echo code-$?'\n""", "code-130", "prompt:")
# This group is in the background, and is no job of the shell.
press(f"(timeout 100 lockring exec b -- {ASK}; echo code-$?)\n", "code-143", "prompt:")

for job in ("{}", "({}; true)"):
    press(job.format("lockring exec a --ttl 10m -- sed -u s/^/got-/") + "\none\n", "got-one")
    press(CTRL_Z, "Stopped", "prompt:")
    # The shell waits only for the subshell. `exec` would miss a SIGCONT before its own stop.
    wait_until_exec_stops()
    press("fg\ntwo\n", "got-two")
    press("\x04", "prompt:")

for name in ("sh", "bash"):
    press(f"{name} -c 'lockring exec b -- sed -u s/^/got-/; sleep 600'\none\n", "got-one")
    press(CTRL_C, "prompt:")

# Ctrl-C in the grace period ends a script, too. The descendant sends its signal.
pathlib.Path("late.py").write_text("""
import os, signal, time
command = os.getpgrp()
input()
if os.fork() == 0:
    while os.tcgetpgrp(0) == command:
        time.sleep(0.01)
    os.killpg(os.tcgetpgrp(0), signal.SIGINT)
    signal.pause()
""")
press("bash -c 'lockring exec b -- python3 late.py; sleep 600'\n\n", "left running", "prompt:")

# A wait is shown in one line, which is erased for each update.
subprocess.run("lockring acquire c --ttl 10m --owner anna".split(), check=True)
press("TERM=xterm lockring exec c --wait 10m -- true\n", "held by anna", ERASE_LINE, "held by anna")
press(CTRL_C, "prompt:")

press(f"lockring exec a --ttl 10m -- {ASK} &\n", "needs the terminal", "Stopped")
press("fg\nlater\n", "got-later", "prompt:")

# A stopped job loses its lock, and its command does not continue.
press(f"lockring exec a --ttl 4s -- {ASK}\n", "ask?")
press(CTRL_Z, "Stopped", "prompt:")
subprocess.run("lockring exec a --wait 1m -- true".split(), check=True)
press("fg; echo code-$?\n", "code-123")

# As in a container: process 1 leads the session and the group 1. `script` gives it a terminal.
UNSHARE = "unshare --pid --fork --mount-proc"
if os.geteuid() != 0:
    UNSHARE += " --map-root-user"
probe = subprocess.run(f"{UNSHARE} true".split())
assert probe.returncode == 0, "this test needs root or user namespaces: see tests/README.md"

# Only root can take a terminal from another session, so the one of `script` gives it up first.
pathlib.Path("detach.py").write_text("""
import fcntl, os, signal, sys, termios
signal.signal(signal.SIGHUP, lambda *_: None)
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
fcntl.ioctl(0, termios.TIOCNOTTY)
os.execvp(sys.argv[1], sys.argv[1:])
""")
container = f"exec python3 detach.py {UNSHARE} setsid --ctty"
contained = f"""script -qe /dev/null -c "{container} {{}}"; echo code-$?\n"""
press(contained.format("lockring exec c --wait 10m -- true"), "held by anna")
press(CTRL_C, "code-130", "prompt:")
steps = "bash -c 'lockring exec e -- sed -u s/^/got-/; exit 0'"
press(contained.format(steps) + "one\n", "got-one")
press(CTRL_C, "code-130", "prompt:")

# In place of the shell, as under `ssh -t`, nobody could continue it.
press("exec lockring exec d -- sed -u s/^/got-/\none\n", "got-one")
press(CTRL_Z, "^Z")
press("two\n", "got-two")

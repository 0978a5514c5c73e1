package lockring

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// pfExiting is the flag that the kernel sets for a thread before it closes the thread's files.
const pfExiting = 0x4

var processLinePattern = regexp.MustCompile(`(?m)^process (\d+) (\d+) (\S+)$`)

// processLine returns the line that identifies this process in a liveness file, or "" if /proc is
// not available. A process that closes its descriptors unlocks its file, but is still alive.
func processLine() string {
	started, _ := readStat("/proc/self")
	namespace, err := os.Readlink("/proc/self/ns/pid")
	if started == "" || err != nil {
		return ""
	}
	return fmt.Sprintf("process %d %s %s\n", os.Getpid(), started, namespace)
}

// isWriterAlive reports whether the process that wrote a liveness file can be seen alive.
func isWriterAlive(content string) bool {
	writer := processLinePattern.FindStringSubmatch(content)
	if writer == nil {
		return false
	}
	pid, started, namespace := writer[1], writer[2], writer[3]
	isAlive := func(process string) bool {
		if actual, _ := readStat(process); actual != started {
			return false
		}
		threads, _ := filepath.Glob(process + "/task/*")
		return slices.ContainsFunc(threads, func(thread string) bool {
			_, isRunning := readStat(thread)
			return isRunning
		})
	}
	if own, _ := os.Readlink("/proc/self/ns/pid"); own == namespace {
		return isAlive("/proc/" + pid)
	}

	// A process in a nested PID namespace has a different ID in this one.
	processes, _ := filepath.Glob("/proc/[0-9]*")
	return slices.ContainsFunc(processes, func(process string) bool {
		if !isAlive(process) {
			return false
		}
		status, _ := os.ReadFile(process + "/status")
		hasID, _ := regexp.Match(`(?m)^NSpid:\t.+\t`+pid+`$`, status)
		return hasID
	})
}

// readStat returns the start time of a process or thread, or "" if it cannot be read, and whether
// the thread has not begun to exit.
func readStat(directory string) (started string, isRunning bool) {
	const state, flags, startTime = 0, 6, 19
	content, _ := os.ReadFile(directory + "/stat")
	// These fields follow the command name, which can contain any text.
	text := string(content)
	fields := strings.Fields(text[strings.LastIndexByte(text, ')')+1:])
	if len(fields) <= startTime {
		return "", false
	}
	bits, _ := strconv.ParseUint(fields[flags], 10, 64)
	return fields[startTime], fields[state] != "Z" && fields[state] != "X" && bits&pfExiting == 0
}

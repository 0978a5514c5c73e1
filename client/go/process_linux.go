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

// The unit of the start times in /proc.
const (
	ticksPerSecond     = 100
	nanosecondsPerTick = 1_000_000_000 / ticksPerSecond
)

var processLinePattern = regexp.MustCompile(`(?m)^process (\d+) (-?\d+) (\S+)$`)

// processLine returns the line that identifies this process in a liveness file, or "" if /proc is
// not available. A process that closes its descriptors unlocks its file, but is still alive.
func processLine() string {
	started, isKnown := startTime("/proc/self", boottimeOffset())
	namespace, err := os.Readlink("/proc/self/ns/pid")
	if !isKnown || err != nil {
		return ""
	}
	return fmt.Sprintf("process %d %d %s\n", os.Getpid(), started, namespace)
}

// isWriterAlive reports whether the process that wrote a liveness file can be seen alive.
func isWriterAlive(content string) bool {
	writer := processLinePattern.FindStringSubmatch(content)
	if writer == nil {
		return false
	}
	pid, namespace := writer[1], writer[3]
	started, _ := strconv.ParseInt(writer[2], 10, 64)
	offset := boottimeOffset()
	isAlive := func(process string) bool {
		// The writer and the reader each round their offset, so they can differ by one tick.
		actual, isKnown := startTime(process, offset)
		if !isKnown || actual < started-1 || actual > started+1 {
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

// startTime returns when a process started, in ticks on the clock of the host. The kernel adds the
// offset of the reader's time namespace, which would make readers disagree.
func startTime(process string, offset int64) (ticks int64, isKnown bool) {
	// The kernel adds in unsigned 64-bit nanoseconds, so a negative sum wraps around.
	const wrap = 1<<64/nanosecondsPerTick + 1
	text, _ := readStat(process)
	ticks, err := strconv.ParseInt(text, 10, 64)
	if ticks > wrap/2 {
		ticks -= wrap
	}
	return ticks - offset, err == nil
}

// boottimeOffset returns the offset of this process's time namespace, in ticks, rounded down.
func boottimeOffset() int64 {
	content, _ := os.ReadFile("/proc/self/timens_offsets")
	for line := range strings.Lines(string(content)) {
		var seconds, nanoseconds int64 // Only the seconds can be negative.
		if _, err := fmt.Sscanf(line, "boottime %d %d", &seconds, &nanoseconds); err == nil {
			return seconds*ticksPerSecond + nanoseconds/nanosecondsPerTick
		}
	}
	return 0
}

// readStat returns the start time of a process or thread, or "" if it cannot be read, and whether
// the thread has not begun to exit.
func readStat(directory string) (started string, isRunning bool) {
	const state, flags, start = 0, 6, 19
	content, _ := os.ReadFile(directory + "/stat")
	// These fields follow the command name, which can contain any text.
	text := string(content)
	fields := strings.Fields(text[strings.LastIndexByte(text, ')')+1:])
	if len(fields) <= start {
		return "", false
	}
	bits, _ := strconv.ParseUint(fields[flags], 10, 64)
	return fields[start], fields[state] != "Z" && fields[state] != "X" && bits&pfExiting == 0
}

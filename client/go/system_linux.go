package lockring

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
	"unsafe"
)

// now returns the time on the monotonic clock that is used for lease deadlines, CLOCK_BOOTTIME.
// Unlike the monotonic clock of package time, it keeps running while the host is suspended.
func now() time.Duration {
	const clockBoottime = 7
	var at syscall.Timespec
	_, _, errno := syscall.RawSyscall(
		syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&at)), 0)
	if errno != 0 {
		panic("lockring: cannot read CLOCK_BOOTTIME: " + errno.Error())
	}
	return time.Duration(at.Nano())
}

// descriptorsMax returns how many files and connections this process may open.
func descriptorsMax() int {
	const (
		usualLimit = 1024
		upperBound = 1 << 20 // The limit can be RLIM_INFINITY, which does not fit in an int.
	)
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil {
		return usualLimit
	}
	return int(min(limit.Cur, upperBound))
}

// The maximum number of bytes that are read from a liveness file, which is enough for 500,000
// sessions.
const livenessFileBytesMax = 16 << 20

// livenessFileTimeMin is how long a file is kept after its creation even if it lists no session, so
// that a caller does not create one for each lock.
const livenessFileTimeMin = time.Second

var sessionIDPattern = regexp.MustCompile("^[0-9a-f]{32}$")

// A livenessFile lists the sessions of a client, and is locked with flock while this process is
// alive. When the process dies, the kernel unlocks the file. Another process on the host can then
// report the death to the cluster, which releases the locks before their TTL expires.
//
// The file is deleted when the client has no sessions. Its format is specified in
// docs/internals/client-specification.md.
type livenessFile struct {
	mu       sync.Mutex
	file     *os.File
	path     string
	size     int64
	sessions int
	isYoung  bool    // see livenessFileTimeMin
	free     []int64 // offsets of blanked lines, which can be reused
}

// add writes a session ID to the file, and returns a function that removes the ID. Errors are
// ignored: if the process crashes, a session that is not listed simply expires after its TTL.
func (l *livenessFile) add(cluster, session string) (remove func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(session) != sessionIDBytes {
		return func() {}
	}
	if l.file == nil {
		if err := l.create(cluster, session); err != nil {
			return func() {}
		}
	}
	line := session + "\n"
	offset := l.size
	if last := len(l.free) - 1; last >= 0 {
		offset = l.free[last]
		l.free = l.free[:last]
	} else {
		l.size += int64(len(line))
	}
	l.sessions++
	_, _ = l.file.WriteAt([]byte(line), offset)
	return func() { l.remove(offset) }
}

func (l *livenessFile) remove(offset int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	// If this write fails, another process may report the death of a session that has already
	// ended, which is harmless.
	_, _ = l.file.WriteAt(bytes.Repeat([]byte{' '}, sessionIDBytes), offset)
	l.free = append(l.free, offset)
	l.sessions--
	if !l.isYoung {
		l.deleteIfEmpty()
	}
}

// deleteIfUnused deletes the file as soon as it lists no session.
func (l *livenessFile) deleteIfUnused() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isYoung = false
	l.deleteIfEmpty()
}

func (l *livenessFile) deleteIfEmpty() {
	if l.file != nil && l.sessions == 0 {
		os.Remove(l.path)
		l.file.Close()
		l.file = nil
		l.free = nil
	}
}

// create creates and locks an empty liveness file. The ID of the first session is used only for the
// file name.
func (l *livenessFile) create(cluster, first string) error {
	directory, err := livenessDirectory()
	if err != nil {
		return err
	}
	path := fmt.Sprintf("%s/%s-%.8s", directory, cluster, first)
	file, err := os.OpenFile(path+".new", os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	line, err := lockLivenessFile(file)
	if err == nil {
		line += processLine()
		_, err = file.WriteString(line)
	}
	if err == nil {
		err = os.Rename(path+".new", path) // Publish the file now that it is locked.
	}
	if err != nil {
		os.Remove(path + ".new")
		file.Close()
		return err
	}
	l.file = file
	l.path = path
	l.size = int64(len(line))
	l.isYoung = true
	time.AfterFunc(livenessFileTimeMin, l.deleteIfUnused)
	return nil
}

// findDead calls report with the sessions of each dead process, and deletes that process's liveness
// file if report returns true. The file stays locked during the call, so that no other process
// reports the same death. Learning the cluster ID costs a round trip, so findDead calls cluster
// only if an unlocked file has sessions.
func findDead(cluster func() string, report func(sessions []string) bool) {
	directory, err := livenessDirectory()
	if err != nil {
		return
	}
	entries, _ := os.ReadDir(directory)
	for _, entry := range entries {
		path := filepath.Join(directory, entry.Name())
		if strings.HasSuffix(path, ".new") {
			continue
		}
		// Without O_NONBLOCK, opening a FIFO would block until it had a writer.
		file, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NOFOLLOW|syscall.O_NONBLOCK, 0)
		if err != nil {
			continue
		}
		lines, isUnlocked := readIfUnlocked(file)
		isNotSessionID := func(line string) bool { return !sessionIDPattern.MatchString(line) }
		sessions := slices.DeleteFunc(strings.Split(lines, "\n"), isNotSessionID)
		// The files of clusters that are gone accumulate. Skip them before the search for the
		// writer, which can read all of /proc.
		isForeign := len(sessions) > 0 && !strings.HasPrefix(entry.Name(), cluster()+"-")
		isDead := isUnlocked && !isForeign && !isWriterAlive(lines)
		if isDead && (len(sessions) == 0 || report(sessions)) {
			os.Remove(path)
		}
		file.Close()
	}
}

// readIfUnlocked tries to lock a liveness file, and returns the lines after the first. It fails if
// the file was locked or is a copy.
func readIfUnlocked(file *os.File) (lines string, ok bool) {
	first, err := lockLivenessFile(file)
	if err != nil {
		return "", false
	}
	content, err := io.ReadAll(io.LimitReader(file, livenessFileBytesMax))
	lines, isOriginal := strings.CutPrefix(string(content), first)
	if err != nil || !isOriginal {
		return "", false
	}
	return lines, true
}

// lockLivenessFile locks a liveness file without blocking, and returns the expected first line,
// which contains the file's device and inode numbers. The line exposes copies of a liveness file,
// which are unlocked even though the process may be alive.
func lockLivenessFile(file *os.File) (firstLine string, err error) {
	info, err := file.Stat()
	if err != nil {
		return "", err
	}
	if !info.Mode().IsRegular() {
		return "", fmt.Errorf("%s is not a regular file", file.Name())
	}
	inode := info.Sys().(*syscall.Stat_t)
	err = syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	return fmt.Sprintf("%d %d\n", inode.Dev, inode.Ino), err
}

// livenessDirectory returns the directory for liveness files, creating it if necessary. It fails
// unless the directory is private to the current user, because any user could have created a
// directory with this name in /dev/shm.
func livenessDirectory() (string, error) {
	directory, isSet := os.LookupEnv("LOCKRING_LIFE_DIR")
	directory = clean(directory)
	if !isSet {
		directory = fmt.Sprintf("/dev/shm/lockring-%d", os.Geteuid())
	}
	_ = os.MkdirAll(directory, 0o700) // The directory usually exists already.
	info, err := os.Lstat(directory)
	if err != nil {
		return "", err
	}
	owner := int(info.Sys().(*syscall.Stat_t).Uid)
	if !info.IsDir() || info.Mode()&0o077 != 0 || owner != os.Geteuid() {
		return "", fmt.Errorf("%s must be a directory that only the current user can "+
			"access", directory)
	}
	return directory, nil
}

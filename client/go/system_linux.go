package lockring

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"syscall"
	"time"
	"unsafe"
)

// now reads the clock of leases. Unlike the clock of package time, it continues while the machine
// is suspended.
func now() time.Duration {
	const clockBoottime = 7
	var at syscall.Timespec
	_, _, failed := syscall.RawSyscall(
		syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&at)), 0)
	if failed != 0 {
		panic("lockring: cannot read CLOCK_BOOTTIME: " + failed.Error())
	}
	return time.Duration(at.Nano())
}

// A lifeFile has the id of a session, and is locked while this process is alive. When the kernel
// unlocks it, others can report the death, and the lock is free before its TTL has passed.
type lifeFile struct {
	path string
	file *os.File
}

// newLifeFile returns nil if anything is unusual. Then the TTL decides.
func newLifeFile(cluster, session string) *lifeFile {
	directory, err := lifeDirectory()
	if err != nil {
		return nil
	}
	path := fmt.Sprintf("%s/%s-%.8s", directory, cluster, session)
	file, err := os.OpenFile(path+".new", os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return nil
	}
	text, err := lifeText(session, file)
	if err == nil {
		_, err = file.WriteString(text)
	}
	// From the renaming on, others see the file.
	if err != nil || flock(file) != nil || os.Rename(path+".new", path) != nil {
		os.Remove(path + ".new")
		file.Close()
		return nil
	}
	return &lifeFile{path, file}
}

// remove deletes the file after the end of its session.
func (l *lifeFile) remove() {
	if l != nil {
		os.Remove(l.path)
		l.file.Close()
	}
}

// findDead calls report with the session of each dead process, and deletes the life file if report
// returns true. The file is locked meanwhile, so that no other process reports the same death.
func findDead(cluster string, report func(session string) bool) {
	directory, err := lifeDirectory()
	if err != nil {
		return
	}
	paths, _ := filepath.Glob(fmt.Sprintf("%s/%s-????????", directory, cluster))
	for _, path := range paths {
		// Opening a FIFO would wait for a writer.
		file, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NOFOLLOW|syscall.O_NONBLOCK, 0)
		if err != nil {
			continue
		}
		if session := deadSession(file); session != "" && report(session) {
			os.Remove(path)
		}
		file.Close()
	}
}

var sessionID = regexp.MustCompile("^[0-9a-f]{32}")

// deadSession locks a life file and returns its session, or "" if the file proves no death.
func deadSession(file *os.File) string {
	if info, err := file.Stat(); err != nil || !info.Mode().IsRegular() || flock(file) != nil {
		return ""
	}
	found := make([]byte, 128)
	length, _ := file.ReadAt(found, 0)
	session := string(sessionID.Find(found))
	if text, err := lifeText(session, file); err != nil || text != string(found[:length]) {
		return ""
	}
	return session
}

// lifeText returns what a life file contains. A copy, which nobody has locked, has another inode.
func lifeText(session string, file *os.File) (string, error) {
	found, err := file.Stat()
	if err != nil {
		return "", err
	}
	inode := found.Sys().(*syscall.Stat_t)
	return fmt.Sprintf("%s %d %d", session, inode.Dev, inode.Ino), nil
}

func flock(file *os.File) error {
	return syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
}

// lifeDirectory creates the directory of the life files if necessary. It fails if other users have
// access, because everyone can create files in /dev/shm, also with this name.
func lifeDirectory() (string, error) {
	directory, isSet := os.LookupEnv("LOCKRING_LIFE_DIR")
	if !isSet {
		directory = fmt.Sprintf("/dev/shm/lockring-%d", os.Geteuid())
	}
	_ = os.Mkdir(directory, 0o700) // Usually, it exists.
	found, err := os.Lstat(directory)
	if err != nil {
		return "", err
	}
	owner := int(found.Sys().(*syscall.Stat_t).Uid)
	if !found.IsDir() || found.Mode()&0o077 != 0 || owner != os.Geteuid() {
		return "", fmt.Errorf("other users have access to %s", directory)
	}
	return directory, nil
}

package lockring

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// The child process of the next test prints its own process line and whether it sees its parent
// alive. It then waits until its standard input is closed.
func init() {
	if parent := os.Getenv("LOCKRING_TEST_PROCESS_LINE"); parent != "" {
		fmt.Print(processLine(), isWriterAlive(parent), "\n")
		io.ReadAll(os.Stdin)
		os.Exit(0)
	}
}

func TestProcessesInDifferentTimeNamespacesSeeEachOtherAlive(t *testing.T) {
	for _, offset := range []string{"100000", "-1"} {
		unshare := []string{"--map-root-user", "--time", "--boottime=" + offset, "--fork"}
		output, err := exec.Command("unshare", append(unshare, "true")...).CombinedOutput()
		if err != nil {
			t.Skipf("cannot create a time namespace: %v: %s", err, output)
		}

		child := exec.Command("unshare", append(unshare, os.Args[0])...)
		child.Env = append(os.Environ(), "LOCKRING_TEST_PROCESS_LINE="+processLine())
		stdin, _ := child.StdinPipe()
		stdout, _ := child.StdoutPipe()
		if err := child.Start(); err != nil {
			t.Fatal(err)
		}
		lines := bufio.NewReader(stdout)
		line, _ := lines.ReadString('\n')
		seesParent, _ := lines.ReadString('\n')
		if !isWriterAlive(line) || seesParent != "true\n" {
			t.Errorf("with the offset %s, the child printed %q and %q", offset, line, seesParent)
		}
		stdin.Close()
		child.Wait()
		if isWriterAlive(line) {
			t.Error("the child is alive after its exit")
		}
	}
}

func TestStartTimeAllowsForOneTick(t *testing.T) {
	started, _ := startTime("/proc/self", boottimeOffset())
	namespace, _ := os.Readlink("/proc/self/ns/pid")
	for ticks, expected := range map[int64]bool{-2: false, -1: true, 1: true, 2: false} {
		line := fmt.Sprintf("process %d %d %s\n", os.Getpid(), started+ticks, namespace)
		if isWriterAlive(line) != expected {
			t.Error("wrong result for a difference of", ticks)
		}
	}
}

func TestStartTimeBeforeTheBootOfTheNamespace(t *testing.T) {
	// The process started after 10 s, and the reader's offset is -30 s.
	const shown = (1<<64 - 20_000_000_000) / nanosecondsPerTick
	process := t.TempDir()
	stat := fmt.Sprint("1 (name) S 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 ", int64(shown))
	if err := os.WriteFile(process+"/stat", []byte(stat), 0o600); err != nil {
		t.Fatal(err)
	}
	if ticks, _ := startTime(process, -3000); ticks < 999 || ticks > 1001 {
		t.Error("got", ticks)
	}
}

func TestLivenessDirectoryIsCreatedWithItsParents(t *testing.T) {
	t.Setenv("LOCKRING_LIFE_DIR", filepath.Join(t.TempDir(), "app", "life"))
	if _, err := livenessDirectory(); err != nil {
		t.Error(err)
	}
}

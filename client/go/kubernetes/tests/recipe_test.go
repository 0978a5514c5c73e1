//go:build linux

package kubernetes_test

import (
	"bytes"
	"cmp"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/lockring/lockring/client/go/lockringtest"
)

const kubeconfig = `{"apiVersion": "v1", "kind": "Config", "current-context": "c",
	"clusters": [{"name": "c", "cluster": {"server": "` + apiServer + `"}}],
	"contexts": [{"name": "c", "context": {"cluster": "c"}}]}`

// directory contains the binaries built from the guide, their kubeconfig and the liveness files.
var directory string

func TestMain(m *testing.M) {
	var err error
	if directory, err = os.MkdirTemp("", "lockring-kubernetes-"); err != nil {
		log.Fatal(err)
	}
	os.Setenv("LOCKRING_PROGRAM", cmp.Or(os.Getenv("LOCKRING"), "../../../../target/debug/lockring"))
	os.Setenv("LOCKRING_LIFE_DIR", filepath.Join(directory, "life"))
	os.Setenv("KUBECONFIG", filepath.Join(directory, "kubeconfig"))
	code := m.Run()
	os.RemoveAll(directory)
	os.Exit(code)
}

// TestRecipe runs the program in docs/guides/integrations/kubernetes-controllers.md.
func TestRecipe(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../../../docs/guides/integrations/kubernetes-controllers.md")
	check(t, err)
	code := regexp.MustCompile("(?s)```go\n(.*?)```").FindSubmatch(page)[1]
	check(t, os.WriteFile(os.Getenv("KUBECONFIG"), []byte(kubeconfig), 0o600))
	program := build(t, "recipe", code)
	// This variant has a TTL of one hour, so a failover cannot be the result of an expired TTL.
	code = bytes.Replace(code, []byte("5*time.Second"), []byte("time.Hour"), 1)
	patient := build(t, "patient", code)

	t.Run("terminated", func(t *testing.T) {
		_, first, second := startTwo(t, patient)
		check(t, first.Process.Signal(syscall.SIGTERM))
		second.follows(t, first)
		check(t, receive(t, "the first has exited", first.exited))
	})
	t.Run("killed with a reaper", func(t *testing.T) {
		node, first, second := startTwo(t, patient)
		start(t, node, os.Getenv("LOCKRING_PROGRAM"), "reaper")
		time.Sleep(time.Second) // Excludes the reaper's startup from the logged time.
		killed := time.Now()
		check(t, first.Process.Kill())
		second.follows(t, first)
		t.Log("the next leader began after", time.Since(killed))
	})
	t.Run("killed", func(t *testing.T) {
		_, first, second := startTwo(t, program)
		check(t, first.Process.Kill())
		second.follows(t, first)
	})
	t.Run("paused", func(t *testing.T) {
		_, first, second := startTwo(t, program)
		check(t, first.Process.Signal(syscall.SIGSTOP))
		second.follows(t, first)
		before := len(first.fences(t))
		check(t, first.Process.Signal(syscall.SIGCONT))
		if receive(t, "the first has exited", first.exited) == nil {
			t.Error("it has exited without an error")
		}
		// One late write is allowed, because the pause can fall between the check and the write.
		if late := len(first.fences(t)) - before; late > 1 {
			t.Errorf("it has written %d times after the pause", late)
		}
	})
}

func build(t *testing.T, name string, code []byte) string {
	program := filepath.Join(directory, name)
	check(t, os.WriteFile(program+".go", code, 0o600))
	output, err := exec.Command("go", "build", "-o", program, program+".go").CombinedOutput()
	if err != nil {
		t.Fatalf("%s%v", output, err)
	}
	return program
}

type process struct {
	*exec.Cmd
	output string // the path of a file
	exited chan error
}

func start(t *testing.T, node *lockringtest.Node, program string, arguments ...string) *process {
	output, err := os.Create(filepath.Join(t.TempDir(), "output"))
	check(t, err)
	defer output.Close()
	p := &process{
		exec.CommandContext(t.Context(), program, arguments...), output.Name(), make(chan error, 1),
	}
	p.Env = append(os.Environ(), "LOCKRING_ENDPOINTS="+node.Endpoint, "POD_NAME=pod")
	p.Stdout = output
	p.Stderr = os.Stderr
	check(t, p.Start())
	go func() { p.exited <- p.Wait() }()
	return p
}

// startTwo returns a leader, and a candidate that waits.
func startTwo(t *testing.T, program string) (node *lockringtest.Node, first, second *process) {
	t.Parallel()
	node = lockringtest.Start(t)
	first = start(t, node, program)
	until(t, "the first leads", func() bool { return len(first.fences(t)) > 0 })
	second = start(t, node, program)
	awaitCandidate(t, node, "controllers/dns")
	if len(second.fences(t)) > 0 {
		t.Fatal("the second leads, too")
	}
	return node, first, second
}

// fences returns the fencing token of each write that the process has made.
func (p *process) fences(t *testing.T) (fences []uint64) {
	output, err := os.ReadFile(p.output)
	check(t, err)
	for line := range strings.Lines(string(output)) {
		var fence uint64
		_, err := fmt.Sscanf(line, "writing with fence %d\n", &fence)
		check(t, err)
		fences = append(fences, fence)
	}
	return fences
}

// follows waits until this process has become the leader.
func (p *process) follows(t *testing.T, before *process) {
	until(t, "the next one leads", func() bool { return len(p.fences(t)) > 0 })
	old := before.fences(t)[0]
	next := p.fences(t)[0]
	if next <= old {
		t.Errorf("got the fence %d after %d", next, old)
	}
}

package lockring

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"testing"
)

func TestTokenThatIsSetLaterNeedsASchemeToo(t *testing.T) {
	t.Setenv("LOCKRING_ENDPOINTS", "0.0.0.0:1")
	config, err := ConfigFromEnv()
	if err != nil {
		t.Fatal(err)
	}
	config.Token = "secret"
	if _, err := New(config); err == nil {
		t.Error("the access token would be sent unencrypted")
	}
}

func TestPrintedObjectsContainNoSecret(t *testing.T) {
	config := Config{Token: "hunter2"}
	client, err := New(config)
	if err != nil {
		t.Fatal(err)
	}
	config.Endpoints = "http://user:hunter2@localhost"
	var printed strings.Builder
	for _, object := range []any{config, &config, client} {
		fmt.Fprintf(&printed, "%[1]v %+[1]v %#[1]v %[1]s", object)
		slog.New(slog.NewJSONHandler(&printed, nil)).Info("", "object", object)
		if err := json.NewEncoder(&printed).Encode(object); err != nil {
			t.Error(err)
		}
	}
	if strings.Contains(printed.String(), "hunter2") {
		t.Error(printed.String())
	}
}

func TestCertificateIsReloadedAfterAChangeOfDirectory(t *testing.T) {
	create := func(name string) {
		command := exec.Command("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes",
			"-subj", "/CN="+name, "-keyout", "key", "-out", "cert")
		if output, err := command.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, output)
		}
	}
	t.Chdir(t.TempDir())
	t.Setenv("LOCKRING_CERT", "cert")
	t.Setenv("LOCKRING_KEY", "key")
	create("old")
	config, err := tlsFromEnv()
	if err != nil {
		t.Fatal(err)
	}

	create("new")
	t.Chdir(t.TempDir())
	certificate, _ := config.GetClientCertificate(nil)
	if name := certificate.Leaf.Subject.CommonName; name != "new" {
		t.Fatalf("got the certificate %q", name)
	}
}

func TestFilesAndVariablesWorkAsTheyArePasted(t *testing.T) {
	t.Chdir(t.TempDir())
	command := exec.Command("sh", "-c", "echo secret >token && "+
		"openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -keyout key -out cert")
	if output, err := command.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, output)
	}
	pasted := func(text string) string {
		return "\ufeff" + strings.ReplaceAll(text, "\n", " \r\n  ") + " \r\n"
	}
	for _, file := range []string{"token", "key", "cert"} {
		text, err := os.ReadFile(file)
		if err == nil {
			err = os.WriteFile(file, []byte(pasted(string(text))), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	for name, value := range map[string]string{
		"ENDPOINTS": "127.0.0.1:1", "TOKEN": "", "TOKEN_FILE": "token",
		"CACERT": "cert", "CERT": "cert", "KEY": "key",
	} {
		t.Setenv("LOCKRING_"+name, pasted(value))
	}
	client, err := NewFromEnv()
	if err != nil {
		t.Fatal(err)
	}
	if token := client.cluster.token.get(); token != "secret" {
		t.Errorf("the token is %q", token)
	}
}

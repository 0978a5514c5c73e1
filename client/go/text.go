package lockring

import (
	"os"
	"strings"
)

// clean accepts a secret, a certificate or a setting in the form in which people save or paste it.
// It removes byte order marks, and the whitespace around the text and around each of its lines.
func clean(text string) string {
	lines := strings.Split(strings.TrimSpace(strings.ReplaceAll(text, "\ufeff", "")), "\n")
	for i, line := range lines {
		lines[i] = strings.TrimSpace(line)
	}
	return strings.Join(lines, "\n")
}

// getenv returns the cleaned value of an environment variable.
func getenv(name string) string { return clean(os.Getenv(name)) }

// readPEM returns the cleaned contents of a file.
func readPEM(path string) ([]byte, error) {
	text, err := os.ReadFile(path)
	return []byte(clean(string(text))), err
}

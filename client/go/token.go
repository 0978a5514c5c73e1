package lockring

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
)

// A token provides the client's access token, which is either fixed or read from a file.
type token struct {
	file string

	mu   sync.Mutex
	last string
}

func newToken(config Config) (*token, error) {
	t := &token{file: config.TokenFile}
	switch {
	case config.Token != "" && t.file != "":
		return nil, errors.New("set either Token or TokenFile, not both")
	case config.Token != "":
		return t, t.set(config.Token)
	case t.file != "":
		t.file = absolutePath(t.file)
		text, err := os.ReadFile(t.file)
		if err = cmp.Or(err, t.set(string(text))); err != nil {
			return nil, fmt.Errorf("token file: %w", withoutPath(err))
		}
	}
	return t, nil
}

// withoutPath removes the path from an error. By mistake, the path may be the secret itself.
func withoutPath(err error) error {
	if failed := new(os.PathError); errors.As(err, &failed) {
		return failed.Err
	}
	return err
}

// get returns the current access token, or "" if there is none. If the token file is missing or
// invalid, as it can be while it is being replaced, get returns the last valid token.
func (t *token) get() string {
	if t.file != "" {
		if text, err := os.ReadFile(t.file); err == nil {
			_ = t.set(string(text))
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.last
}

func (t *token) set(text string) error {
	text = clean(text)
	if text == "" || strings.ContainsFunc(text, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return errors.New("the access token must be non-empty and contain only visible " +
			"ASCII characters")
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.last = text
	return nil
}

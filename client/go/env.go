package lockring

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
)

// NewFromEnv creates a client that is configured from environment variables. See [ConfigFromEnv]
// for the list.
func NewFromEnv() (*Client, error) {
	config, err := ConfigFromEnv()
	if err != nil {
		return nil, err
	}
	return New(config)
}

// ConfigFromEnv returns a [Config] based on the environment variables that the lockring command
// also uses. You can modify the result before passing it to [New]. An empty variable is treated as
// unset.
//
//   - LOCKRING_ENDPOINTS: the addresses of all nodes, or of a load balancer. The default is the
//     cluster of "lockring dev".
//   - LOCKRING_TOKEN or LOCKRING_TOKEN_FILE: the access token, or a file that contains it.
//   - LOCKRING_CACERT: a PEM file with the CA certificate of the nodes.
//   - LOCKRING_CERT and LOCKRING_KEY: PEM files with a client certificate and its private key. The
//     files are read for each new connection, so they can be rotated without a restart.
func ConfigFromEnv() (Config, error) {
	tlsConfig, err := tlsFromEnv()
	if err != nil {
		return Config{}, fmt.Errorf("lockring: %w", err)
	}
	return Config{
		Endpoints: cmp.Or(getenv("LOCKRING_ENDPOINTS"), defaultEndpoints),
		Token:     getenv("LOCKRING_TOKEN"),
		TokenFile: getenv("LOCKRING_TOKEN_FILE"),
		TLS:       tlsConfig,
	}, nil
}

// tlsFromEnv builds the TLS configuration from the environment. It returns nil if none of the TLS
// variables is set.
func tlsFromEnv() (*tls.Config, error) {
	caFile := getenv("LOCKRING_CACERT")
	certFile := getenv("LOCKRING_CERT")
	keyFile := getenv("LOCKRING_KEY")
	if (certFile == "") != (keyFile == "") {
		return nil, errors.New("LOCKRING_CERT and LOCKRING_KEY must be set together")
	}
	if caFile == "" && certFile == "" {
		return nil, nil
	}

	config := new(tls.Config)
	if caFile != "" {
		ca, err := readPEM(caFile)
		if err != nil {
			return nil, fmt.Errorf("LOCKRING_CACERT: %w", err)
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(ca) {
			return nil, fmt.Errorf("LOCKRING_CACERT: %s contains no certificate in PEM "+
				"format", caFile)
		}
	}

	if certFile != "" {
		pair := &keyPair{certFile: absolutePath(certFile), keyFile: absolutePath(keyFile)}
		if err := pair.load(); err != nil {
			return nil, fmt.Errorf("LOCKRING_CERT and LOCKRING_KEY: %w", withoutPath(err))
		}
		config.GetClientCertificate = pair.get
	}

	return config, nil
}

// A keyPair loads a client certificate and its private key from files that can be replaced at run
// time.
type keyPair struct {
	certFile, keyFile string
	last              atomic.Pointer[tls.Certificate]
}

// absolutePath makes a path absolute, so that the file can still be read after the application
// changes its working directory. It avoids [filepath.Abs], which also removes ".." elements and so
// changes the meaning of a path that contains a symbolic link.
func absolutePath(path string) string {
	directory, err := os.Getwd()
	if err != nil || filepath.IsAbs(path) {
		return path
	}
	return directory + string(filepath.Separator) + path
}

// get reloads and returns the key pair. If the files are invalid or do not match, as can happen
// during a rotation, it returns the last valid pair.
func (p *keyPair) get(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
	_ = p.load()
	return p.last.Load(), nil
}

func (p *keyPair) load() error {
	chain, err := readPEM(p.certFile)
	if err != nil {
		return err
	}
	key, err := readPEM(p.keyFile)
	if err != nil {
		return err
	}
	certificate, err := tls.X509KeyPair(chain, key)
	if err == nil {
		p.last.Store(&certificate)
	}
	return err
}

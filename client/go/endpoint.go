package lockring

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strconv"
	"strings"
)

// The endpoints of "lockring dev".
const defaultEndpoints = "http://127.0.0.1:7420,http://127.0.0.1:7430,http://127.0.0.1:7440"

// secretMarkers are the characters that delimit the parts of a URL in which secrets are passed.
const secretMarkers = "@?#"

// An endpoint is the address of a node or a load balancer.
type endpoint struct {
	url  string // with a scheme in lower case, and without a trailing slash
	host string
}

// parseEndpoints returns the endpoints of a configuration, of which there is at least one.
func parseEndpoints(config Config) ([]endpoint, error) {
	list := cmp.Or(config.Endpoints, defaultEndpoints)
	// Check the whole list first: other errors quote an endpoint, and a password can contain a
	// separator.
	if strings.ContainsAny(list, secretMarkers) {
		return nil, errors.New(
			"endpoint must not contain credentials, a query or a fragment (@, ? or #)")
	}

	var endpoints []endpoint
	for text := range strings.FieldsSeq(strings.ReplaceAll(clean(list), ",", " ")) {
		parsed, err := parseEndpoint(text, config)
		if err != nil {
			return nil, err
		}
		endpoints = append(endpoints, parsed)
	}
	if len(endpoints) == 0 {
		return nil, fmt.Errorf("at least one endpoint is required, got %q", list)
	}
	return endpoints, nil
}

// parseEndpoint fails if requests would be unencrypted although TLS is configured, or if the
// default scheme would let the access token leave the host unencrypted.
func parseEndpoint(text string, config Config) (endpoint, error) {
	scheme, rest, hasScheme := strings.Cut(text, "://")
	if !hasScheme {
		scheme, rest = "http", text
		if config.TLS != nil {
			scheme = "https"
		}
	}
	address := strings.ToLower(scheme) + "://" + strings.TrimRight(rest, "/")
	hasToken := config.Token != "" || config.TokenFile != ""

	parsed, err := url.Parse(address)
	switch {
	case err != nil || !isHTTPAddress(parsed):
		err = fmt.Errorf("endpoint must be http[s]://HOST[:PORT][/PATH], got %q", text)
	case strings.HasSuffix(parsed.Path, "/v1"):
		err = fmt.Errorf("endpoint %s must not end with /v1, which the client adds", text)
	case parsed.Scheme == "http" && config.TLS != nil:
		err = fmt.Errorf("endpoint %s is not encrypted, but TLS is configured; use https://", text)
	case parsed.Scheme == "http" && !hasScheme && hasToken && !isLoopback(parsed.Hostname()):
		err = fmt.Errorf("endpoint %[1]s needs a scheme; use https://%[1]s, or http://%[1]s to "+
			"send the access token unencrypted", text)
	default:
		return endpoint{address, parsed.Hostname()}, nil
	}
	return endpoint{}, err
}

func isHTTPAddress(parsed *url.URL) bool {
	host := parsed.Hostname()
	// Depending on GODEBUG, url.Parse accepts colons in a host without brackets.
	isHost := host != "" && (parsed.Host[0] == '[' || !strings.Contains(host, ":"))
	port, err := strconv.ParseUint(cmp.Or(parsed.Port(), "80"), 10, 16)
	return (parsed.Scheme == "http" || parsed.Scheme == "https") && isHost && err == nil && port > 0
}

func isLoopback(host string) bool {
	return strings.EqualFold(host, "localhost") || net.ParseIP(host).IsLoopback()
}

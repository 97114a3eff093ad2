package main

import (
	"errors"
	"io/fs"
	"net"
	"net/url"
	"regexp"
	"strings"

	"github.com/execstore/mongostore/internal/mongox"
)

// The driver's errors quote parts of the connection string, and in a malformed one any part may be a password. The
// reasons in this file therefore repeat no value, except for a file's path and the name of an SRV record.

const (
	escapeAdvice    = "percent-encode @ : / ? and % in the user name and password, such as %40 for @"
	saslPrepProblem = "the password has a character that SCRAM-SHA-256 forbids, such as a control character"
)

var (
	invalidOptionPattern = regexp.MustCompile(`^invalid (?:value for "(\w+)"|'(\w+)' value)`)
	userInfoErrorPattern = regexp.MustCompile(`^(unescaped|invalid username|invalid password)`)
	// plainPathPattern matches hosts, followed by a valid database name.
	plainPathPattern = regexp.MustCompile(`^[^/]*/[^/.:]*$`)
)

// hasSplitPassword reports whether a password seems to contain @ and then / or ?. The driver would take its parts
// for the host and the database, and errors would print them.
func hasSplitPassword(uri string) bool {
	_, rest, _ := strings.Cut(uri, "@")
	hostsAndPath, query, _ := strings.Cut(rest, "?")
	for option := range strings.SplitSeq(query, "&") {
		if name, _, _ := strings.Cut(option, "="); strings.Contains(name, "@") {
			return true
		}
	}
	return strings.Contains(hostsAndPath, "@") && !plainPathPattern.MatchString(hostsAndPath)
}

// mayHaveSplitPassword reports whether the database name contains @. Such a connection string is valid, but if it does
// not work, then the host is probably part of a password.
func mayHaveSplitPassword(uri string) bool { return strings.Contains(mongox.URIDatabase(uri), "@") }

// invalidURIReason explains the error with which the driver rejected a connection string.
func invalidURIReason(uri string, err error) string {
	var pathErr *fs.PathError
	var dnsErr *net.DNSError
	text := strings.TrimPrefix(strings.TrimPrefix(err.Error(), "error parsing uri: "), "error validating uri: ")
	switch option := invalidOptionPattern.FindStringSubmatch(text); {
	case errors.As(err, &pathErr):
		return "cannot read the " + describeFile(uri, pathErr.Path) + ": " + pathErr.Err.Error()
	case errors.As(err, &dnsErr):
		return "the DNS lookup of " + dnsErr.Name + " failed (" + dnsErr.Err + "); check the host name, or use mongodb:// for a host without an SRV record"
	case strings.HasPrefix(text, "scheme"):
		return "it must start with mongodb:// or mongodb+srv://"
	case userInfoErrorPattern.MatchString(text):
		return escapeAdvice
	case strings.HasPrefix(text, "invalid host"):
		return "a host or port is invalid; the form is USER:PASSWORD@HOST:PORT, with a port from 1 to 65535"
	case option != nil:
		return "invalid value for " + option[1] + option[2]
	case strings.Contains(text, "read preference"):
		return "missing or invalid value for readPreference; only a mode other than primary takes tags or maxStalenessSeconds"
	case isSASLPrepError(err):
		return saslPrepProblem
	}
	text, _, _ = strings.Cut(text, `"`)
	return strings.TrimRight(text, " :=")
}

// describeFile returns the option that names a file, and the path unless that has absorbed further options.
func describeFile(uri, path string) string {
	name := "file"
	_, query, _ := strings.Cut(uri[strings.Index(uri, "@")+1:], "?")
	for option := range strings.SplitSeq(query, "&") {
		key, value, _ := strings.Cut(option, "=")
		if value, _ = url.QueryUnescape(value); value == path {
			name = key
		}
	}
	if strings.Contains(path, "=") {
		return name + ", whose path contains = (separate options with &)"
	}
	return name + " " + shellQuoteID(path)
}

// isSASLPrepError reports whether the driver rejected a password. Its error quotes the password or a part of it.
func isSASLPrepError(err error) bool { return strings.Contains(err.Error(), "SASLprepping password") }

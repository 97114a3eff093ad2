package mongox

import (
	"net/url"
	"strings"
)

// Package uris says of connection strings what may be said: never what in one could be a password.

// InvalidURIReason says why the driver refuses a connection string, worded to follow its name. It leaves out the
// driver's reason where the string may hold a password, because that quotes parts of it.
func InvalidURIReason(uri string, reason error) string {
	const refused = "is not a connection string that the driver accepts"
	if mayHoldSecret(uri) {
		return refused
	}
	return refused + ": " + reason.Error()
}

// mayHoldSecret is whether something in uri could be a password, also where the rest of
// it was forgotten or is escaped.
func mayHoldSecret(uri string) bool {
	_, rest, _ := strings.Cut(uri, "://")
	hosts, query, _ := strings.Cut(rest, "?")
	hosts, _, _ = strings.Cut(hosts, "/")
	for host := range strings.SplitSeq(hosts, ",") {
		if i := strings.LastIndex(host, ":"); i >= 0 && strings.Trim(host[i+1:], "0123456789") != "" {
			return true // no port: a password without a host, or with an escaped one
		}
	}
	query = strings.ToLower(query)
	return strings.Contains(uri, "@") || strings.Contains(uri, "%40") || strings.Contains(query, "password") || strings.Contains(query, "authmechanism")
}

// URIDatabase is the one that a connection string names; empty: none, or admin, which is where users are.
func URIDatabase(uri string) string {
	_, rest, _ := strings.Cut(uri, "://")
	_, path, _ := strings.Cut(rest, "/") // the driver refuses one in a password
	path, _, _ = strings.Cut(path, "?")
	named, err := url.PathUnescape(path)
	if err != nil || named == "admin" {
		return ""
	}
	return named
}

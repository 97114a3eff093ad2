package mongox

import (
	"net/url"
	"strings"
)

// InvalidURIReason explains why the driver rejected a connection string. reason is the driver's error, which
// quotes parts of uri. It is left out if uri may contain a password.
func InvalidURIReason(uri string, reason error) string {
	const invalid = "is not a connection string that the driver accepts"
	if mayContainPassword(uri) {
		return invalid
	}
	return invalid + ": " + reason.Error()
}

// mayContainPassword reports whether any part of uri could be a password, even if uri is incomplete or
// escaped.
func mayContainPassword(uri string) bool {
	_, rest, _ := strings.Cut(uri, "://")
	hosts, query, _ := strings.Cut(rest, "?")
	hosts, _, _ = strings.Cut(hosts, "/")
	for host := range strings.SplitSeq(hosts, ",") {
		if i := strings.LastIndex(host, ":"); i >= 0 && strings.Trim(host[i+1:], "0123456789") != "" {
			return true // text after a colon that is not a port may be a password, even without a following "@host"
		}
	}
	query = strings.ToLower(query)
	return strings.Contains(uri, "@") || strings.Contains(uri, "%40") || strings.Contains(query, "password") || strings.Contains(query, "authmechanism")
}

// URIDatabase returns the database named in a connection string, or "" if there is none. It also returns ""
// for the admin database, because connection strings name admin only for authentication.
func URIDatabase(uri string) string {
	_, rest, _ := strings.Cut(uri, "://")
	_, path, _ := strings.Cut(rest, "/") // the driver rejects an unescaped slash in a password
	path, _, _ = strings.Cut(path, "?")
	named, err := url.PathUnescape(path)
	if err != nil || named == "admin" {
		return ""
	}
	return named
}

package mongox

import (
	"errors"
	"net"
	"net/url"
	"regexp"
	"strings"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

var (
	userInfoErrorPattern = regexp.MustCompile(`^(unescaped|invalid percent-encoding in (username|password))`)
	// namedOptionPattern matches the errors that quote only the name of a known option.
	namedOptionPattern = regexp.MustCompile(`^invalid option "(\w+)"(?:: invalid value$)?`)
)

// InvalidURIReason explains the error with which the driver rejected a connection string. In a malformed uri
// any part may be a password, so the result repeats no value.
func InvalidURIReason(uri string, err error) string {
	return "is not a connection string that the driver accepts: " + describeURIError(uri, err)
}

func describeURIError(uri string, err error) string {
	var dnsErr *net.DNSError
	text := strings.TrimPrefix(strings.TrimPrefix(err.Error(), "error parsing uri: "), "error validating uri: ")
	text = strings.TrimPrefix(text, "invalid connection string: ")
	switch {
	case errors.As(err, &dnsErr) && strings.Count(uri, "@") > 1: // the host may be part of the password
		return "the DNS lookup failed (" + dnsErr.Err + "); percent-encode each @ as %40, except the one before the host"
	case errors.As(err, &dnsErr):
		return "the DNS lookup failed (" + dnsErr.Err + "); check the host name, or use mongodb:// for a host without an SRV record"
	case strings.HasPrefix(text, "scheme"):
		return "it must start with mongodb:// or mongodb+srv://"
	case userInfoErrorPattern.MatchString(text):
		return "percent-encode @ : / ? and % in the user name and password, such as %40 for @"
	case strings.HasPrefix(text, "invalid host"), strings.HasPrefix(text, "port must"):
		return "a host or port is invalid; the form is USER:PASSWORD@HOST:PORT, with a port from 1 to 65535"
	case namedOptionPattern.MatchString(text):
		return namedOptionPattern.ReplaceAllString(text, "invalid value for $1")
	case strings.Contains(text, "read preference"):
		return "missing or invalid value for readPreference; only a mode other than primary takes tags or maxStalenessSeconds"
	case strings.Contains(text, "SASLprepping password"):
		return "the password has a character that SCRAM-SHA-256 forbids, such as a control character"
	case strings.Contains(text, `"ENVIRONMENT"`): // cutting this text at its first quote, as below, would leave no reason
		return "the authMechanismProperties or the user name do not suit the ENVIRONMENT of MONGODB-OIDC"
	}
	text, _, _ = strings.Cut(text, ", got ")
	text, _, _ = strings.Cut(text, `"`)
	return strings.TrimRight(text, " :=")
}

// HideAmbiguousHost replaces the text of a connection error if uri has more than one @. If a password contains an unescaped
// @, the driver may take part of the password for the host, and its error would print that part. A server's error is
// returned unchanged, unless it quotes a database name that may also be part of the password.
func HideAmbiguousHost(uri string, err error) error {
	database := URIDatabase(uri)
	quotesDatabase := strings.Contains(database, "@") && strings.Contains(err.Error(), database)
	if strings.Count(uri, "@") < 2 || (IsLoginFailure(err) || IsCommandError(err)) && !quotesDatabase {
		return err
	}
	hidden := &hiddenHostError{matches: func(target error) bool { return errors.Is(err, target) }}
	if reply := (mongo.CommandError{}); errors.As(err, &reply) {
		hidden.cause = mongo.CommandError{Code: reply.Code, Name: reply.Name, Labels: reply.Labels}
	}
	return hidden
}

// hiddenHostError is the error that HideAmbiguousHost returns. It does not wrap the driver's error, because an error
// tracker that prints every error of a chain would reveal part of the password.
type hiddenHostError struct {
	matches func(target error) bool
	cause   error // the code and labels of a command's error, or nil
}

func (e hiddenHostError) Is(target error) bool { return e.matches(target) }

func (e hiddenHostError) Unwrap() error { return e.cause }

func (hiddenHostError) Error() string {
	return "the connection string has more than one @, so the host may be part of the password; " +
		"to see why the connection failed, write each @ as %40, except the one before the host"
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

package main

import (
	"context"
	"regexp"
	"strings"

	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore/internal/base/mongox"
)

const (
	escapeAdvice    = "percent-encode @ : / ? and % in the user name and password, such as %40 for @"
	saslPrepProblem = "the password has a character that SCRAM-SHA-256 forbids, such as a control character"
)

// plainPathPattern matches hosts, followed by a valid database name.
var plainPathPattern = regexp.MustCompile(`^[^/]*/[^/.:]*$`)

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

// verifyAmbiguousHost pings the server if the connection string has a second @, in the database name or in an
// option. That is valid. But if no server answers, the host may be part of a password, so the error omits the host.
func (a *app) verifyAmbiguousHost(ctx context.Context) error {
	if strings.Count(a.uri, "@") < 2 {
		return nil
	}
	pingCtx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	switch err := a.client.Ping(pingCtx, readpref.Primary()); {
	case ctx.Err() != nil:
		return ctx.Err()
	case err == nil, mongox.IsLoginFailure(err), mongox.IsCommandError(err): // a server has answered
		return err
	}
	return &exitError{exitServerError, "cannot connect, and " + a.uriSource + " has more than one @, so the host may be part of the password",
		escapeAdvice + "; to see the cause, also write %40 in the database name and the options"}
}

// isSASLPrepError reports whether the driver rejected a password. Its error quotes the password or a part of it.
func isSASLPrepError(err error) bool { return strings.Contains(err.Error(), "SASLprepping password") }

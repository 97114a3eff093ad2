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

// plainPathPattern matches the "hosts/database" part of a connection string, if the database name has no slash, period or colon.
var plainPathPattern = regexp.MustCompile(`^[^/]*/[^/.:]*$`)

// hasSplitPassword reports whether the password in uri seems to contain an unescaped @, followed by / or ?. For the password "p@ss/word",
// the driver would take "ss" for the host and "word" for the start of the database name. Error messages would then reveal those parts.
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

// verifyAmbiguousHost pings the server if the connection string has a second @. That is valid in a database name or an option, but it can
// also come from an unescaped password, part of which the driver then takes for the host. If no server answers, the error therefore omits
// the host.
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

// isSASLPrepError reports whether the driver rejected a character in the password. Such an error must not be printed, because it quotes all
// or part of the password.
func isSASLPrepError(err error) bool { return strings.Contains(err.Error(), "SASLprepping password") }

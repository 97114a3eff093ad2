package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"regexp"
	"strings"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/outbox"
)

// Exit codes. Scripts depend on them, and docs/command.md#exit-codes and the help list them.
const (
	exitOK           = 0
	exitProblemFound = 1 // a problem with the stored data or the setup, or a run that rejects a change
	exitUsage        = 2 // invalid command line; nothing was done
	exitNotFound     = 3 // the collection, execution, run or entry does not exist
	exitServerError  = 4 // the server is unavailable, returned an error or timed out
	exitDryRun       = 5 // nothing was changed because -yes is missing
	exitInterrupted  = 130
)

// exitError is an error worded for the operator, with an exit code and an optional suggested fix.
type exitError struct {
	exitCode              int
	problem, suggestedFix string
}

func (f *exitError) Error() string {
	if f.suggestedFix == "" {
		return f.problem
	}
	return f.problem + ": " + f.suggestedFix
}

func usageErrorf(format string, args ...any) error {
	return &exitError{exitCode: exitUsage, problem: fmt.Sprintf(format, args...)}
}

func (a *app) reportError(err error) int {
	if err == nil || errors.Is(err, flag.ErrHelp) {
		return exitOK
	}
	f := a.toExitError(err)
	if f.problem != "" {
		a.logf("%s", f.Error())
	}
	return f.exitCode
}

// uriPattern matches connection strings, which are redacted because they may contain a password.
var uriPattern = regexp.MustCompile(`(?i)mongodb(\+srv)?:/*[^\s"]*`)

// closingQuotesPattern matches the closing quotes and punctuation at the end of a match of uriPattern, and redactURIs keeps them. Otherwise
// redacting a quoted ID such as 'mongodb://host?x' would leave a suggested command with an unclosed quote.
var closingQuotesPattern = regexp.MustCompile("'+[)`,.:;]*$")

func redactURIs(text string) string {
	return uriPattern.ReplaceAllStringFunc(text, func(uri string) string { return "mongodb://..." + closingQuotesPattern.FindString(uri) })
}

// logf prints one line to stderr, with connection strings redacted and control characters escaped.
func (a *app) logf(format string, args ...any) {
	text := redactURIs(fmt.Sprintf(format, args...))
	const maxMessageRunes = 2000 // an error may quote stored data of any size
	fmt.Fprintln(a.stderr, "mongostore: "+truncate(escapeLine(strings.TrimPrefix(text, "mongostore: ")), maxMessageRunes))
}

// toExitError translates any error into a message and exit code for the operator.
func (a *app) toExitError(err error) *exitError {
	cause := a.describeCause(err)
	if !errors.Is(err, mongostore.ErrUnknownOutcome) {
		return cause
	}
	// The error that caused the unknown outcome would, on its own, suggest that nothing was changed. The exit code is exitServerError, except
	// that exitInterrupted, which is higher, is kept.
	return &exitError{max(cause.exitCode, exitServerError), "the change may or may not have been applied: " + cause.problem,
		cmp.Or(cause.suggestedFix, "run the command again")}
}

func (a *app) describeCause(err error) *exitError {
	var known *exitError
	var selectionErr topology.ServerSelectionError
	const privilegesHint = "see the required privileges in docs/privileges.md#privileges"
	switch {
	case errors.As(err, &known):
		return known
	case errors.Is(err, context.Canceled):
		return &exitError{exitInterrupted, "interrupted", ""}
	case errors.As(err, &selectionErr):
		return serverSelectionExitError(selectionErr.Desc)
	case mongox.IsLoginFailure(err):
		return &exitError{exitServerError, "login failed (" + serverMessage(err) + ")", "check the user, password and authSource in the connection string; authSource is by default the database in it, or else admin"}
	case isSASLPrepError(err):
		return &exitError{exitServerError, saslPrepProblem, "check the password in the connection string"}
	case mongox.HasCode(err, mongox.CodeUnauthorized) && strings.Contains(err.Error(), "requires authentication"):
		return &exitError{exitServerError, serverMessage(err), "add a user and password to the connection string"}
	case mongox.HasCode(err, mongox.CodeUnauthorized):
		return &exitError{exitServerError, unauthorizedMessage(err), privilegesHint}
	case mongox.HasCode(err, mongox.CodeAtlasError):
		return &exitError{exitServerError, "Atlas rejected the command (" + serverMessage(err) + ")", "see docs/servers.md#atlas"}
	case errors.Is(err, outbox.ErrNoTransactions):
		return &exitError{exitServerError, "the outbox requires a replica set, but the server is a standalone", "convert it to a replica set; one member is enough"}
	case admin.UnrepairablePart(err) != "":
		return &exitError{exitProblemFound, err.Error(), "see docs/runbook.md#a-document-is-damaged"}
	case errors.Is(err, mongostore.ErrDamaged):
		return &exitError{exitProblemFound, err.Error(), "try " + a.suggest("repair", "ID") + ", or see docs/runbook.md#a-document-is-damaged"}
	case errors.Is(err, flow.ErrFinished):
		return &exitError{exitProblemFound, strings.TrimPrefix(err.Error(), "flow: "), ""}
	case errors.Is(err, mongostore.ErrNotFound):
		return &exitError{exitNotFound, err.Error(), ""}
	case errors.Is(err, mongostore.ErrInvalid):
		return &exitError{exitUsage, err.Error(), ""}
	case errors.Is(err, context.DeadlineExceeded):
		return &exitError{exitServerError, "timed out waiting for the server",
			"check its load, and run `" + a.storeCommand("doctor") + "` to find missing indexes"}
	}
	return &exitError{exitServerError, err.Error(), ""}
}

var unauthorizedPattern = regexp.MustCompile(`not authorized on (\S+) to execute command \{ (\w+)`)

// unauthorizedMessage describes a missing privilege, without quoting the rejected command's arguments.
func unauthorizedMessage(err error) string {
	message := serverMessage(err)
	if m := unauthorizedPattern.FindStringSubmatch(message); m != nil {
		return "the user lacks the privilege to run " + m[2] + " in database " + m[1] + " (" + m[0] + " ... })"
	}
	return message
}

func serverMessage(err error) string {
	if commandErr, ok := errors.AsType[mongo.CommandError](err); ok {
		return commandErr.Message
	}
	return err.Error()
}

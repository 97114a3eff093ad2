package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"regexp"
	"strings"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/description"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/outbox"
)

// The exit codes, which scripts rely on. docs/command.md and the help tell them.
const (
	exitDone    = 0
	exitWrong   = 1 // something is wrong with what is stored, or how
	exitUsage   = 2 // the command line makes no sense, and nothing was done
	exitMissing = 3 // there is nothing of that name
	exitServer  = 4 // the server is away, refuses, or takes too long
	exitAsk     = 5 // nothing was changed, because -yes is missing
	exitStopped = 130
)

// failure is an error in the words of whoever runs the command: what is wrong, and what to do.
type failure struct {
	code     int
	what, do string
}

func (f *failure) Error() string {
	if f.do == "" {
		return f.what
	}
	return f.what + ": " + f.do
}

func usage(format string, args ...any) error {
	return &failure{code: exitUsage, what: fmt.Sprintf(format, args...)}
}

// exit tells an error in one line, and gives the exit code.
func (a *app) exit(err error) int {
	if err == nil || errors.Is(err, flag.ErrHelp) {
		return exitDone
	}
	f := explain(err)
	if f.what != "" {
		a.note("%s", f.Error())
	}
	return f.code
}

// anyURI finds connection strings, which may hold a password.
var anyURI = regexp.MustCompile(`(?i)mongodb(\+srv)?:/*[^\s"]*`)

// note writes a line beside the output.
func (a *app) note(format string, args ...any) {
	text := anyURI.ReplaceAllString(fmt.Sprintf(format, args...), "mongodb://...")
	const most = 2000 // an error may quote what is stored
	fmt.Fprintln(a.err, "mongostore: "+cut(line(strings.TrimPrefix(text, "mongostore: ")), most))
}

// explain says of any error what it means for whoever runs the command.
func explain(err error) *failure {
	var known *failure
	var nowhere topology.ServerSelectionError
	const seeRights = "see Rights in docs/operations.md"
	switch {
	case errors.As(err, &known):
		return known
	case errors.Is(err, context.Canceled):
		return &failure{exitStopped, "stopped", ""}
	case errors.As(err, &nowhere):
		return noServer(nowhere.Desc)
	case mongox.IsLoginFailure(err):
		return &failure{exitServer, "the server refuses the login (" + serverMessage(err) + ")", "check user, password and authSource in the connection string"}
	case mongox.HasCode(err, mongox.CodeUnauthorized):
		return &failure{exitServer, refusal(err), seeRights}
	case mongox.HasCode(err, mongox.CodeAtlasError):
		return &failure{exitServer, "Atlas refuses the command (" + serverMessage(err) + ")", "see Atlas in docs/servers.md"}
	case errors.Is(err, outbox.ErrNoTransactions):
		return &failure{exitServer, "the server is a standalone, and the outbox needs a replica set", "one member is enough"}
	case errors.Is(err, mongostore.ErrDamaged):
		return &failure{exitWrong, err.Error(), "see Damaged documents in docs/operations.md"}
	case errors.Is(err, mongostore.ErrInvalid):
		return &failure{exitUsage, err.Error(), ""}
	case errors.Is(err, mongostore.ErrUnknownOutcome):
		return &failure{exitServer, "the server's answer was lost, so this may be done or not", "say the same again"}
	case errors.Is(err, context.DeadlineExceeded):
		return &failure{exitServer, "the server takes too long", "see what else it does, and whether `mongostore doctor` misses an index"}
	}
	return &failure{exitServer, err.Error(), ""}
}

// noServer tells why none of the servers can be used.
func noServer(servers description.Topology) *failure {
	var states []string
	for _, s := range servers.Servers {
		state := "does not answer"
		switch {
		case s.LastError != nil:
			state = innermost(s.LastError)
		case s.Kind == description.ServerKindRSGhost:
			state = "is a member of no replica set yet"
		case s.Kind != 0:
			state = "is a " + s.Kind.String()
		}
		states = append(states, s.Addr.String()+" "+state)
	}
	told := strings.Join(states, ", ")
	switch {
	case servers.CompatibilityErr != nil:
		return &failure{exitServer, innermost(servers.CompatibilityErr), "MongoDB 6.0 or newer is needed"}
	case len(states) == 0:
		return &failure{exitServer, "no server is a member of the replica set that the connection string names", "check replicaSet in it"}
	case servers.Kind == description.TopologyKindReplicaSetNoPrimary:
		return &failure{exitServer, "the replica set " + servers.SetName + " has no primary (" + told + ")", "start its members, more than half of them must run"}
	}
	return &failure{exitServer, "no server can be used (" + told + ")", "start it, or check the address in the connection string and the network"}
}

// innermost is the text of the first cause.
func innermost(err error) string {
	for {
		cause := errors.Unwrap(err)
		if cause == nil {
			return err.Error()
		}
		err = cause
	}
}

var refusedCommand = regexp.MustCompile(`not authorized on (\S+) to execute command \{ (\w+)`)

// refusal is the server's message for a missing privilege, without the command's contents.
func refusal(err error) string {
	message := serverMessage(err)
	if m := refusedCommand.FindStringSubmatch(message); m != nil {
		return "the user may not " + m[2] + " in the database " + m[1] + " (" + m[0] + " ... })"
	}
	return message
}

// serverMessage is the server's own text in an error, without what the driver and the stores have added.
func serverMessage(err error) string {
	var refused mongo.CommandError
	if errors.As(err, &refused) {
		return refused.Message
	}
	return err.Error()
}

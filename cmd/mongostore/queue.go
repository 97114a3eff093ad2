package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"io"
	"regexp"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A queue of package flow is stored as an execution store with its own collection prefix, plus a collection of checkpoints.

func (a *app) defineQueueFlags(flags *flag.FlagSet) {
	flags.BoolVar(&a.useFlow, "flow", a.useFlow, "")
	flags.Func("queue", "", func(name string) error {
		a.useFlow = true
		a.queueName = name
		return nil
	})
}

var validQueueName = regexp.MustCompile(`^[A-Za-z0-9]*$`)

// selectQueue selects the queue that the flags name, if any.
func (a *app) selectQueue(cmd *subcommand) error {
	if cmd.pausesKinds {
		a.useFlow = a.useFlow || a.line.hasAnyFlag("definition")
		a.useOutbox = a.useOutbox || a.line.hasAnyFlag("handler")
	}
	switch {
	case cmd.impliesFlow && a.useOutbox:
		return usageErrorf("%s cannot be used with -outbox", cmd.name)
	case a.useFlow && a.useOutbox:
		return usageErrorf("-flow and -queue cannot be used with -outbox")
	}
	a.selectStore(a.useFlow || cmd.impliesFlow || a.line.isSet("restored"))
	if a.useFlow && !validQueueName.MatchString(a.queueName) {
		return usageErrorf("-queue or MONGOSTORE_QUEUE must have only ASCII letters and digits")
	}
	return nil
}

// queueFlag returns the flag that selects a queue. That may be an empty -queue, which subcommands that change data reject.
func (a *app) queueFlag(name string) string {
	if name == "" && !a.conflictsWithQueueVariable(name) {
		return "-flow"
	}
	return "-queue " + shellQuoteID(name)
}

// describeQueueFlag is like queueFlag, but returns advice that holds for every subcommand.
func (a *app) describeQueueFlag(name string) string {
	if a.conflictsWithQueueVariable(name) {
		return "-flow without MONGOSTORE_QUEUE"
	}
	return a.queueFlag(name)
}

// conflictsWithQueueVariable reports whether name is that of the default queue, but -flow would select another queue.
func (a *app) conflictsWithQueueVariable(name string) bool {
	return name == "" && a.getenv("MONGOSTORE_QUEUE") != ""
}

var checkpointsPattern = regexp.MustCompile(`^(.*?)flow_(?:([A-Za-z0-9]+)_)?checkpoints$`)

// parseCheckpointsName returns the Config.Prefix and the queue to which a collection of checkpoints belongs.
func parseCheckpointsName(collection string) (prefix, queue string, ok bool) {
	m := checkpointsPattern.FindStringSubmatch(collection)
	if m == nil {
		return "", "", false
	}
	return m[1], m[2], true
}

var limitsPrefixPattern = regexp.MustCompile(`flow_([A-Za-z0-9]+_)?` + runformat.LimitsPrefix + `$`)

// isLimitsPrefix reports whether the collections with this prefix hold the limits of a queue. Their names look like those of an execution
// store, so callers that search for stores must skip them.
func isLimitsPrefix(prefix string) bool { return limitsPrefixPattern.MatchString(prefix) }

// queueWithPrefix returns the name of the queue whose collections would have this prefix under the selected Config.Prefix.
func (a *app) queueWithPrefix(prefix string) (queue string, ok bool) {
	rest, hasPrefix := strings.CutPrefix(prefix, a.configPrefix)
	more, queue, ok := parseCheckpointsName(rest + "checkpoints")
	return queue, ok && hasPrefix && more == ""
}

const partialListingProblem = "this user may not list all collections, so only the queues in its role were found"

// discoverQueues returns the sorted names of the queues that have the selected Config.Prefix, given a result of listCollectionNames. It
// recognizes a queue by its checkpoints collection. That collection is not listed if no engine has called Setup, or if the user's role
// omits it. In that case, discoverQueues checks whether the executions collection holds runs.
func (a *app) discoverQueues(ctx context.Context, collections []string, isPartial bool) (queues []string, _ error) {
	for _, name := range collections {
		prefix, isQueue := strings.CutSuffix(name, "checkpoints")
		prefix, isStore := strings.CutSuffix(prefix, "executions")
		queue, ok := a.queueWithPrefix(prefix)
		if ok && isStore && !slices.Contains(collections, prefix+"checkpoints") {
			var err error
			if isQueue, err = a.holdsRuns(ctx, name, isPartial); err != nil {
				return nil, err
			}
		}
		if ok && isQueue {
			queues = append(queues, queue)
		}
	}
	slices.Sort(queues)
	return queues, nil
}

// holdsRuns reports whether a collection holds workflow runs, judging by one document. The name is not enough, because an execution store
// may have a prefix that looks like a queue's. It returns ifEmpty if there is no document. A collection that the user may not read counts
// as a queue, so that the missing privilege is reported.
func (a *app) holdsRuns(ctx context.Context, collection string, ifEmpty bool) (bool, error) {
	opts := options.FindOne().SetHint(document.OnlyID).SetProjection(bson.M{"run.kind": 1, "data": 1})
	doc, err := a.collection(collection).FindOne(ctx, bson.D{}, opts).Raw()
	switch {
	case errors.Is(err, mongo.ErrNoDocuments):
		return ifEmpty, nil
	case mongox.HasCode(err, mongox.CodeUnauthorized):
		return true, nil
	case err != nil:
		return false, err
	}
	var snapshot struct{ Generation bson.ObjectID } // run.kind is absent in older runs, so also recognize a run by its Generation
	isValid := json.Unmarshal([]byte(rawbson.String(doc.Lookup("data"))), &snapshot) == nil
	return !rawbson.IsMissing(doc.Lookup("run", "kind")) || isValid && !snapshot.Generation.IsZero(), nil
}

// probeQueues returns the queues that it finds within probeTimeout, for use in hints.
func (a *app) probeQueues(ctx context.Context) []string {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	names, isPartial, _ := listCollectionNames(ctx, a.client.Database(a.dbName), bson.D{})
	queues, _ := a.discoverQueues(ctx, names, isPartial)
	return queues
}

// forQueue returns a new app that selects a queue, as -queue does. Both apps share one connection.
func (a *app) forQueue(name string) *app {
	q := &app{
		processEnvironment: a.processEnvironment, client: a.client, dbName: a.dbName,
		configPrefix: a.configPrefix, outboxPrefix: a.outboxPrefix, queueName: name, commands: a.commands, line: a.line,
	}
	q.selectStore(true)
	return q
}

// suggestForQueues returns one suggested command for each queue, joined with "and". Each repeats the current positional arguments.
func (a *app) suggestForQueues(subcommand string, queues []string) string {
	var commands []string
	for _, queue := range queues {
		commands = append(commands, a.forQueue(queue).suggest(subcommand, a.line.args...))
	}
	return strings.Join(commands, " and ")
}

// noteOmittedQueues follows a report on the execution store, and suggests the same command for each queue. Otherwise "nothing is stuck"
// could be taken to cover the workflow runs too.
func (a *app) noteOmittedQueues(ctx context.Context) {
	a.noteQueuesExcept(ctx, func(string) bool { return false })
}

func (a *app) noteQueuesExcept(ctx context.Context, isIrrelevant func(queue string) bool) {
	if a.useFlow || a.useOutbox {
		return
	}
	if queues := slices.DeleteFunc(a.probeQueues(ctx), isIrrelevant); len(queues) > 0 {
		a.logf("workflow runs are not included: see %s", a.suggestForQueues(a.line.cmd.name+a.line.queryFlags, queues))
	}
}

// noteQueuesWithResults helps a user who has forgotten -flow. If a subcommand such as list has found nothing, it repeats the subcommand
// on each queue, and prints the command line for the queues that have results. For stuck, this is needed only if the execution store does
// not exist, because noteOmittedQueues otherwise names all queues.
func (a *app) noteQueuesWithResults(ctx context.Context, act commandFunc, err error) {
	cmd := a.line.cmd
	isMissing := err != nil && a.isNotFound(err)
	if cmd.triesQueuesIfEmpty && a.foundNothing || cmd.triesQueuesIfNotFound && isMissing {
		ctx, cancel := context.WithTimeout(ctx, probeTimeout)
		defer cancel()
		a.noteQueuesExcept(ctx, func(queue string) bool {
			q := a.forQueue(queue)
			output := new(strings.Builder)
			q.stdout = output
			q.stderr = io.Discard
			_ = act(ctx, q, a.line.args)
			return output.Len() == 0 && ctx.Err() == nil // after a timeout, still name the queue, because it may have results
		})
	}
}

// executionNotFoundError returns the error for an ID that the selected store or queue lacks.
func (a *app) executionNotFoundError(id string) error {
	noun, _ := a.itemNouns()
	return notFoundError(noun, id, a.queueCommand("list"))
}

func (a *app) queueHasRun(ctx context.Context, queue, id string) bool {
	runs := a.collection(a.configPrefix + runformat.QueuePrefix(queue) + "executions")
	return runs.FindOne(ctx, bson.D{{Key: "_id", Value: id}}, options.FindOne().SetProjection(document.OnlyID)).Err() == nil
}

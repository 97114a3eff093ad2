package flow_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// limitQueries records the commands of an engine whose limit "l" gets a backlog behind the key "full". That key sorts between
// the others, so a scan has to skip it. The limit "idle" never has a ticket.
type limitQueries struct {
	*fixture
	e             *flow.Engine
	rec           *mongotest.Commands
	job, branches *flow.Workflow[int, int]
	started       []string
}

func TestLimitQueryCostDoesNotGrowWithABacklog(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		q := newLimitQueries(f)
		q.enqueueMix()
		q.serveMix() // no key is full yet
		backlog := limits.MaxCountedRuns + 2000
		q.insertBacklog(backlog)
		q.enqueueMix()
		q.serveMix()
		q.readAsTools()
		commands := q.commandsByForm()

		q.requireCosts(commands) // only the backlog waits
		q.enqueueMix()
		q.requireCosts(commands)
		q.explainReport(backlog)
		q.serveWithoutIndexes()
	})
}

func newLimitQueries(f *fixture) *limitQueries {
	f.client, f.db = f.server.Database(f.t)
	q := &limitQueries{fixture: f}
	q.e, q.rec = engineWithRecorder(f, flow.Options{Limits: map[string]flow.Limit{"l": {}, "idle": {}}, LeaseFor: time.Hour})
	if f.server.IsSharded() {
		require.NoError(f.t, q.e.Shard(f.ctx()))
	}
	q.job = registerProcedure(q.e, "job", func(*flow.Context) error { return nil })
	q.branches = registerTicketedBranches(q.e, new(stepJournal), map[string]flow.Ticket{
		"a": {Limit: "l", Key: "a", Priority: -1}, "z": {Limit: "l", Key: "z", Priority: -1},
	})
	return q
}

func (q *limitQueries) runs() *mongo.Collection {
	return q.client.Database(q.db).Collection("flow_executions")
}

func (q *limitQueries) nextID() string {
	q.started = append(q.started, fmt.Sprint("run-", len(q.started)))
	return q.started[len(q.started)-1]
}

// enqueueMix holds back tickets for which seven slots need each form of query: the first priority has too few, each key of
// the second fills a page, and the third has entries in both indexes.
func (q *limitQueries) enqueueMix() {
	setConcurrency(q.fixture, q.e, -1)
	enqueue(q.fixture, q.job, q.nextID(), "a", 1)
	for range 10 {
		for _, key := range []string{"a", "a", "z"} { // "a" still fills a page in the second pass
			enqueue(q.fixture, q.job, q.nextID(), key, 0)
		}
	}
	start(q.fixture, q.branches, q.nextID(), 0)
	q.drain(q.e)
}

func (q *limitQueries) serveMix() {
	setConcurrency(q.fixture, q.e, 7)
	q.drain(q.e)
	done, err := q.runs().CountDocuments(q.ctx(), bson.M{"_id": bson.M{"$in": q.started}, "status": "DONE"})
	require.NoError(q.t, err)
	require.EqualValues(q.t, len(q.started), done)
}

// insertBacklog inserts copies of a queued run. Each has an entry in both indexes, and no pass ever chooses one.
func (q *limitQueries) insertBacklog(n int) {
	require.NoError(q.t, q.e.SetQuota(q.ctx(), "l", "full", &flow.Quota{Concurrency: -1}))
	enqueue(q.fixture, q.job, "backlog", "full", 0)
	var shared bson.D
	require.NoError(q.t, q.runs().FindOne(q.ctx(), bson.M{"_id": "backlog"}).Decode(&shared))
	shared = slices.DeleteFunc(shared, func(e bson.E) bool { return e.Key == "_id" || e.Key == "tickets" })
	copies := make([]bson.D, n)
	for i := range copies {
		var tickets []runformat.IssuedTicket
		for _, priority := range []int{i % 2, 1 - i%2} {
			tickets = append(tickets, runformat.IssuedTicket{
				ID: limits.NewTicketID(q.clock.Now()), Call: "step", State: runformat.TicketWaiting,
				Ticket: runformat.Ticket{Limit: "l", Key: "full", Priority: priority},
			})
		}
		own := bson.D{{Key: "_id", Value: fmt.Sprint("backlog-", i)}, {Key: "tickets", Value: bson.Raw(limits.Field(tickets))}}
		copies[i] = slices.Concat(own, shared)
	}
	began := time.Now()
	_, err := q.runs().InsertMany(q.ctx(), copies)
	require.NoError(q.t, err)
	q.t.Logf("inserted %d runs in %v", n, time.Since(began))
}

// readAsTools sends the reads that a Drain sends only in some cases.
func (q *limitQueries) readAsTools() {
	set, err := limits.Open(q.e.Store())
	require.NoError(q.t, err)
	exists, err := set.Exists(q.ctx())
	require.NoError(q.t, err)
	require.True(q.t, exists)
	versions, err := internalsOf(q.e).ReadVersions(q.ctx(), q.started[:3])
	require.NoError(q.t, err)
	require.Len(q.t, versions, 3)
}

// limitCommandForm names a command that only limits send, and returns "" for any other.
func limitCommandForm(command bson.Raw) string {
	target, text, filter := commandTarget(command), command.String(), command.Lookup("filter")
	switch isFind := target == "find flow_executions"; {
	case strings.HasSuffix(target, " flow_counters") && strings.Contains(text, `"limits"`):
		return strings.Fields(target)[0] + " marker"
	case target == "update "+limitsCollection && isLimitNudge(command):
		return "nudge"
	case target == "find "+limitsCollection && command.Lookup("filter", "_id", "$gt").Type != 0:
		return "list"
	case !isFind:
		return ""
	case command.Lookup("projection", "tickets.states").Type != 0:
		return "holders"
	case command.Lookup("filter", "tickets.limit").Type != 0:
		return "oldest:" + limitConditions(filter.Document(), "tickets.")
	case command.Lookup("filter", "tickets.others").Type != 0:
		return "others:" + limitConditions(command.Lookup("filter", "tickets.others", "$elemMatch").Document(), "")
	case strings.Contains(filter.String(), "tickets."):
		return "any waiter of " + command.Lookup("filter", "$or", "0", "tickets.limit").StringValue()
	case command.Lookup("projection").String() == `{"version": {"$numberInt":"1"}}`:
		return "versions"
	}
	return ""
}

func isLimitNudge(update bson.Raw) bool {
	return update.Lookup("updates", "0", "u", "0", "$set", "timers.nudge", "$min").Type != 0
}

// limitConditions returns a text such as " priority key$gt key$nin".
func limitConditions(filter bson.Raw, prefix string) (text string) {
	for _, field := range []string{"priority", "key", "first"} {
		condition := filter.Lookup(prefix + field)
		if inner := filter.Lookup(prefix+field, "$elemMatch"); inner.Type != 0 {
			condition = inner
		}
		if operators, ok := condition.DocumentOK(); ok {
			elements, _ := operators.Elements()
			for _, operator := range elements {
				text += " " + field + operator.Key()
			}
		} else if condition.Type != 0 {
			text += " " + field
		}
	}
	return text
}

// commandsByForm returns the first recorded commands of each form, and requires that no form is missing.
func (q *limitQueries) commandsByForm() map[string][]bson.Raw {
	byForm := map[string][]bson.Raw{}
	for _, command := range q.rec.Commands() {
		if form := limitCommandForm(command.Body); form != "" && len(byForm[form]) < 3 {
			byForm[form] = append(byForm[form], command.Body)
		}
	}
	want := []string{"find marker", "update marker", "nudge", "list", "holders", "versions", "any waiter of l", "any waiter of idle"}
	for _, conditions := range []string{
		"", " key$nin", " priority$lt", " priority$lt key$nin", " priority key", " priority key$gt", " priority key$gt key$nin",
		" priority key$gt first$lte", " priority key$gt key$nin first$lte",
	} {
		want = append(want, "oldest:"+conditions, "others:"+conditions)
	}
	require.ElementsMatch(q.t, want, slices.Collect(maps.Keys(byForm)))
	return byForm
}

func (q *limitQueries) requireCosts(byForm map[string][]bson.Raw) {
	for _, form := range slices.Sorted(maps.Keys(byForm)) {
		for _, command := range byForm[form] {
			q.checkCost(form, command)
		}
	}
	require.False(q.t, q.t.Failed())
}

// checkCost checks that each shard examines only the documents that the command may return.
func (q *limitQueries) checkCost(form string, command bson.Raw) {
	const seeks = 12 // to the ends of a few ranges for each of three priorities
	documents, keysPerDocument, shards := int64(1), int64(1), int64(1)
	if ids, ok := command.Lookup("filter", "_id", "$in").ArrayOK(); ok {
		values, _ := ids.Values()
		documents, keysPerDocument = int64(len(values)), 2 // each ID is a range
	} else if limit, ok := command.Lookup("limit").AsInt64OK(); ok {
		documents = limit
	} else if form == "list" {
		documents = 2
	}
	if q.server.IsSharded() {
		shards = 2
	}
	cost := mongotest.Explain(q.t, q.client.Database(q.db), command)
	q.t.Logf("%s, for at most %d: %d keys, %d documents, %d returned", form, documents, cost.KeysExamined, cost.DocsExamined, cost.Returned)
	assert.False(q.t, cost.CollectionScan(), "%s: %s", form, command)
	assert.LessOrEqual(q.t, cost.DocsExamined, shards*documents, "%s: %s", form, command)
	assert.LessOrEqual(q.t, cost.KeysExamined, shards*(keysPerDocument*documents+seeks), "%s: %s", form, command)
	if commandTarget(command) == "find flow_executions" {
		q.checkOnlyPlan(form, command)
	}
}

// checkOnlyPlan checks that the planner has no choice. It could otherwise cache a plan that won while the backlog was small.
func (q *limitQueries) checkOnlyPlan(form string, command bson.Raw) {
	var find bson.D
	for _, field := range []string{"find", "filter", "projection", "sort", "hint", "limit"} {
		if value := command.Lookup(field); value.Type != 0 {
			find = append(find, bson.E{Key: field, Value: value})
		}
	}
	explain := bson.D{{Key: "explain", Value: find}, {Key: "verbosity", Value: "queryPlanner"}}
	reply, err := q.client.Database(q.db).RunCommand(q.ctx(), explain).Raw()
	require.NoError(q.t, err)
	plans := reply.Lookup("queryPlanner").String()
	assert.Contains(q.t, plans, `"rejectedPlans": [`, form)
	assert.NotRegexp(q.t, `"rejectedPlans": \[\{|"stage": "(SORT|COLLSCAN)"`, plans, form)
}

func (q *limitQueries) explainReport(backlog int) {
	set, err := limits.Open(q.e.Store())
	require.NoError(q.t, err)
	q.rec.Reset()
	report, err := set.Report(q.ctx(), "l")
	require.NoError(q.t, err)
	require.Equal(q.t, backlog > limits.MaxCountedRuns, report.IsCapped)
	finds := commandsTo(q.rec, "find flow_executions")
	require.Len(q.t, finds, 2)
	for _, find := range finds {
		require.EqualValues(q.t, limits.MaxCountedRuns+1, find.Lookup("limit").AsInt64())
		q.checkCost("report", find)
	}
}

func (q *limitQueries) serveWithoutIndexes() {
	for _, index := range indexes.Tickets {
		require.NoError(q.t, q.runs().Indexes().DropOne(q.ctx(), index.Name))
	}
	_, err := q.runs().DeleteMany(q.ctx(), bson.M{"_id": bson.M{"$regex": "^backlog-"}})
	require.NoError(q.t, err)
	q.serveMix()
	require.Equal(q.t, 1, statsOf(q.fixture, q.e).Waiting, "the run behind the full key")
	requireOrderOfRunTickets(q.fixture, q.e)
}

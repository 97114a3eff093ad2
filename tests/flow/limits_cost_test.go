package flow_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// isLimitPoll reports whether an engine with limits sends the command periodically, whatever its runs do.
func isLimitPoll(command bson.Raw) bool {
	form := limitCommandForm(command)
	return command.Lookup("filter", "due_at").Type != 0 || form == "list" || strings.HasPrefix(form, "any waiter")
}

// unticketedRunCost is what one run has sent and stored.
type unticketedRunCost struct{ commands, fieldsWhileWaiting, fieldsWhenDone []string }

// measureUnticketedRuns returns a function that executes a further run without a ticket on one engine.
func measureUnticketedRuns(f *fixture, opts flow.Options) func(id string) unticketedRunCost {
	opts.LeaseFor = time.Hour
	e, rec := engineWithRecorder(f, opts)
	var steps stepJournal
	w := registerProcedure(e, "w", inOrder(steps.step("first"), waitFor("go"), steps.step("second")))
	f.drain(e)
	return func(id string) (cost unticketedRunCost) {
		rec.Reset()
		start(f, w, id, 0)
		f.drain(e)
		cost.fieldsWhileWaiting = storedFieldsOfRun(f, id)
		require.NoError(f.t, e.Signal(f.ctx(), id, "go", nil, ""))
		f.drain(e)
		cost.fieldsWhenDone = storedFieldsOfRun(f, id)
		require.NoError(f.t, e.Delete(f.ctx(), id))
		for _, command := range rec.Commands() {
			if !isLimitPoll(command.Body) {
				require.NotContains(f.t, command.Body.String(), "ticket")
				cost.commands = append(cost.commands, commandTarget(command.Body))
			}
		}
		return cost
	}
}

// storedFieldsOfRun returns the names of the fields of a run's document and of its snapshot.
func storedFieldsOfRun(f *fixture, id string) []string {
	var doc, snapshot map[string]any
	require.NoError(f.t, f.client.Database(f.db).Collection("flow_executions").FindOne(f.ctx(), bson.M{"_id": id}).Decode(&doc))
	require.NoError(f.t, json.Unmarshal([]byte(doc["data"].(string)), &snapshot))
	return slices.Concat(slices.Sorted(maps.Keys(doc)), slices.Sorted(maps.Keys(snapshot)))
}

func TestLimitsAddNoCommandAndNoFieldToARunWithoutATicket(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		onPlain := measureUnticketedRuns(f, flow.Options{}) // first, so that it finds no stored limit to serve
		onLimited := measureUnticketedRuns(f, concurrencyOf(1))
		var want, got unticketedRunCost
		// A run that takes over a second is read again.
		for round := 0; round == 0 || round < 10 && !slices.Equal(want.commands, got.commands); round++ {
			want, got = onPlain(fmt.Sprint("plain-", round)), onLimited(fmt.Sprint("limited-", round))
		}
		require.Equal(t, want, got)
		require.Contains(t, got.fieldsWhenDone, "finished_at")
	})
}

func TestLimitsLeaveNoTraceUnlessDeclared(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, rec := engineWithRecorder(f, flow.Options{})
		rec.IncludeNotifier = true
		w := registerShortJob(e)
		for _, id := range []string{"first", "second"} {
			start(f, w, id, 0)
			f.drain(e)
		}
		var aboutLimits []string
		for _, command := range rec.Commands() {
			if text := strings.ReplaceAll(command.Body.String(), f.db, ""); strings.Contains(text, "limits") || strings.Contains(text, "ticket") {
				aboutLimits = append(aboutLimits, commandTarget(command.Body))
			}
		}
		require.Equal(t, []string{"find flow_counters"}, aboutLimits, "only the marker is read, and only once")

		db := f.client.Database(f.db)
		collections, err := db.ListCollectionNames(f.ctx(), bson.M{"name": bson.M{"$regex": "limits"}})
		require.NoError(t, err)
		require.Empty(t, collections)
		specs, err := db.Collection("flow_executions").Indexes().ListSpecifications(f.ctx())
		require.NoError(t, err)
		for _, spec := range specs {
			require.NotContains(t, spec.KeysDocument.String(), "ticket")
		}
	})
}

func TestLimitCostsAtMostThreeReadsPerPollWhileIdle(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		const pollEvery, polls = 20 * time.Millisecond, 25
		opts := concurrencyOf(1)
		opts.PollEvery = pollEvery
		e, rec := engineWithRecorder(f, opts)
		enqueue(f, registerProcedure(e, "w", new(stepJournal).step("work")), "finished", "", 0)
		f.drain(e)
		require.Zero(t, statsOf(f, e).Holders)

		rec.Reset()
		began := time.Now()
		stop := f.run(e)
		pollUntil(f, "the limit has been polled often", func() bool {
			isOther := func(c mongotest.Command) bool { return limitCommandForm(c.Body) != "any waiter of l" }
			return len(slices.DeleteFunc(rec.Commands(), isOther)) >= polls
		})
		stop()
		periods := int(time.Since(began)/pollEvery) + 1 // a slow machine only lowers the number of polls in that time

		count := 0
		for _, command := range rec.Commands() {
			if target := commandTarget(command.Body); limitCommandForm(command.Body) != "" || strings.HasSuffix(target, limitsCollection) {
				require.Contains(t, []string{"find", "listIndexes"}, command.Name, "%s", command.Body)
				count++
			}
		}
		t.Logf("%d commands for the limit in %d periods", count, periods)
		require.LessOrEqual(t, count, 3*periods+5, "a few are sent only at the start")
	})
}

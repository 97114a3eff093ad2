package limits

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestChooserAgreesWithANaiveChoice(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, seed := newIndexedRuns(t), mongotest.Seed(t)
	admitted := 0
	for scenario := range uint64(100) {
		w := newWorld(rand.New(rand.NewPCG(seed, scenario)))
		for i := range 6 {
			w.change()
			w.store(t, runs)
			want := w.chooseNaively()
			require.Equal(t, want, w.choose(t, runs), "scenario %d, pass %d, quotas %+v, overrides %+v",
				scenario, i, *w.limit.Declared, w.limit.Overrides)
			admitted += len(want)
		}
	}
	require.Greater(t, admitted, 100, "the scenarios must give the chooser work")
}

func TestHolderThatStillWaitsBringsNoYoungerTicketIntoItsRound(t *testing.T) {
	t.Parallel()
	issue := func(key string) runformat.IssuedTicket {
		return runformat.IssuedTicket{ID: NewTicketID(epoch), Ticket: runformat.Ticket{Limit: "l", Key: key}, State: runformat.TicketWaiting}
	}
	chosen, nextInTurn, roundBegan, younger := issue("b"), issue("a"), NewTicketID(epoch), issue("b")
	runs, w := newIndexedRuns(t), &world{
		limit: &limitState{
			Header: mongostore.Header{ID: "l"}, Declared: &Quotas{Total: Quota{Concurrency: 2}},
			Holders: []holder{{Ticket: chosen.ID, Run: "r", Key: "b"}}, Rounds: map[string]roundRobinPosition{"0": {Key: "a", Newest: roundBegan}},
		},
		runs: []*worldRun{{id: "r", tickets: []runformat.IssuedTicket{chosen, nextInTurn, younger}}},
	}
	w.store(t, runs)
	require.Equal(t, []holder{{Ticket: nextInTurn.ID, Run: "r", Key: "a", Version: 7}}, w.choose(t, runs))
}

func newIndexedRuns(t *testing.T) admin.FlowSupport {
	open := func(client *mongo.Client, db string) admin.FlowSupport {
		store, err := mongostore.New(client, mongostore.Config{Database: db, OpTimeout: mongotest.Timeout})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) })
		return admin.FlowSupportOf(store)
	}
	return open(mongotest.Standalone(t).IndexedDatabase(t, "tickets", func(client *mongo.Client, db string) {
		runs := open(client, db)
		require.NoError(t, indexes.Create(t.Context(), runs.WithOpTimeout, runs.Executions().Collection, indexes.Tickets))
	}))
}

// world is the limit "l" and the runs of its queue, which change at random between passes.
type world struct {
	*rand.Rand
	limit       *limitState
	keys        []string
	priorities  []int
	maxBranches int
	runs        []*worldRun
	naiveRounds map[int]roundRobinPosition
}

type worldRun struct {
	id      string
	idleBy  string // "paused_at", "dead_at" or ""
	tickets []runformat.IssuedTicket
}

func pick[T any](w *world, from ...T) T { return from[w.IntN(len(from))] }

func newWorld(random *rand.Rand) *world {
	w := &world{Rand: random, limit: &limitState{Header: mongostore.Header{ID: "l"}}, naiveRounds: map[int]roundRobinPosition{}}
	w.keys = []string{"", "a", "$b", "a.b", "B", "é", "aa", "c", "d", "e", "f", "\U0001F600"}[:pick(w, 1, 2, 3, 5, 12)]
	w.priorities, w.maxBranches = []int{0, 100, -100, 1}[:pick(w, 1, 1, 2, 4)], pick(w, 1, 3, 8)
	w.limit.Declared = &Quotas{Total: w.quota(1, 2, 3, 7, 20, 150, 0), PerKey: w.quota(0, 0, 1, 2, 5)}
	if w.limit.Declared.Total.Rate > 0 {
		w.limit.Starts = startCountsByTime{{epoch.UnixMilli(), 1}}
	}
	if w.limit.Declared.PerKey.Rate > 0 {
		w.limit.KeyStarts = map[string]startCountsByTime{pick(w, w.keys...): {{epoch.UnixMilli(), 2}}}
	}
	return w
}

func (w *world) quota(sizes ...int) Quota {
	q := Quota{Concurrency: pick(w, sizes...)}
	if rate := pick(w, sizes...); rate > 0 && w.IntN(4) == 0 {
		q.Rate, q.Per = rate+1, 1e9
	}
	return q
}

// change does what engines and operators do between two passes.
func (w *world) change() {
	w.advanceHolders()
	for range pick(w, 0, 2, 10, 30) {
		w.runs = append(w.runs, &worldRun{id: fmt.Sprint(w.Uint64())})
		w.addTickets(w.runs[len(w.runs)-1])
	}
	for _, r := range w.runs {
		if w.IntN(10) == 0 {
			w.addTickets(r)
		}
		if w.IntN(10) == 0 {
			r.idleBy = pick(w, "", "", "paused_at", "dead_at")
		}
	}
	if key := pick(w, w.keys...); w.IntN(3) == 0 {
		w.limit.Overrides = setInMap(w.limit.Overrides, key, w.quota(-1, 0, 1, 4))
	} else {
		delete(w.limit.Overrides, key)
	}
}

// advanceHolders frees some slots, and leaves some holders waiting, as after a pass that failed to update their runs.
func (w *world) advanceHolders() {
	var kept []holder
	for _, h := range w.limit.Holders {
		r := w.runs[slices.IndexFunc(w.runs, func(r *worldRun) bool { return r.id == h.Run })]
		i := slices.IndexFunc(r.tickets, func(t runformat.IssuedTicket) bool { return t.ID == h.Ticket })
		switch fate := w.IntN(5); {
		case fate < 3:
			r.tickets = slices.Delete(r.tickets, i, i+1)
			continue
		case fate == 3 || len(r.tickets) > maxAdmissionsPerPass: // the index lists further tickets only after this admission
			r.tickets[i].State = runformat.TicketAdmitted
		}
		kept = append(kept, h)
	}
	w.limit.Holders = kept
}

func (w *world) addTickets(r *worldRun) {
	for range 1 + w.IntN(w.maxBranches) {
		ticket := runformat.Ticket{Limit: pick(w, "l", "l", "l", "l", "k", "m"), Key: pick(w, w.keys...), Priority: pick(w, w.priorities...)}
		n := pick(w, 1, 1, 1, 2, 5)
		if w.IntN(500) == 0 && len(r.tickets) == 0 {
			n = maxAdmissionsPerPass + 30
		}
		for range n {
			r.tickets = append(r.tickets, runformat.IssuedTicket{ID: NewTicketID(epoch), Ticket: ticket, State: runformat.TicketWaiting})
		}
	}
}

func (w *world) store(t *testing.T, runs admin.FlowSupport) {
	docs := []bson.M{{"_id": "without a ticket"}}
	for _, r := range w.runs {
		doc := bson.M{"_id": r.id, "version": 7, "status": runformat.Waiting, "tickets": bson.Raw(Field(r.tickets))}
		if r.idleBy != "" {
			doc[r.idleBy] = 1.0
		}
		docs = append(docs, doc)
	}
	coll := runs.Executions().Database().Collection(runs.Executions().Name()) // without a wait for the journal
	_, err := coll.DeleteMany(t.Context(), bson.D{})
	require.NoError(t, err)
	_, err = coll.InsertMany(t.Context(), docs)
	require.NoError(t, err)
}

// choose makes the choice of a pass, and adds it to the holders.
func (w *world) choose(t *testing.T, runs admin.FlowSupport) []holder {
	others, err := runs.Find(t.Context(), waiterFilter{limitName: "l"}.otherTicketsQuery(1))
	require.NoError(t, err)
	c := &ticketChooser{
		runStore: runs, limit: w.limit, usage: newLimitUsage(w.limit, epoch), now: epoch, needsOtherTicketsIndex: len(others) > 0,
		ticketHasSlot: map[string]bool{},
	}
	for _, h := range w.limit.Holders {
		c.ticketHasSlot[h.Ticket] = true
	}
	require.NoError(t, c.chooseTickets(t.Context()))
	w.limit.Holders = append(w.limit.Holders, c.newHolders...)
	return c.newHolders
}

type candidate struct {
	holder
	priority int
}

// chooseNaively picks one ticket at a time from the list of all tickets.
func (w *world) chooseNaively() (chosen []holder) {
	waiting, now := w.sortedCandidates(), NewTicketID(epoch)
	for len(chosen) < maxAdmissionsPerPass {
		holders := slices.Concat(w.limit.Holders, chosen)
		fits := map[string]bool{}
		for _, key := range w.keys {
			fits[key] = w.hasSlotFor(key, holders)
		}
		if waiting = slices.DeleteFunc(waiting, func(c candidate) bool { return !fits[c.Key] }); len(waiting) == 0 {
			break
		}
		priority := waiting[0].priority
		current := w.naiveRounds[priority]
		i := slices.IndexFunc(waiting, func(c candidate) bool {
			return c.priority == priority && c.Key > current.Key && c.Ticket <= current.Newest
		})
		if i < 0 {
			i, current.Newest = 0, now
		}
		w.naiveRounds[priority] = roundRobinPosition{Key: waiting[i].Key, Newest: current.Newest}
		chosen, waiting = append(chosen, waiting[i].holder), slices.Delete(waiting, i, i+1)
	}
	return chosen
}

func (w *world) sortedCandidates() []candidate {
	byTicket := map[string]candidate{}
	for _, r := range w.runs {
		for _, t := range r.tickets {
			if t.Limit == "l" && t.IsWaiting() && r.idleBy == "" {
				isRated := w.limit.totalQuota().Rate+w.limit.quotaOfKey(t.Key).Rate > 0
				h := holder{Ticket: t.ID, Run: r.id, Key: t.Key, Version: 7, IsRated: isRated, IsKeyRated: w.limit.quotaOfKey(t.Key).Rate > 0}
				byTicket[t.ID] = candidate{h, t.Priority}
			}
		}
	}
	for _, h := range w.limit.Holders {
		delete(byTicket, h.Ticket)
	}
	return slices.SortedFunc(maps.Values(byTicket), func(a, b candidate) int {
		return cmp.Or(b.priority-a.priority, cmp.Compare(a.Key, b.Key), cmp.Compare(a.Ticket, b.Ticket))
	})
}

func (w *world) hasSlotFor(key string, holders []holder) bool {
	admits := func(q Quota, s startCountsByTime, holders []holder) bool {
		started := s.count()
		for _, h := range holders {
			if h.IsRated {
				started++
			}
		}
		return (q.Concurrency == 0 || len(holders) < q.Concurrency) && (q.Rate == 0 || started < q.Rate)
	}
	ofKey := slices.DeleteFunc(slices.Clone(holders), func(h holder) bool { return h.Key != key })
	return admits(w.limit.totalQuota(), w.limit.Starts, holders) && admits(w.limit.quotaOfKey(key), w.limit.KeyStarts[key], ofKey)
}

package faults_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

const longLease = time.Minute

// fullChanges returns changes with two events, a spawn, a timer, a processed event ID and a trace step.
func (s *fixture) fullChanges(event string) mongostore.Changes {
	return mongostore.Changes{
		Emits:  []mongostore.Emit{{Event: event + "-1"}, {Event: event + "-2"}},
		Spawns: []mongostore.Spawn{{ChildID: "child-" + event, RootPath: "A"}},
		Timers: []mongostore.TimerOp{{Path: "T." + event, FireAt: s.clock.Now().Add(-time.Hour)}}, Processed: event,
		Trace: bson.D{{Key: "event", Value: event}},
	}
}

func newCounter(id string) *counter {
	return &counter{Header: mongostore.Header{ID: id, DefinitionID: "d", Status: "RUNNING"}}
}

// createExecution stores an execution with two pending events, a spawn and a timer.
func (s *fixture) createExecution() *counter {
	x := newCounter("x")
	_, err := s.executions(s.direct).Commit(context.Background(), x, s.fullChanges("e"))
	s.must(err)
	return x
}

// createAndClaim stores an execution and returns a lease on it.
func (s *fixture) createAndClaim() *mongostore.Lease {
	s.createExecution()
	leases, err := s.executions(s.direct).Claim(context.Background(), mongostore.ClaimOptions{LeaseFor: longLease})
	s.must(err)
	return leases[0]
}

func (s *fixture) createAndInspect() *mongostore.Inspection {
	s.createExecution()
	in, err := s.executions(s.direct).Inspect(context.Background(), "x")
	s.must(err)
	return in
}

func readOperation(name string, do func(ctx context.Context, store *mongostore.Store) error) operation {
	return operation{name: name, definiteErrors: true, prepare: func(s *fixture) call {
		s.createExecution()
		store := s.executions(s.proxied)
		return func(ctx context.Context) error { return do(ctx, store) }
	}}
}

// leaseOperation returns an operation that runs with a freshly claimed lease.
func leaseOperation(name string, do func(ctx context.Context, store *mongostore.Store, l *mongostore.Lease) error) operation {
	endsLease := name == "Complete" || name == "Release" || name == "Retry" // only these return ErrUnknownOutcome
	return operation{name: name, definiteErrors: endsLease, erasesToken: endsLease, prepare: func(s *fixture) call {
		l, store, tried := s.createAndClaim(), s.executions(s.proxied), false
		return func(ctx context.Context) error {
			err := do(ctx, store, l)
			if tried && errors.Is(err, mongostore.ErrLeaseLost) {
				return nil // the previous attempt was applied and finished the lease
			}
			tried = true
			return err
		}
	}}
}

var errWrongCount = errors.New("wrong number of results")

// checkCount returns err, or errWrongCount if the call succeeded and found differs from want.
func checkCount(found, want int, err error) error {
	if err == nil && found != want {
		return fmt.Errorf("%w: %d of %d", errWrongCount, found, want)
	}
	return err
}

var executionReads = []operation{
	readOperation("Load", func(ctx context.Context, s *mongostore.Store) error { return s.Load(ctx, "x", &counter{}) }),
	readOperation("LoadForEvent", func(ctx context.Context, s *mongostore.Store) error {
		_, err := s.LoadForEvent(ctx, "x", "e", &counter{})
		return err
	}),
	readOperation("IsProcessed", func(ctx context.Context, s *mongostore.Store) error {
		_, err := s.IsProcessed(ctx, "x", "e")
		return err
	}),
	readOperation("ReadTrace", func(ctx context.Context, s *mongostore.Store) error {
		var steps []bson.Raw
		err := s.ReadTrace(ctx, "x", &steps)
		return checkCount(len(steps), 1, err)
	}),
	readOperation("PendingOutbox", func(ctx context.Context, s *mongostore.Store) error {
		found, err := s.PendingOutbox(ctx, 0)
		return checkCount(len(found), 2, err)
	}),
	readOperation("PendingSpawns", func(ctx context.Context, s *mongostore.Store) error {
		found, err := s.PendingSpawns(ctx, 0)
		return checkCount(len(found), 1, err)
	}),
	readOperation("DueTimers", func(ctx context.Context, s *mongostore.Store) error {
		found, err := s.DueTimers(ctx, time.Now(), 0)
		return checkCount(len(found), 1, err)
	}),
	readOperation("List", func(ctx context.Context, s *mongostore.Store) error {
		page, err := s.List(ctx, mongostore.ListOptions{})
		if err != nil {
			return err
		}
		return checkCount(len(page.Items), 1, nil)
	}),
	readOperation("Inspect", func(ctx context.Context, s *mongostore.Store) error {
		in, err := s.Inspect(ctx, "x")
		if err != nil {
			return err
		}
		return checkCount(len(in.Outbox), 2, nil)
	}),
	readOperation("Stats", func(ctx context.Context, s *mongostore.Store) error {
		st, err := s.Stats(ctx)
		return checkCount(int(st.Pending), 1, err)
	}),
	readOperation("DeadLetters", func(ctx context.Context, s *mongostore.Store) error {
		_, err := s.DeadLetters(ctx, mongostore.DeadLetterOptions{})
		return err
	}),
	readOperation("Stuck", func(ctx context.Context, s *mongostore.Store) error {
		_, err := s.Stuck(ctx, mongostore.StuckOptions{})
		return err
	}),
}

var executionCommits = []operation{
	{name: "first Commit", definiteErrors: true, prepare: func(s *fixture) call {
		x, ch, store := newCounter("n"), s.fullChanges("e"), s.executions(s.proxied)
		return func(ctx context.Context) error { _, err := store.Commit(ctx, x, ch); return err }
	}},
	{name: "Commit", definiteErrors: true, prepare: func(s *fixture) call {
		in := s.createAndInspect()
		x := &counter{}
		s.must(s.executions(s.direct).Load(context.Background(), "x", x))
		ch, store := s.fullChanges("f"), s.executions(s.proxied)
		ch.Acks = []mongostore.Entry{in.Outbox[0], in.Spawns[0], in.Timers[0]}
		return func(ctx context.Context) error { _, err := store.Commit(ctx, x, ch); return err }
	}},
	{name: "Update", definiteErrors: true, prepare: func(s *fixture) call {
		s.createExecution()
		store := s.executions(s.proxied)
		return func(ctx context.Context) error {
			x := &counter{}
			_, err := store.Update(ctx, "x", x, mongostore.UpdateOptions{EventID: "u"}, func(ch *mongostore.Changes) error {
				x.Total++
				*ch = s.fullChanges("u")
				return nil
			})
			return err
		}
	}},
	{name: "CreateChild", definiteErrors: true, prepare: func(s *fixture) call {
		in, child, store := s.createAndInspect(), newCounter(""), s.executions(s.proxied)
		return func(ctx context.Context) error {
			_, err := store.CreateChild(ctx, in.Spawns[0], child, mongostore.Changes{Processed: "c"})
			return err
		}
	}},
	{name: "AppendTrace", definiteErrors: true, noRetry: true, noDuplicates: true, prepare: func(s *fixture) call {
		s.createExecution()
		store := s.executions(s.proxied)
		return func(ctx context.Context) error { return store.AppendTrace(ctx, "x", bson.D{{Key: "s", Value: 1}}) }
	}},
	{name: "Delete", definiteErrors: true, noDuplicates: true, prepare: func(s *fixture) call {
		x, store, tried := s.createExecution(), s.executions(s.proxied), false
		return func(ctx context.Context) error {
			err := store.Delete(ctx, "x", x.Version)
			if tried && errors.Is(err, mongostore.ErrNotFound) {
				return nil // the previous attempt deleted the execution
			}
			tried = true
			return err
		}
	}},
}

var executionMaintenance = []operation{
	{name: "AckOutbox", prepare: func(s *fixture) call {
		in, store := s.createAndInspect(), s.executions(s.proxied)
		return func(ctx context.Context) error { return store.AckOutbox(ctx, in.Outbox...) }
	}},
	{name: "AckSpawn", prepare: func(s *fixture) call {
		in, store := s.createAndInspect(), s.executions(s.proxied)
		return func(ctx context.Context) error { return store.AckSpawn(ctx, in.Spawns...) }
	}},
	{name: "DeleteTimer", prepare: func(s *fixture) call {
		in, store := s.createAndInspect(), s.executions(s.proxied)
		return func(ctx context.Context) error { return store.DeleteTimer(ctx, in.Timers[0]) }
	}},
	{name: "Claim", ignored: []string{"attempts", "deaths", "stuck", "until", "claimed_at", "due_at", "stuck_at"}, prepare: func(s *fixture) call {
		s.createExecution()
		store, first := s.executions(s.proxied), true
		return func(ctx context.Context) error {
			if !first {
				s.clock.Advance(2 * longLease) // expire any lease that the previous attempt took
			}
			first = false
			leases, err := store.Claim(ctx, mongostore.ClaimOptions{LeaseFor: longLease})
			return checkCount(len(leases), 1, err)
		}
	}},
	leaseOperation("Complete", func(ctx context.Context, s *mongostore.Store, l *mongostore.Lease) error { return s.Complete(ctx, l) }),
	leaseOperation("Release", func(ctx context.Context, s *mongostore.Store, l *mongostore.Lease) error { return s.Release(ctx, l) }),
	leaseOperation("Extend", func(ctx context.Context, s *mongostore.Store, l *mongostore.Lease) error {
		return s.Extend(ctx, l, 2*longLease)
	}),
	leaseOperation("Retry", func(ctx context.Context, s *mongostore.Store, l *mongostore.Lease) error {
		return s.Retry(ctx, l, time.Hour, errWrongCount)
	}),
	leaseOperation("Bury", func(ctx context.Context, s *mongostore.Store, l *mongostore.Lease) error {
		return s.Bury(ctx, l.Outbox[0], errWrongCount)
	}),
	deadLetterOperation("Requeue", (*mongostore.Store).Requeue),
	deadLetterOperation("Discard", (*mongostore.Store).Discard),
	{name: "Purge", prepare: func(s *fixture) call {
		s.createExecution()
		for i := range 5 {
			x := newCounter(fmt.Sprintf("f-%d", i))
			x.Status = "DONE"
			_, err := s.executions(s.direct).Commit(context.Background(), x, mongostore.Changes{})
			s.must(err)
		}
		store := s.executions(s.proxied)
		return func(ctx context.Context) error {
			_, err := store.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: s.clock.Now().Add(time.Second), Batch: 2})
			return err
		}
	}},
	{name: "Adopt", prepare: func(s *fixture) call {
		s.createExecution()
		_, err := s.db().Collection("executions").InsertOne(context.Background(), bson.D{
			{Key: "_id", Value: "h"}, {Key: "definition_id", Value: "d"}, {Key: "version", Value: 3},
			{Key: "data", Value: `{"id":"h","definition_id":"d","version":3,"status":"DONE"}`},
			{Key: "outbox", Value: bson.A{}}, {Key: "spawns", Value: bson.A{}}, {Key: "timers", Value: bson.D{{Key: "P", Value: 4e9}}},
		})
		s.must(err)
		store := s.executions(s.proxied)
		return func(ctx context.Context) error { _, err := store.Adopt(ctx); return err }
	}},
	{name: "Setup", dropCollections: true, prepare: func(s *fixture) call {
		store := s.executions(s.proxied)
		return func(ctx context.Context) error { return store.Setup(ctx) }
	}},
}

func executionOperations() (all []operation) {
	return append(append(append(all, executionCommits...), executionMaintenance...), executionReads...)
}

// deadLetterOperation returns an operation on a dead-lettered event, spawn and timer.
func deadLetterOperation(name string, do func(*mongostore.Store, context.Context, ...mongostore.Entry) (int, error)) operation {
	return operation{name: name, prepare: func(s *fixture) call {
		in, directStore, store := s.createAndInspect(), s.executions(s.direct), s.executions(s.proxied)
		entries := []mongostore.Entry{in.Outbox[0], in.Spawns[0], in.Timers[0]}
		for _, e := range entries {
			s.must(directStore.Bury(context.Background(), e, errWrongCount))
		}
		return func(ctx context.Context) error {
			_, err := do(store, ctx, entries...)
			return err
		}
	}}
}

package mongostore

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
)

// Stats counts what executions owe.
type Stats struct {
	// Pending counts executions that owe something, now or later, leased and backing
	// off included.
	Pending int64
	// Due counts those that a claim could take now.
	Due int64
	// Leased counts those that somebody holds now.
	Leased int64
	// BackingOff counts those that nobody holds, and that are kept back for a while after a
	// failure.
	BackingOff int64
	// Dead counts dead letters, not executions.
	Dead int64
	// OldestDue is since when the longest of Due could be claimed; zero: none is due.
	OldestDue time.Time
	// LongRunning counts those of Leased whose current handler call has run for
	// RelayConfig.StuckAfter or longer, and may hang. Stuck lists them.
	LongRunning int64
}

// Stats counts, by the clock of the store. It costs what is pending and what is dead,
// not what is stored. Two round trips, so the counts are of almost one moment.
func (s *Store) Stats(ctx context.Context) (Stats, error) {
	ctx = outside(ctx)
	st, err := s.countOwing(ctx, s.rules.CountOwing(s.now()))
	if err != nil {
		return st, err
	}
	dead, err := s.aggregateOne(ctx, document.CountDead)
	if err != nil {
		return st, wrapErr("count dead letters", "", err)
	}
	st.Dead, _ = rawbson.WholeNumber(dead.Lookup("dead"))
	return st, nil
}

// countOwing reads what the stages of CountOwing count.
func (s *Store) countOwing(ctx context.Context, stages mongo.Pipeline) (st Stats, err error) {
	owing, err := s.aggregateOne(ctx, stages)
	if err != nil {
		return st, wrapErr("count what is due", "", err)
	}
	st.Pending, _ = rawbson.WholeNumber(owing.Lookup("pending"))
	st.Due, _ = rawbson.WholeNumber(owing.Lookup("due"))
	st.Leased, _ = rawbson.WholeNumber(owing.Lookup("leased"))
	st.BackingOff, _ = rawbson.WholeNumber(owing.Lookup("backing"))
	st.LongRunning, _ = rawbson.WholeNumber(owing.Lookup("running"))
	if oldest, ok := document.ReadSeconds(owing.Lookup("oldest")); ok {
		st.OldestDue = document.Time(oldest)
	}
	return st, nil
}

// aggregateOne gives the one document of an aggregation, an empty one if there is none.
func (s *Store) aggregateOne(ctx context.Context, stages mongo.Pipeline) (bson.Raw, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	cursor, err := s.executions.Aggregate(ctx, stages)
	if err != nil {
		return nil, err
	}
	docs, err := rawbson.ReadAll(ctx, cursor)
	if err != nil || len(docs) == 0 {
		return rawbson.Empty, err
	}
	return docs[0], nil
}

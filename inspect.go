package mongostore

import (
	"bytes"
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/document"
)

// Inspection is one whole document, for operators and tests.
type Inspection struct {
	// Summary is its row; Summary.Err tells of damage anywhere in the document, and
	// what could be read is there all the same.
	Summary Summary
	// Data is the snapshot as the codec made it: JSON, unless Config.Codec is another.
	Data []byte
	// Outbox, Spawns and Timers are what it owes, in order.
	Outbox []OutboxEntry
	Spawns []SpawnEntry
	Timers []Timer
	// Dead are the entries that were given up, in the order of burial.
	Dead []DeadLetter
	// Trace are the kept steps, oldest first; ReadTrace decodes them by json tags too.
	Trace []bson.Raw
	// Processed counts the event ids kept; Bytes is the size of the document.
	Processed, Bytes int
	// LeasedUntil is the end of the lease that somebody holds, also when it has passed;
	// zero: free, or backing off.
	LeasedUntil time.Time
	// Stuck describes its failing or long-running entry, as Store.Stuck does; nil if it has none.
	Stuck *Stuck
}

// Inspect reads one whole document, in one round trip. It reads what a damaged one
// still tells, with Summary.Err set, and also what AppendTrace made before any
// commit, with Version 0.
// Returns ErrNotFound if there is nothing under id.
// Returns ErrInvalid if id is not valid.
func (s *Store) Inspect(ctx context.Context, id string) (*Inspection, error) {
	doc, err := s.read(outside(ctx), "inspect", id, bson.D{})
	if err != nil {
		return nil, err
	}
	return s.inspection(id, doc), nil
}

func (s *Store) inspection(id string, doc bson.Raw) *Inspection {
	r := document.Read(id, doc)
	in := &Inspection{Summary: Summary{ID: id}, Bytes: len(doc)}
	if !r.IsStub() {
		in.Summary = summarize(r)
		in.Data, _ = r.Snapshot()
	}
	for _, entry := range r.Documents("outbox") {
		in.Outbox = append(in.Outbox, s.readOutboxEntry(r, entry))
	}
	for _, entry := range r.Documents("spawns") {
		in.Spawns = append(in.Spawns, readSpawnEntry(r, entry))
	}
	in.Timers = timersOf(id, r.Armed())
	for _, step := range r.Documents("trace") {
		in.Trace = append(in.Trace, bytes.Clone(step))
	}
	for _, l := range s.lettersOf(doc) {
		in.Dead = append(in.Dead, l.letter)
	}
	in.Processed = len(r.Values("processed"))
	if lease := document.LeaseOf(doc); lease.Ends && lease.Token != "" {
		in.LeasedUntil = document.Time(lease.Until)
	}
	in.Stuck = s.stuckOn(id, doc)
	if in.Summary.Err == nil {
		in.Summary.Err = damageOf(r)
	}
	return in
}

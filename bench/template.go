package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
)

// Large collections are filled with copies of documents that the store wrote.

// docTemplate is a document written by the store, with the byte offsets of its ID and fire time.
type docTemplate struct {
	raw         bson.Raw
	idOffsets   []int
	timeOffsets []int
}

// newDocTemplate commits exe several times, the last time with the given changes, and removes the resulting
// document from coll.
func newDocTemplate(ctx context.Context, coll *mongo.Collection, store *mongostore.Store, exe mongostore.Execution, last mongostore.Changes) (*docTemplate, error) {
	const processedEvents = 20 // processed event IDs in the document
	for n := range processedEvents {
		ch := mongostore.Changes{}
		if n == processedEvents-1 {
			ch = last
		}
		ch.Processed = newID()
		if _, err := store.Commit(ctx, exe, ch); err != nil {
			return nil, err
		}
	}
	id := exe.ExecutionHeader().ID
	raw, err := coll.FindOneAndDelete(ctx, bson.D{{Key: "_id", Value: id}}).Raw()
	if err != nil {
		return nil, err
	}
	m := &docTemplate{raw: raw, idOffsets: findOffsets(raw, []byte(id))}
	for _, op := range last.Timers {
		m.timeOffsets = findOffsets(raw, encodeDouble(float64(op.FireAt.UnixMicro())/1e6))
	}
	return m, nil
}

func findOffsets(data, pattern []byte) (offsets []int) {
	for from := 0; ; {
		i := bytes.Index(data[from:], pattern)
		if i < 0 {
			return offsets
		}
		offsets = append(offsets, from+i)
		from += i + len(pattern)
	}
}

func encodeDouble(f float64) []byte {
	return binary.LittleEndian.AppendUint64(nil, math.Float64bits(f))
}

// withID returns a copy of the document with another ID, which must have the same length.
func (m *docTemplate) withID(id string) bson.Raw {
	doc := bytes.Clone(m.raw)
	for _, at := range m.idOffsets {
		copy(doc[at:], id)
	}
	return doc
}

// withIDAndTime is like withID, and also replaces the fire time.
func (m *docTemplate) withIDAndTime(id string, seconds float64) bson.Raw {
	doc := m.withID(id)
	for _, at := range m.timeOffsets {
		copy(doc[at:], encodeDouble(seconds))
	}
	return doc
}

// withSeqsFrom renumbers the entries of a document, starting at first.
func withSeqsFrom(doc bson.Raw, first int64) (bson.Raw, error) {
	var fields bson.D
	if err := bson.Unmarshal(doc, &fields); err != nil {
		return nil, err
	}
	for _, f := range fields {
		entries, ok := f.Value.(bson.A)
		if !ok || f.Key != "outbox" && f.Key != "spawns" {
			continue
		}
		for i, e := range entries {
			e.(bson.D)[0].Value = first + int64(i) // seq is an entry's first field
		}
	}
	return bson.Marshal(fields)
}

// nthID returns the k-th of a repeatable series of IDs that are scattered like random IDs.
func nthID(k int) string {
	h := uint64(k+1) * 0x9E3779B97F4A7C15
	return fmt.Sprintf("%016x%016x", h, ^h)
}

// executionsW1 returns the executions collection with write concern w:1.
func executionsW1(t *testbed, db string) *mongo.Collection {
	return t.withW1().rawCollection(db, "executions")
}

// insertAll inserts n documents in unordered batches from two goroutines.
func insertAll(ctx context.Context, coll *mongo.Collection, n int, newDoc func(k int) (bson.Raw, error)) error {
	const batch, goroutines = 2000, 2
	starts := batchStarts(n, batch)
	errs := [goroutines]error{}
	var wg sync.WaitGroup
	for g := range errs {
		wg.Go(func() {
			for start := range starts {
				if errs[g] == nil {
					errs[g] = insertBatch(ctx, coll, start, min(start+batch, n), newDoc)
				}
			}
		})
	}
	wg.Wait()
	return errors.Join(errs[:]...)
}

func batchStarts(n, batchSize int) <-chan int {
	starts := make(chan int)
	go func() {
		defer close(starts)
		for start := 0; start < n; start += batchSize {
			starts <- start
		}
	}()
	return starts
}

func insertBatch(ctx context.Context, coll *mongo.Collection, from, to int, newDoc func(k int) (bson.Raw, error)) error {
	docs := []any{}
	for k := from; k < to; k++ {
		doc, err := newDoc(k)
		if err != nil {
			return err
		}
		docs = append(docs, doc)
	}
	_, err := coll.InsertMany(ctx, docs, options.InsertMany().SetOrdered(false))
	return err
}

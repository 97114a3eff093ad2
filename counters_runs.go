package mongostore

import (
	"cmp"
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/sequence"
)

// runAllocators holds the allocators of runs of sequence numbers, indexed by document.Kind.
type runAllocators [2]*sequence.RunAllocator

func newRunAllocators(s *Store) (all runAllocators) {
	counters := newSequenceCounters(s)
	for _, kind := range document.SequencedKinds {
		all[kind] = sequence.NewRunAllocator(counters, int(kind), s.cfg.SeqBlock)
	}
	return all
}

// usesRuns reports whether executions own runs of sequence numbers. Runs relieve the shard that holds the counters.
func (s *Store) usesRuns(ctx context.Context) (bool, error) {
	if s.cfg.SeqBlock <= 1 {
		return false, nil
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	routing, err := s.executions.Routing(ctx)
	return err == nil && routing.IsSharded(), err
}

// allocate gives a commit its sequence numbers, and the ends of the runs that hold them.
func (all runAllocators) allocate(ctx context.Context, c *document.Commit) (err error) {
	var first, runLast [2]int64
	for _, kind := range document.SequencedKinds {
		if c.Count(kind) == 0 {
			continue
		}
		run := c.Base.Runs[kind]
		request := sequence.RunRequest{Count: c.Count(kind), Highest: c.Base.SeqHigh[kind], RunLast: run.Last, Fresh: run.Interrupted}
		if first[kind], runLast[kind], err = all[kind].Allocate(ctx, request); err != nil {
			return err
		}
	}
	c.SetSeqs(first, runLast)
	return nil
}

// maxClockSkew is how far the clock of a process that restarts a lost counter may be behind those of the others.
const maxClockSkew = time.Minute

// TakeBlock implements sequence.BlockSource. Runs can use more than one number per microsecond, so a block is cut
// short before the counter overtakes the clock. That keeps safeCounterRestartValue true, and numbers below 2^53.
func (c *sequenceCounters) TakeBlock(ctx context.Context, counter int, minSize, maxSize, above int64) (sequence.Block, error) {
	kind := document.Kind(counter)
	for {
		block, err := c.raiseCounter(ctx, kind, minSize, maxSize)
		switch {
		case errors.Is(err, mongo.ErrNoDocuments):
			err = c.createCounter(ctx, kind, above)
		case err != nil || block.First > above:
			return block, err
		default:
			err = c.upsertCounter(ctx, kind, "$max", safeCounterRestartValue(above))
		}
		if err != nil {
			return sequence.Block{}, wrapCounterErr(kind, err)
		}
	}
}

// raiseCounter applies document.TakeBlockUpdate. It returns mongo.ErrNoDocuments if the counter does not exist.
func (c *sequenceCounters) raiseCounter(ctx context.Context, kind document.Kind, minSize, maxSize int64) (sequence.Block, error) {
	ctx, cancel := c.store.withOpTimeout(ctx)
	defer cancel()
	now := time.Now()
	update := document.TakeBlockUpdate(minSize, maxSize, now.Add(-maxClockSkew).UnixMicro(), now.UnixMicro())
	doc, err := c.store.counters.FindOneAndUpdate(ctx, document.ByID(kind.Name()), update, options.FindOneAndUpdate().SetReturnDocument(options.After))
	if errors.Is(err, mongo.ErrNoDocuments) {
		return sequence.Block{}, err
	}
	if err != nil {
		return sequence.Block{}, wrapCounterErr(kind, err)
	}
	last, lastErr := counterField(kind, doc, "n")
	above, aboveErr := counterField(kind, doc, "block_above")
	floor, floorErr := counterField(kind, doc, "floor")
	return sequence.Block{First: above + 1, Last: last, Floor: floor}, cmp.Or(lastErr, aboveErr, floorErr)
}

package mongostore

import (
	"cmp"
	"context"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/runner"
)

// handover is what ends the work under a lease: some entries go, and the lease becomes what the
// expression says.
type handover struct {
	acked   []document.Key
	lease   any
	compact any  // replaces lease where the document has no space for that; nil: lease needs none
	whole   bool // acked is all that the execution owed when it was claimed

	released bool // the attempt is taken back, and the execution keeps its place in the queue
	splits   bool // lease starts a backoff that timers may pass
}

func keysOf(entries []Entry) (keys []document.Key) {
	for _, e := range entries {
		key, _ := keyOf(e)
		keys = append(keys, key.Key)
	}
	return keys
}

// handOver ends the work under many leases, in one command as a rule, and gives those that were lost.
func (s *Store) handOver(ctx context.Context, leases []*Lease, hs []handover, now float64) (lost []*Lease, err error) {
	matched, err := s.sendHandovers(ctx, leases, hs, now)
	alone := len(leases) == 1
	switch {
	case err == nil && matched == len(leases):
		return nil, nil
	case err == nil && alone && !hs[0].whole:
		return leases, nil
	case err != nil && alone && !mayHaveLanded(err) && !isFull(err):
		return nil, err
	}
	replyLost := err != nil
	docs, err := s.owedBy(ctx, executionIDs(leases)...)
	if err != nil {
		return nil, err
	}
	var failed error
	together := !alone && s.handOverHeld(ctx, leases, hs, docs, now)
	for i, l := range leases {
		done := hs[i].stands(docs[l.ExecutionID], replyLost)
		if document.LeaseOf(docs[l.ExecutionID]).Token == l.Token {
			if done = together; !done {
				done, err = s.handOverAlone(ctx, l, hs[i], now)
			}
		}
		if isOpen(err) || mongox.NeverSent(err) {
			return nil, err // the server cannot be asked about the rest either
		}
		if failed = cmp.Or(err, failed); !done { // one that is refused must not cost the others of the batch their leases
			lost = append(lost, l)
		}
	}
	if alone {
		return lost, failed
	}
	if failed != nil {
		s.cfg.Logger.Warn("mongostore: leases could not be handed over", "error", failed)
	}
	return lost, nil
}

// handOverHeld is for those of a batch that are still held, because they owe more than when they were
// claimed: a handler may have armed a timer in each. It reports whether one command was enough.
func (s *Store) handOverHeld(ctx context.Context, leases []*Lease, hs []handover, docs map[string]bson.Raw, now float64) bool {
	var held []*Lease
	var theirs []handover
	for i, l := range leases {
		if document.LeaseOf(docs[l.ExecutionID]).Token == l.Token {
			h := hs[i]
			h.whole = false
			held, theirs = append(held, l), append(theirs, h)
		}
	}
	if len(held) < 2 {
		return false
	}
	matched, err := s.sendHandovers(ctx, held, theirs, now)
	return err == nil && matched == len(held)
}

// handOverAlone is for what a batch could not do, and for a command that may still be on its way:
// whether that was first is told by the document.
func (s *Store) handOverAlone(ctx context.Context, l *Lease, h handover, now float64) (done bool, err error) {
	h.whole = false
	matched, err := s.sendHandovers(ctx, []*Lease{l}, []handover{h}, now)
	if isFull(err) && h.compact != nil {
		h.lease = h.compact
		matched, err = s.sendHandovers(ctx, []*Lease{l}, []handover{h}, now)
	}
	if err != nil || matched == 1 {
		return matched == 1, err
	}
	docs, err := s.owedBy(ctx, l.ExecutionID)
	return err == nil && h.stands(docs[l.ExecutionID], false), err
}

// owedBy reads who holds some executions, and which entries wait in them.
func (s *Store) owedBy(ctx context.Context, ids ...string) (map[string]bson.Raw, error) {
	byID := make(map[string]bson.Raw, len(ids))
	for _, some := range mongox.SplitBatches(ids, idSize) {
		docs, err := s.find(ctx, document.Query{Filter: document.AnyID(some), Fields: document.OwedFields})
		if err != nil {
			return nil, err
		}
		for _, doc := range docs {
			id, _ := doc.Lookup("_id").StringValueOK()
			byID[id] = doc
		}
	}
	return byID, nil
}

// stands reports whether a handover whose lease is gone has landed before: no entry that it acked is
// there, or, where it acked none, nobody has the lease. After a lost reply its timers prove nothing: they
// may have been armed again.
func (h handover) stands(doc bson.Raw, replyLost bool) bool {
	free := document.LeaseOf(doc).Token == ""
	acked := h.acked
	if free && replyLost {
		acked = slices.DeleteFunc(slices.Clone(acked), func(k document.Key) bool { return k.Kind == document.Timers })
	}
	if len(acked) == 0 {
		return free
	}
	return !document.StillOwes(doc, acked)
}

// sendHandovers sends one command, with one update for each group of alike handovers.
func (s *Store) sendHandovers(ctx context.Context, leases []*Lease, hs []handover, now float64) (matched int, err error) {
	var writes []mongo.WriteModel
	for _, group := range groupAlike(leases, hs) {
		var acked document.EntrySet
		var tokens []string
		for _, i := range group {
			acked.Add(leases[i].ExecutionID, hs[i].acked)
			tokens = append(tokens, leases[i].Token)
		}
		tokens = slices.Compact(tokens)
		write := mongo.NewUpdateManyModel().SetHint(document.OnlyID)
		h, rules := hs[group[0]], s.rulesFor(leases[group[0]])
		if h.splits {
			rules = rules.Passing()
		}
		if h.whole {
			filter, update := rules.AckAll(&acked, tokens)
			writes = append(writes, write.SetFilter(filter).SetUpdate(update))
		} else {
			writes = append(writes, write.SetFilter(document.HeldByAny(acked.IDs(), tokens)).SetUpdate(rules.HandOver(&acked, h.lease, now, h.released)))
		}
	}
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	res, err := s.executions.BulkWrite(ctx, writes, options.BulkWrite().SetOrdered(false))
	if err != nil {
		return 0, err
	}
	return int(res.MatchedCount), nil
}

// groupAlike gives the indexes of handovers that one update can serve. Those of one claim are alike if they
// leave nothing pending, only ack events and spawns, or only release. So are those that were claimed alone.
func groupAlike(leases []*Lease, hs []handover) (groups [][]int) {
	type kind struct {
		whole, released bool
		split           bool
		alone           int    // above 0: like no other
		token           string // of a claim that took many: it must not meet an execution whose lease was lost, and that it took anew
	}
	var kinds []kind
	alike := map[kind][]int{}
	for i, h := range hs {
		k := kind{alone: i + 1}
		switch {
		case h.whole:
			k = kind{whole: true}
		case h.released && len(h.acked) == 0:
			k = kind{released: true}
		case h.lease == document.NoLease && !slices.ContainsFunc(h.acked, func(k document.Key) bool { return k.Kind == document.Timers }):
			k = kind{}
		}
		k.split = !h.whole && leases[i].maySplit()
		if !leases[i].single {
			k.token = leases[i].Token
		}
		if alike[k] == nil {
			kinds = append(kinds, k)
		}
		alike[k] = append(alike[k], i)
	}
	size := func(i int) int {
		const mentions = 5 // of an ID in the update
		return mentions*idSize(leases[i].ExecutionID) + len(hs[i].acked)*document.SeqSize
	}
	for _, k := range kinds {
		groups = append(groups, mongox.SplitBatches(alike[k], size)...)
	}
	return groups
}

// canBeWhole reports whether a classic update can complete l, if nothing has been added to the document
// since the claim.
func canBeWhole(l *Lease) bool {
	return l.untimed && !l.more && len(l.Outbox)+len(l.Spawns) <= document.QuickEntries
}

// finisher hands over many leases in one command.
type finisher struct {
	runner.Combiner[finishing]
	store *Store
}

type finishing struct {
	ctx      context.Context // ends when the relay has to return
	lease    *Lease
	handover handover
	done     func(err error)
}

// finishBatch is how many leases one command hands over.
const finishBatch = 200

func (f *finisher) init(s *Store) { f.store, f.Send, f.Most = s, f.send, finishBatch }

// finish hands l over, and calls done with the error, a *LeaseLostError too.
func (f *finisher) finish(ctx context.Context, l *Lease, h handover, done func(err error)) {
	f.Add(finishing{ctx, l, h, done})
}

func (f *finisher) send(all []finishing) {
	leases, hs := make([]*Lease, 0, len(all)), make([]handover, 0, len(all))
	for _, one := range all {
		leases, hs = append(leases, one.lease), append(hs, one.handover)
	}
	ctx, cancel := context.WithTimeout(outside(all[len(all)-1].ctx), max(f.store.cfg.OpTimeout/4, f.store.lockTimeout()))
	lost, err := f.store.handOver(ctx, leases, hs, f.store.now())
	cancel()
	if mongo.IsTimeout(err) {
		go f.sendEach(all)
		return
	}
	gone := make(map[*Lease]bool, len(lost))
	for _, l := range lost {
		gone[l] = true
	}
	for _, one := range all {
		if gone[one.lease] {
			one.done(&LeaseLostError{IDs: []string{one.lease.ExecutionID}})
		} else {
			one.done(err)
		}
	}
}

// sendEach is for a batch that took long, and lets the next one go: a transaction of the user's may hold
// up one execution.
func (f *finisher) sendEach(all []finishing) {
	ctx, cancel := f.store.bounded(outside(all[len(all)-1].ctx))
	defer cancel()
	runner.SideBySide(len(all), func(i int) {
		one := all[i]
		done, err := f.store.handOverAlone(ctx, one.lease, one.handover, f.store.now())
		if err == nil && !done {
			err = &LeaseLostError{IDs: []string{one.lease.ExecutionID}}
		}
		one.done(err)
	})
}

package limits

import (
	"context"
	"maps"
	"math"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// This file deletes the records of released holders and of expired starts. Neither can ever be needed to enforce a quota again, so a pass
// may delete them without a commit of the limit.

// A sweep checks the next few records of a split limit, to find expired starts and released holders whose nudge was lost. It happens at
// most once per sweepInterval and covers a fixed number of records, so that the cost of a pass does not depend on the size of the limit.
//
// A split limit can therefore free a slot late: after a crash or an outage, or if the slot belongs to a step of a paused or dead-lettered
// run.
const (
	sweepInterval   = 4 * time.Second // less than defaultPollEvery, so that each poll for waiting tickets sweeps
	holdersPerSweep = 200
	startsPerSweep  = 10_000 // more than the keys that a limit can admit in sweepInterval, or expired records would accumulate
)

// sweepPosition says when a pass last swept, and at which records the next one continues.
type sweepPosition struct {
	At           time.Time `json:"at"`
	HolderKey    string    `json:"holder_key,omitempty"`
	HolderTicket string    `json:"holder_ticket,omitempty"`
	StartsKey    string    `json:"starts_key,omitempty"`
}

// reconcileRecords frees the slots of recorded holders whose tickets are gone. It checks the holders that a nudge has reported as released,
// and the next holders of the sweep.
//
// Call it before reading the runs of the holders that are in the document, because it discards the reported releases of those holders. In
// the opposite order, the pass could miss a release that happens between the two calls. It could then move that holder to a record, and the
// slot would stay taken until a sweep finds it.
func (p *admissionPass) reconcileRecords(ctx context.Context) (err error) {
	l := p.limit
	released := slices.Clone(p.released)
	if l.Stamp == 0 { // the document is new or was rebuilt, and an earlier document of this limit may have left records
		err = p.records.updateSplit(ctx)
	}
	if err != nil || !l.IsSplit {
		return err
	}
	if !l.mayLimitConcurrency() { // without Concurrency, a released holder blocks no ticket, so the sweep may delete its record later
		released = nil
	}
	rechecks, err := p.records.list(ctx, recheckRecords.from(l.ID), 0, math.MaxInt32)
	if err != nil {
		return err
	}
	swept, err := p.sweep(ctx)
	if err != nil {
		return err
	}
	holders := slices.Concat(rechecks, swept, withoutTicketsOf(released, l.Holders))
	runs, err := p.limits.readRunsOfHolders(ctx, holders)
	if err != nil {
		return err
	}
	var gone, endingSoon []holder
	for _, h := range holders {
		if r := runs[h.Run]; r.hasReleased(h) {
			gone = append(gone, h)
		} else if !r.needsSlot(h) {
			endingSoon = append(endingSoon, h)
			p.planRelease(h, r)
		}
	}
	return p.limits.writeRecords(ctx, slices.Concat(holderRecords.deletes(l.ID, gone),
		recheckRecords.deletes(l.ID, withoutTicketsOf(rechecks, endingSoon)), recheckRecords.upserts(l.ID, endingSoon)))
}

// sweep deletes some expired starts and returns the next holders to check, if a sweep is due.
func (p *admissionPass) sweep(ctx context.Context) ([]holder, error) {
	position := &p.limit.Sweep
	now := p.limits.now()
	if now.Sub(position.At).Abs() < sweepInterval {
		return nil, nil
	}
	holders, err := p.records.list(ctx, holderRecords.from(p.limit.ID, position.HolderKey, position.HolderTicket), 0, holdersPerSweep)
	if err != nil {
		return nil, err
	}
	var next holder
	if len(holders) == holdersPerSweep {
		next = holders[len(holders)-1]
	}
	position.At = now
	position.HolderKey = next.Key
	position.HolderTicket = next.Ticket
	p.hasLimitChanged = true
	if err := p.deleteExpiredStarts(ctx); err != nil {
		return nil, err
	}
	if len(holders) == 0 && len(p.limit.Holders) <= p.limits.thresholds.holders && len(p.limit.KeyStarts) <= p.limits.thresholds.keys {
		return nil, p.records.updateSplit(ctx) // a limit that is small again costs less without records
	}
	// Sweeping all records of a large limit takes hours. So also check the holders of keys without a free slot, because tickets are waiting
	// for those slots. If there are too many such keys, Go's random order of map iteration selects different ones each time.
	keys := slices.Collect(maps.Keys(p.wereFull))
	if len(keys) == 0 {
		return holders, nil
	}
	awaited, err := p.records.list(ctx, holderRecords.ofKeys(p.limit.ID, keys[:min(len(keys), holdersPerSweep)]), 0, holdersPerSweep)
	return append(holders, awaited...), err
}

func (p *admissionPass) deleteExpiredStarts(ctx context.Context) error {
	l := p.limit
	next, err := p.records.list(ctx, startsRecords.from(l.ID, l.Sweep.StartsKey), startsPerSweep, 1)
	if err != nil {
		return err
	}
	from := startsRecords.id(l.ID, l.Sweep.StartsKey)
	before := startsRecords.end(l.ID)
	l.Sweep.StartsKey = ""
	if len(next) > 0 {
		l.Sweep.StartsKey = next[0].Key
		before = startsRecords.id(l.ID, next[0].Key)
	}
	// Compute the expiry from PassedAt, not from now. An operator may have lengthened Per since this pass loaded the limit. A start that
	// has expired since then under the old Per still counts under the new one, so deleting it would let its key exceed the rate.
	isExpired := bson.E{Key: "starts.latest", Value: rawbson.Op("$lt", l.PassedAt.Add(-l.LongestPer.PerKey).UnixMilli())}
	return p.limits.writeRecords(ctx, []mongo.WriteModel{mongo.NewDeleteManyModel().SetFilter(append(idRange(from, before), isExpired))})
}

package limits

import (
	"context"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file moves holders and starts from a limit's document to records, so that the cost of a pass does not grow with their number.
//
// The invariant: each ticket with a slot is in the document or has a record. A key's starts are in the document if it lists the key, and
// otherwise in the key's record. Usage grows only by a commit of the document, so a pass whose commit succeeds has missed none.

// splitThresholds are the sizes above which entries move to records.
type splitThresholds struct {
	holders, keys int // movable holders, or keys with starts, before a limit is split. A smaller limit is cheaper without records
	entries       int // movable holders and keys that a split limit collects, so that they share the writes of a move
	activeHolders int // up to this many holders, only those of suspended runs are movable. The others usually end soon
}

var defaultSplitThresholds = splitThresholds{holders: 100, keys: 1000, entries: 16, activeHolders: 1000}

// SplitAtAnySize makes each pass move all that it can, so that a test reaches the records with a few runs. Call it before the first pass.
func (s *Set) SplitAtAnySize() { s.thresholds = splitThresholds{} }

// release4GracePeriod is how long after finding a pass of release 4 a limit is split only if its document is full, which stops that
// release anyway. A rolling deploy and its rollback therefore keep every engine working.
const release4GracePeriod = 24 * time.Hour

// release4Fence is a key of Rounds in a split limit. Release 4 expects a number there, so it fails to decode the limit, quotes this text in
// its error, and admits nothing. A quota that admits nothing would not do, because its SetQuota or a restart would replace that.
const release4Fence = "(this limit is split and needs a newer mongostore; upgrade this process instead of repairing the limit)"

// planMove reports whether this pass must call moveToRecords, and with which holders. If the limit must be split first, it leaves the move
// to the next pass. Until the split is stored, nudges name no released tickets, so the runs must be read again after it.
func (p *admissionPass) planMove(runs map[string]runState, u *limitUsage) (movable []holder, mustMove bool) {
	l, above := p.limit, p.limits.thresholds
	for _, h := range l.Holders {
		r := runs[h.Run]
		needsNoPass := !h.IsRated && !r.hasReleased(h) && r.ticketStates[h.Ticket] != runformat.TicketWaiting && r.needsSlot(h)
		if needsNoPass && (runformat.IsSuspended(r.status) || len(l.Holders) > above.activeHolders) {
			movable = append(movable, h)
		}
	}
	entries, isLarge := len(movable)+len(l.KeyStarts), len(movable) > above.holders || len(l.KeyStarts) > above.keys
	switch needsSpace := u.isDocumentFull() && u.freeSlotsInTotal() > 0; {
	case needsSpace && entries == 0:
		p.limits.log.Warn("flow: tickets wait because too much of the work that a limit has admitted has not begun", "limit", l.ID)
	case l.IsSplit:
		mustMove = needsSpace || entries > above.entries
		p.hasLimitChanged, p.needsImmediateRepeat = p.hasLimitChanged || mustMove, p.needsImmediateRepeat || needsSpace
	case needsSpace, isLarge && p.now.Sub(l.Release4SeenAt) >= release4GracePeriod:
		l.IsSplit, l.Sweep, p.hasLimitChanged, p.needsImmediateRepeat = true, sweepPosition{At: p.now}, true, true
	}
	return movable, mustMove
}

// moveToRecords writes records for the holders and for all starts of keys, and then removes these from the document. The pass must have
// committed the limit, so that no other starts can have the same stamp.
func (p *admissionPass) moveToRecords(ctx context.Context, movable []holder) error {
	l := p.limit
	if err := p.limits.writeRecords(ctx, append(holderRecords.upserts(l.ID, movable), startsUpserts(l)...)); err != nil {
		return err
	}
	l.Holders, l.KeyStarts = withoutTicketsOf(l.Holders, movable), nil
	_, err := p.limits.limitStore.Commit(ctx, l, mongostore.Changes{})
	p.isLimitCommitted = err == nil
	return err
}

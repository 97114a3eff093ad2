package limits

import (
	"context"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file moves holders and starts from a limit's document to records, so that the cost of a pass does not grow with their number.
//
// The invariant: each ticket with a slot is in the document or has a record. A key's starts are in the document if it lists the key, and
// otherwise in the key's record. Holders and starts are added only by a commit of the document. So if a pass's commit succeeds, no other
// pass has added a holder or a start since this pass loaded the limit. The pass has then counted them all, and cannot exceed a quota.

// splitThresholds are the sizes above which a limit's entries, which are its holders and its keys with starts, move to records. A small
// limit is cheaper without records. planMove decides which holders are movable.
type splitThresholds struct {
	holders, keys int // a limit is split once it has more movable holders than this, or more keys with starts than this
	entries       int // a split limit moves its entries once it has more than this, so that one bulk write moves many
	activeHolders int // while the document has at most this many holders, only those of suspended runs move; others usually end soon
}

var defaultSplitThresholds = splitThresholds{holders: 100, keys: 1000, entries: 16, activeHolders: 1000}

// SplitAtAnySize sets all thresholds for splitting to zero, so that a test needs only a few runs to split a limit. Call it before any pass.
func (s *Set) SplitAtAnySize() { s.thresholds = splitThresholds{} }

// planMove reports whether this pass must call moveToRecords, and with which holders.
//
// If the limit is not split yet but should be, planMove only sets IsSplit, and leaves the move to the next pass. A nudge stores recheck
// records only once the split is committed. If this pass moved the holders too, one that was released just before that commit would get a
// holder record but no recheck record. It would then keep its slot until a sweep finds it.
func (p *admissionPass) planMove(runs map[string]runState, u *limitUsage) (movable []holder, mustMove bool) {
	l := p.limit
	above := p.limits.thresholds
	for _, h := range l.Holders {
		r := runs[h.Run]
		needsNoPass := !h.IsRated && !r.hasReleased(h) && r.ticketStates[h.Ticket] != runformat.TicketWaiting && r.needsSlot(h)
		if needsNoPass && (runformat.IsSuspended(r.status) || len(l.Holders) > above.activeHolders) {
			movable = append(movable, h)
		}
	}
	entries := len(movable) + len(l.KeyStarts)
	isLarge := len(movable) > above.holders || len(l.KeyStarts) > above.keys
	switch needsSpace := u.isDocumentFull() && u.freeSlotsInTotal() > 0; {
	case needsSpace && entries == 0:
		p.limits.log.Warn("flow: tickets wait because too much of the work that a limit has admitted has not begun", "limit", l.ID)
	case l.IsSplit:
		mustMove = needsSpace || entries > above.entries
		p.hasLimitChanged = p.hasLimitChanged || mustMove
		p.needsImmediateRepeat = p.needsImmediateRepeat || needsSpace
	case needsSpace, isLarge:
		l.IsSplit = true
		l.Sweep = sweepPosition{At: p.now}
		p.hasLimitChanged = true
		p.needsImmediateRepeat = true
	}
	return movable, mustMove
}

// moveToRecords writes records for the movable holders and for the starts of all keys, and then removes both from the document. The pass
// must have committed the limit first, which makes l.Stamp unique. Otherwise a concurrent pass could write different starts with the same
// stamp, and a record could keep the wrong ones.
func (p *admissionPass) moveToRecords(ctx context.Context, movable []holder) error {
	l := p.limit
	if err := p.limits.writeRecords(ctx, append(holderRecords.upserts(l.ID, movable), startsUpserts(l)...)); err != nil {
		return err
	}
	l.Holders = withoutTicketsOf(l.Holders, movable)
	l.KeyStarts = nil
	_, err := p.limits.limitStore.Commit(ctx, l, mongostore.Changes{})
	p.isLimitCommitted = err == nil
	return err
}

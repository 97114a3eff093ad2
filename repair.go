package mongostore

import (
	"context"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/storage/document"
)

// maxRepairRounds limits how often Repair reads the document and applies fixes. A repair needs at most four rounds. The
// other rounds allow for fixes that do not match because another writer has changed the document.
const maxRepairRounds = 12

// Repair fixes a damaged document, so that Load and Commit work again, and returns the sorted names of the top-level
// fields that it changed. For a healthy document it writes nothing and returns none. It is safe while other processes
// write, and may be repeated after any error.
//
// Malformed entries become dead letters, and the snapshot is never changed. If damaged IDs of processed events are
// removed, the execution no longer recognizes repeats of those events. See docs/runbook.md#a-document-is-damaged.
//
// Returns ErrDamaged, along with the fields that it has repaired, if the snapshot is unreadable. You can then Delete
// the execution, or replace its snapshot with a Commit, at the version that Inspect reports.
// Returns ErrNotFound if there is no document with this ID.
// Returns ErrTooLarge if the repaired document would exceed 16 MiB.
// Returns ErrInvalid if id is invalid, Config.Clock returns a time outside the years 1 to 9999, or ctx has an open
// transaction.
func (s *Store) Repair(ctx context.Context, id string) (fields []string, err error) {
	if ctx, err = rejectTransaction(ctx); err != nil {
		return nil, err
	}
	for round := 0; ; round++ {
		now, err := s.validatedNowSeconds()
		if err != nil {
			return fields, err
		}
		doc, err := s.readExecutionFields(ctx, s.durableReader, "repair", id, s.documentRules.RepairFields(now))
		if err != nil {
			return fields, err
		}
		fixes := s.findFixes(id, doc, now)
		switch {
		case len(fixes) == 0:
			return fields, s.finishRepair(id, doc, fields)
		case round == maxRepairRounds:
			return fields, &DamagedError{ExecutionID: id, Field: fixes[0].Fields[0], Reason: "is still damaged after a repair"}
		}
		repaired, err := s.applyFixes(ctx, id, fixes)
		fields = slices.Compact(slices.Sorted(slices.Values(append(fields, repaired...))))
		if err != nil {
			return fields, wrapDriverError("repair", id, err)
		}
	}
}

// findFixes returns the next fixes that doc needs. Derived fields come last, because they depend on the others.
func (s *Store) findFixes(id string, doc bson.Raw, now float64) []document.Fix {
	fixes := s.documentRules.BookkeepingFixes(doc, now)
	_, malformed := s.newLease(id, doc, document.Lease{}, document.ReadAllEntries(doc)) // finds the entries that a claim would reject
	for _, m := range malformed {
		fixes = append(fixes, document.MalformedEntryFix(doc, m, texts.ErrorText(newDamagedError(id, &m.Damage, nil)), now))
	}
	if len(fixes) > 0 {
		return fixes
	}
	return s.documentRules.DerivedFixes(doc, now)
}

// applyFixes sends one update per fix, because together they may exceed the size limit of a command.
func (s *Store) applyFixes(ctx context.Context, id string, fixes []document.Fix) (repaired []string, err error) {
	for _, fix := range fixes {
		matched, resent, err := s.updateAndResendOnce(ctx, append(document.ByID(id), fix.Conditions...), fix.Update)
		if err != nil {
			return repaired, err
		}
		if matched > 0 || resent { // a resend does not match if the first send was applied
			repaired = append(repaired, fix.Fields...)
		}
	}
	return repaired, nil
}

// finishRepair logs a repair and wakes the relays. It returns an error if the snapshot is unreadable.
func (s *Store) finishRepair(id string, doc bson.Raw, fields []string) error {
	if len(fields) > 0 {
		s.cfg.Logger.Warn("mongostore: damaged document repaired", "execution", id, "fields", strings.Join(fields, ","))
		if due, ok := document.ReadSeconds(doc.Lookup("due_at")); ok {
			s.wakeRelays(id, nil, due)
		}
	}
	if damage := document.SnapshotDamage(doc); damage != nil {
		return newDamagedError(id, damage, nil)
	}
	return nil
}

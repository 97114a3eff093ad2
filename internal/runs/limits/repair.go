package limits

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Repaired says what Repair has changed.
type Repaired struct {
	Fields       []string // the fields that mongostore.Store.Repair has fixed, and "data" if the limit's state was rebuilt
	AddedHolders int
	// LostQuotas means that the limit admits nothing until an engine has stored its declared quotas again, which a running
	// engine does within about 30 s. Overrides and recent starts are lost if they were unreadable.
	LostQuotas bool
}

// Repair makes a damaged limit usable, and adds a holder for each admitted ticket that the limit does not list. It scans all runs, with no
// timeout other than that of ctx. It is safe while engines run. Returns ErrNotFound if the limit is not stored.
func (s *Set) Repair(ctx context.Context, name string) (done Repaired, err error) {
	if done.Fields, err = s.limitStore.Repair(ctx, name); err != nil && !errors.Is(err, mongostore.ErrDamaged) {
		return done, err
	}
	held, err := s.scanRunsForHolders(ctx, name)
	if err != nil {
		return done, err
	}
	if _, err = s.loadLimit(ctx, name); errors.Is(err, mongostore.ErrDamaged) {
		l, err := s.salvageDamagedLimit(ctx, name)
		if err != nil {
			return done, err
		}
		if l.Holders, err = s.selectUnknownHolders(ctx, l, held); err != nil {
			return done, err
		}
		l.deriveHeader()
		if _, err := s.limitStore.Commit(ctx, l, mongostore.Changes{ReplaceSnapshot: true}); err != nil {
			return done, err
		}
		s.Nudge(name)
		return Repaired{Fields: append(done.Fields, "data"), AddedHolders: len(l.Holders), LostQuotas: l.Declared == nil}, nil
	}
	err = s.updateLimit(ctx, name, false, func(l *limitState) (err error) {
		if done.AddedHolders, err = s.addMissingHolders(ctx, l, held); err == nil && done.AddedHolders == 0 {
			return errUnchanged
		}
		return err
	})
	return done, err
}

func (s *Set) addMissingHolders(ctx context.Context, l *limitState, held []holder) (added int, _ error) {
	if len(held) == 0 || !l.mayLimitConcurrency() {
		return 0, nil
	}
	missing, err := s.selectUnknownHolders(ctx, l, held)
	l.Holders = append(l.Holders, missing...)
	return len(missing), err
}

// selectUnknownHolders returns the holders in held that are neither in the limit's document nor in a record. It also corrects l.IsSplit.
func (s *Set) selectUnknownHolders(ctx context.Context, l *limitState, held []holder) ([]holder, error) {
	records := recordStore{set: s, limit: l}
	if err := records.updateSplit(ctx); err != nil {
		return nil, err
	}
	known, err := records.readAllHolders(ctx)
	return withoutTicketsOf(slices.Clone(held), known), err
}

// salvageDamagedLimit builds a new state from the quotas and starts that are still readable in a damaged limit. The result has no holders.
// It has the stored version, so that committing it replaces the damaged state.
func (s *Set) salvageDamagedLimit(ctx context.Context, name string) (*limitState, error) {
	stored, err := s.limitStore.Inspect(ctx, name)
	if err != nil {
		return nil, err
	}
	var members map[string]json.RawMessage
	_ = json.Unmarshal(stored.Data, &members)
	l := &limitState{Header: mongostore.Header{ID: name, Version: stored.Summary.Version}}
	l.Declared = decodeOrZero[*Quotas](members["declared"])
	l.Overrides = decodeOrZero[map[string]Quota](members["overrides"])
	l.Starts = decodeOrZero[startCountsByTime](members["starts"])
	l.KeyStarts = decodeOrZero[map[string]startCountsByTime](members["key_starts"])
	l.Stamp = decodeOrZero[int64](members["stamp"])
	l.LongestPer = decodeOrZero[longestPeriods](members["longest_per"])
	maps.DeleteFunc(l.Overrides, func(_ string, q Quota) bool { _, reason := q.Problem(true); return reason != "" })
	if l.Declared != nil && l.checkForDamage() != nil {
		l.Declared = nil
	}
	return l, nil
}

func decodeOrZero[T any](text json.RawMessage) (v T) {
	if json.Unmarshal(text, &v) != nil {
		return *new(T)
	}
	return v
}

// scanRunsForHolders rebuilds the holders of a limit from the runs, by finding the tickets that are marked as having a slot.
func (s *Set) scanRunsForHolders(ctx context.Context, name string) (held []holder, _ error) {
	mayExecute := bson.A{rawbson.Op("finished_at", rawbson.Op("$exists", false)), rawbson.Op("lease.token", rawbson.Op("$exists", true))}
	filter := bson.D{{Key: "tickets.held", Value: name}, {Key: "$or", Value: mayExecute}}
	cursor, err := s.runStore.Executions().Find(ctx, filter, options.Find().SetProjection(projectionOf("data", "version")))
	if err != nil {
		return nil, fmt.Errorf("flow: find the holders of limit %q: %w", name, err)
	}
	defer func() { _ = cursor.Close(ctx) }()
	for cursor.Next(ctx) {
		snapshot := runformat.Parse([]byte(rawbson.String(cursor.Current.Lookup("data")))) // Parse ignores damage; a damaged run needs no slot
		id := rawbson.String(cursor.Current.Lookup("_id"))
		version, _ := rawbson.WholeNumber(cursor.Current.Lookup("version"))
		for _, t := range snapshot.Tickets {
			if t.Limit == name && !t.IsWaiting() {
				held = append(held, holder{Ticket: t.ID, Run: id, Key: t.Key, Version: version, IsRated: t.IsRated})
			}
		}
	}
	return held, cursor.Err()
}

package limits

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Set reads and changes the limits of one queue of runs. It is safe for concurrent use.
type Set struct {
	nudger
	runStore   admin.FlowSupport
	limitStore *mongostore.Store
	thresholds splitThresholds
	cfg        mongostore.Config
	log        *slog.Logger // rate-limited, because every pass can repeat the same warning
}

// Open returns the limits of the queue whose runs are in the given store. It does no network I/O, and returns the same Set
// for the same store. Returns ErrInvalid if the names of the collections would be too long.
func Open(runs *mongostore.Store) (*Set, error) {
	queue := admin.FlowSupportOf(runs)
	store, err := queue.Limits()
	if err != nil {
		return nil, err
	}
	s := &Set{runStore: queue, limitStore: store, cfg: queue.Config(), log: texts.RateLimited(queue.Config().Logger)}
	s.thresholds = defaultSplitThresholds
	s.sendNudge = func(limit string) {
		if err := s.storeNudge(context.Background(), limit, s.takeReleased(limit)); err != nil {
			s.log.Warn("flow: failed to nudge a limit; its tickets wait for the next poll", "limit", limit, "error", err)
		}
	}
	return admin.FlowSupportOf(store).InstallFlusher(s).(*Set), nil
}

// storeNudge makes the limit's timer due. released lists the holders whose tickets have been removed. If the limit is split, storeNudge
// first stores a recheck record for each of them, which makes the next pass read that holder's run. A pass otherwise checks only a few of
// the holders that are in records, so a freed slot could stay unused for hours.
func (s *Set) storeNudge(ctx context.Context, name string, released []holder) error {
	store := admin.FlowSupportOf(s.limitStore)
	if len(released) > 0 {
		if isNudged, err := store.Nudge(ctx, name, bson.E{Key: "status", Value: rawbson.Op("$ne", statusSplit)}); isNudged || err != nil {
			return err
		}
		if err := s.writeRecords(ctx, recheckRecords.upserts(name, released)); err != nil {
			return err
		}
	}
	_, err := store.Nudge(ctx, name)
	return err
}

// NudgeAll asks for a pass of each stored limit.
func (s *Set) NudgeAll(ctx context.Context) error {
	hasLimits, err := s.Exists(ctx)
	if !hasLimits {
		return err
	}
	stored, err := s.readLimitStatuses(ctx)
	for name := range stored {
		err = errors.Join(err, s.storeNudge(ctx, name, nil))
	}
	return err
}

// Store returns the store that holds the limits. Each limit is one execution, whose ID is the limit's name.
func (s *Set) Store() *mongostore.Store { return s.limitStore }

func (s *Set) now() time.Time { return s.cfg.Clock.Now().UTC() }

// Setup creates the collections of the limits and the indexes of the tickets. Its errors are those of mongostore.Store.Setup.
func (s *Set) Setup(ctx context.Context) error {
	if err := s.limitStore.Setup(ctx); err != nil {
		return err
	}
	runs := s.runStore.Executions()
	return s.runStore.WrapSetupError(runs, indexes.Create(ctx, s.runStore.WithOpTimeout, runs.Collection, indexes.Tickets))
}

// Exists reports whether an engine has ever declared a limit for the queue. It needs no privilege on the limits' collections.
func (s *Set) Exists(ctx context.Context) (bool, error) {
	ctx, cancel := s.runStore.WithOpTimeout(ctx)
	defer cancel()
	switch err := s.runStore.Counters().FindOne(ctx, document.ByID(runformat.LimitsMarkerID)).Err(); {
	case errors.Is(err, mongo.ErrNoDocuments):
		return false, nil
	case err != nil:
		return false, fmt.Errorf("flow: check whether the queue has limits: %w", err)
	}
	return true, nil
}

func (s *Set) markQueueAsLimited(ctx context.Context) error {
	ctx, cancel := s.runStore.WithOpTimeout(ctx)
	defer cancel()
	update := rawbson.Op("$setOnInsert", rawbson.Op("since", s.now()))
	upsert := options.UpdateOne().SetUpsert(true)
	if _, err := s.runStore.Counters().UpdateOne(ctx, document.ByID(runformat.LimitsMarkerID), update, upsert); err != nil {
		return fmt.Errorf("flow: record that the queue has limits: %w", err)
	}
	return nil
}

// declareLimit stores the declared quotas of a limit, and keeps its overrides. wasLost means that the limit's document was deleted. The
// holders are then rebuilt from the runs, so that the slots of running work are not assigned a second time.
func (s *Set) declareLimit(ctx context.Context, name string, quotas Quotas, wasLost bool) (err error) {
	var held []holder
	if wasLost {
		if held, err = s.scanRunsForHolders(ctx, name); err != nil {
			return err
		}
	}
	return s.updateLimit(ctx, name, true, func(l *limitState) error {
		isDeclared := l.Declared != nil && *l.Declared == quotas
		l.Declared = &quotas
		added, err := s.addMissingHolders(ctx, l, held)
		if err == nil && added == 0 && isDeclared {
			return errUnchanged
		}
		return err
	})
}

// SetQuota overrides the quota of one key, or the total quota if key is empty. A nil q removes the override. If the limit is not stored yet
// and declared is not nil, SetQuota creates the limit with the quotas in declared.
//
// Returns ErrInvalid, ErrDamaged, ErrNotFound or an error of mongostore.Store.Update.
func (s *Set) SetQuota(ctx context.Context, name, key string, q *Quota, declared *Quotas) error {
	if reason := NameProblem(key); reason != "" {
		return &mongostore.ValidationError{Field: "key", Reason: reason}
	}
	if q != nil {
		if field, reason := q.Problem(true); reason != "" {
			return &mongostore.ValidationError{Field: "Quota." + field, Reason: reason}
		}
	}
	return s.updateLimit(ctx, name, declared != nil, func(l *limitState) error {
		if l.Declared == nil {
			l.Declared = declared
		}
		delete(l.Overrides, key)
		if q == nil {
			return nil
		}
		if key != "" && countOverriddenKeys(l.Overrides) >= MaxOverrides {
			return &mongostore.ValidationError{Field: "key", Reason: fmt.Sprintf("would give the limit more than %d overrides", MaxOverrides)}
		}
		l.Overrides = setInMap(l.Overrides, key, *q)
		return nil
	})
}

const maxNameBytes = 256

// NameProblem returns the reason why text is invalid as a limit's name or as a key, or "" if it is valid. An empty text is valid.
func NameProblem(text string) (reason string) {
	if len(text) > maxNameBytes {
		return fmt.Sprintf("must have at most %d bytes, got %d", maxNameBytes, len(text))
	}
	return mongox.TextProblem(text)
}

// errUnchanged is returned by the callback of updateLimit to skip the commit. updateLimit then returns nil.
var errUnchanged = errors.New("the limit needs no change")

// updateLimit loads a limit, applies change and commits the result. It then asks for a pass, because the change may have freed slots.
func (s *Set) updateLimit(ctx context.Context, name string, mayCreate bool, change func(*limitState) error) error {
	var l limitState
	_, err := s.limitStore.Update(ctx, name, &l, mongostore.UpdateOptions{Create: mayCreate}, func(*mongostore.Changes) error {
		if err := l.checkForDamage(); err != nil {
			return err
		}
		l.noteLongestPeriods(s.now())
		l.LongestPer.ChangedAt = s.now()
		if err := change(&l); err != nil {
			return err
		}
		l.deriveHeader()
		return nil
	})
	if errors.Is(err, errUnchanged) {
		return nil
	}
	if err == nil || errors.Is(err, mongostore.ErrUnknownOutcome) {
		s.Nudge(name)
	}
	return err
}

func (s *Set) loadLimit(ctx context.Context, name string) (*limitState, error) {
	l := new(limitState)
	if err := s.limitStore.Load(ctx, name, l); err != nil {
		return nil, err
	}
	l.noteLongestPeriods(s.now())
	return l, l.checkForDamage()
}

// readLimitStatuses returns the status of each stored limit, by name.
func (s *Set) readLimitStatuses(ctx context.Context) (map[string]string, error) {
	query := document.Query{Filter: rawbson.Op("_id", rawbson.Op("$gt", "")), Fields: projectionOf("status")}
	docs, err := admin.FlowSupportOf(s.limitStore).Find(ctx, query)
	if err != nil {
		return nil, fmt.Errorf("flow: list the limits: %w", err)
	}
	byName := make(map[string]string, len(docs))
	for _, doc := range docs {
		byName[rawbson.String(doc.Lookup("_id"))] = rawbson.String(doc.Lookup("status"))
	}
	return byName, nil
}

func (s *Set) hasWaiters(ctx context.Context, name string) (bool, error) {
	docs, err := s.runStore.Find(ctx, anyWaiterQuery(name))
	if err != nil {
		return false, fmt.Errorf("flow: look for runs that wait for limit %q: %w", name, err)
	}
	return len(docs) > 0, nil
}

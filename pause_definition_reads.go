package mongostore

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"

	"github.com/execstore/mongostore/internal/storage/document"
)

// This file reads which workflows are paused. Only a store with work does so, so a pause costs an idle engine nothing.

const (
	// maxPausesAge is how long a store may overlook a new pause.
	maxPausesAge = time.Second
	// Behind a router, the shard with the pauses can be unavailable while the others have work. Nobody can change a pause then, so after
	// a read has failed or taken routerPausesTimeout, the store goes by its previous read for routerPausesRetryDelay.
	routerPausesTimeout    = 2 * time.Second
	routerPausesRetryDelay = 10 * time.Second
)

// knownPauses holds the names of the paused workflows, as a store has last seen them. It is safe for concurrent use.
type knownPauses struct {
	reading sync.Mutex // held during a read, so that concurrent steps share it

	mu         sync.Mutex
	names      []string // never changed in place
	asOf       time.Time
	validUntil time.Time // zero before the first read
}

// remember stores pauses, unless a later read or write has already returned.
func (k *knownPauses) remember(pauses []document.DefinitionPause, asOf time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !asOf.Before(k.asOf) {
		k.names = namesInForce(pauses)
		k.asOf = asOf
		k.validUntil = asOf.Add(maxPausesAge)
	}
}

func (k *knownPauses) keepUntil(until time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.validUntil = until
}

func (k *knownPauses) latest() (names []string, validUntil time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.names, k.validUntil
}

func (k *knownPauses) includes(name string) bool {
	names, _ := k.latest()
	return slices.Contains(names, name)
}

func namesInForce(pauses []document.DefinitionPause) (names []string) {
	for _, p := range pauses {
		if !p.IsEnding {
			names = append(names, p.Name)
		}
	}
	return names
}

// PausedDefinitions returns the names of the paused workflows, from a read that is at most about a second old. The caller must not change
// the slice.
func (f flowSupport) PausedDefinitions(ctx context.Context) ([]string, error) {
	return f.pausedDefinitionsAt(ctx, f.systemTime())
}

// RereadPausedDefinitions is like PausedDefinitions, but needs a read that began after the call.
func (f flowSupport) RereadPausedDefinitions(ctx context.Context) ([]string, error) {
	return f.pausedDefinitionsAt(ctx, f.systemTime().Add(maxPausesAge))
}

// pausedDefinitionsAt reads the pauses, unless the known ones are valid at the given time.
func (f flowSupport) pausedDefinitionsAt(ctx context.Context, at time.Time) ([]string, error) {
	known := &f.flow.pauses
	if names, validUntil := known.latest(); at.Before(validUntil) {
		return names, nil
	}
	known.reading.Lock()
	defer known.reading.Unlock()
	names, validUntil := known.latest()
	if at.Before(validUntil) {
		return names, nil
	}
	mayKeepNames := f.isSharded() && !validUntil.IsZero()
	readCtx := ctx
	if mayKeepNames {
		var cancel context.CancelFunc
		readCtx, cancel = context.WithTimeout(readCtx, routerPausesTimeout)
		defer cancel()
	}
	pauses, err := f.DefinitionPauses(readCtx)
	if err == nil || !mayKeepNames || ctx.Err() != nil {
		return namesInForce(pauses), err
	}
	f.rateLimitedLog.Warn("flow: failed to read which workflows are paused; using the previous list", "error", err)
	known.keepUntil(f.systemTime().Add(routerPausesRetryDelay))
	return names, nil
}

// DefinitionPauses returns the stored pauses, sorted by name. It does not wait for a majority.
func (f flowSupport) DefinitionPauses(ctx context.Context) ([]document.DefinitionPause, error) {
	ctx, cancel := f.withOpTimeout(withoutSession(ctx))
	defer cancel()
	return f.readPauses(ctx, f.counters.Clone(options.Collection().SetReadConcern(readconcern.Local())))
}

// confirmPauses is like DefinitionPauses, but a former primary cannot answer it.
func (s *Store) confirmPauses(ctx context.Context) ([]document.DefinitionPause, error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	counters, err := s.currentReaderOf(ctx, s.counters.Collection)
	if err != nil {
		return nil, wrapDriverError("read the paused workflows", "", err)
	}
	return s.readPauses(ctx, counters)
}

func (s *Store) readPauses(ctx context.Context, counters *mongo.Collection) ([]document.DefinitionPause, error) {
	began := s.systemTime()
	doc, err := counters.FindOne(ctx, document.ByID(document.PausesID)).Raw()
	if err != nil && !errors.Is(err, mongo.ErrNoDocuments) {
		return nil, wrapDriverError("read the paused workflows", "", err)
	}
	pauses := document.DefinitionPauses(doc)
	s.flow.pauses.remember(pauses, began)
	return pauses, nil
}

package main

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/monitor"
)

// discoveryInterval is the minimum time between two searches for stores and queues.
const discoveryInterval = 5 * time.Second

// databaseMonitor serves the execution store, the outbox and the queues, including those that are created while it runs.
type databaseMonitor struct {
	app     *app
	opts    monitor.Options
	current atomic.Pointer[monitoredParts]

	mu           sync.Mutex // held during a discovery, and guards the following fields
	discoveredAt time.Time
	stores       map[string]*mongostore.Store // keyed by their settings; see openStore
}

// monitoredParts holds the stores and queues that one search has found, and the handler that serves them.
type monitoredParts struct {
	store      *mongostore.Store // nil if the execution store is not shown
	hasOutbox  bool
	queues     []monitoredQueue
	unreadable []string // the main collections of stores that the user may not read, and that may not exist
	unlisted   string   // why the list of queues may be incomplete; empty if it is complete
	pages      http.Handler
}

type monitoredQueue struct {
	name   string
	origin *mongostore.Store
}

func (p *monitoredParts) isEmpty() bool { return p.store == nil && !p.hasOutbox && len(p.queues) == 0 }

func (m *databaseMonitor) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	m.refreshIfDue(context.WithoutCancel(r.Context()))
	p := m.current.Load()
	ctx := admin.WithUnreadableStore(r.Context(), strings.Join(p.unreadable, " or "))
	p.pages.ServeHTTP(w, r.WithContext(admin.WithUnlistedQueues(ctx, p.unlisted)))
}

// refreshIfDue searches for new stores and queues, at most once in each discoveryInterval. If another request is already searching, it
// returns at once. If the search fails, the known stores and queues stay, and the pages say that the search failed.
func (m *databaseMonitor) refreshIfDue(ctx context.Context) {
	if !m.mu.TryLock() {
		return
	}
	defer m.mu.Unlock()
	if m.app.now().Sub(m.discoveredAt) < discoveryInterval {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if err := m.refresh(ctx); err != nil {
		known := *m.current.Load()
		known.unlisted = "the search for new queues failed: " + redactURIs(m.app.toExitError(err).problem)
		m.current.Store(&known)
	}
}

// refresh searches for stores and queues. It builds a new handler only if they have changed, because a new handler would lose cached facts,
// such as that the indexes exist.
func (m *databaseMonitor) refresh(ctx context.Context) error {
	p, err := m.discover(ctx)
	m.discoveredAt = m.app.now()
	if err != nil {
		return err
	}
	if old := m.current.Load(); old != nil && old.store == p.store && old.hasOutbox == p.hasOutbox && slices.Equal(old.queues, p.queues) {
		p.pages = old.pages
	} else if p.pages, err = m.newPages(p); err != nil {
		return err
	}
	m.current.Store(p)
	return nil
}

func (m *databaseMonitor) discover(ctx context.Context) (*monitoredParts, error) {
	a := m.app
	p := new(monitoredParts)
	names, isPartial, err := listCollectionNames(ctx, a.client.Database(a.dbName), bson.D{})
	if err != nil && !mongox.IsRejection(err) {
		return nil, err
	}
	if isPartial {
		p.unlisted = partialListingProblem
	}
	queues, err := a.discoverQueues(ctx, names, isPartial)
	if err != nil {
		return nil, err
	}
	for _, name := range queues {
		origin, err := m.openStore(ctx, a.forQueue(name))
		if err != nil {
			return nil, err
		}
		p.queues = append(p.queues, monitoredQueue{name, origin})
	}
	states := map[string]collectionState{}
	for _, name := range []string{a.names.executions, a.names.deliveries} {
		if slices.Contains(names, name) {
			states[name] = collectionPresent
		} else if isPartial {
			if states[name], err = a.probeCollection(ctx, name); err != nil {
				return nil, err
			}
		}
		if states[name] == collectionForbidden {
			p.unreadable = append(p.unreadable, name)
		}
	}
	p.hasOutbox = states[a.names.deliveries] == collectionPresent
	// If the user can read nothing at all, show the execution store anyway, because its pages then explain the missing privilege.
	if state := states[a.names.executions]; state == collectionPresent || state == collectionForbidden && p.isEmpty() {
		p.store, err = m.openStore(ctx, a)
		return p, err
	}
	return p, nil
}

// openStore returns a Store with the application's recorded settings for the store or queue that is selected in the given app. It reuses
// one Store for equal settings, because the monitor links a run to a parent or child in another queue only if the engines of both queues
// share a Store.
func (m *databaseMonitor) openStore(ctx context.Context, a *app) (*mongostore.Store, error) {
	cfg, err := a.readConfig(ctx)
	if err != nil {
		return nil, err
	}
	if a.useFlow { // flow.New ignores these two settings, so they must not keep queues from sharing a Store
		cfg.RelayKinds = 0
		cfg.FinishedStatuses = nil
	}
	// The message suggests no repair command, because a Store that several queues share does not know which -queue flag it would need.
	cfg.OnDamaged = func(damage *mongostore.DamagedError) { a.logf("%s: see docs/runbook.md#a-document-is-damaged", damage) }
	key := fmt.Sprintf("%v %q", cfg.RelayKinds, cfg.FinishedStatuses)
	if c := cfg.WriteConcern; c != nil {
		key += fmt.Sprintf(" %#v %t %t", c.W, c.Journal != nil, c.Journal != nil && *c.Journal)
	}
	if m.stores[key] == nil {
		if m.stores[key], err = mongostore.New(a.client, cfg); err != nil {
			delete(m.stores, key)
		}
	}
	return m.stores[key], err
}

func (m *databaseMonitor) newPages(p *monitoredParts) (http.Handler, error) {
	opts := m.opts
	if p.hasOutbox {
		o, err := m.app.newOutboxBackend()
		if err != nil {
			return nil, err
		}
		opts.Outbox = o.Store
	}
	for _, q := range p.queues {
		engine, err := flow.New(q.origin, flow.Options{Queue: q.name})
		if err != nil {
			return nil, err
		}
		opts.Engines = append(opts.Engines, engine)
	}
	return monitor.New(p.store, opts), nil
}

// close sends the notifications that actions have left unsent. If that fails, workers find the work by polling.
func (m *databaseMonitor) close() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, store := range m.stores {
		_ = store.Close(context.Background())
	}
}

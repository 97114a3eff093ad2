package monitor

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"

	"github.com/execstore/mongostore/internal/admin"
)

// maxDisplayedCount is the largest count that a page shows. Queries count up to maxDisplayedCount+1, so that
// a larger total can be shown as "1,000+".
const maxDisplayedCount = 1000

func (m *monitor) requireExecutionStoreReady(ctx context.Context) error {
	if m.executionStore == nil {
		return &pageError{Code: http.StatusNotFound, Title: "No execution store", Text: "This monitor shows only the outbox. An application passes the execution store to monitor.New."}
	}
	method := "Store.Setup of package mongostore"
	if m.runs != nil {
		method = "Engine.Setup of package flow"
	}
	return requireIndexesExist(ctx, m.executionStore, &m.executionIndexesExist, m.suggestCommand("setup")+", or call "+method)
}

func (m *monitor) requireOutboxStoreReady(ctx context.Context) error {
	if m.outboxStore == nil {
		return &pageError{Code: http.StatusNotFound, Title: "No outbox store", Text: "This monitor shows no outbox. An application adds one with Options.Outbox."}
	}
	setup := m.suggestOutboxCommand("setup") + ", or call Store.Setup of package outbox"
	return requireIndexesExist(ctx, m.outboxStore, &m.outboxIndexesExist, setup)
}

func (m *monitor) requireRunsReady(ctx context.Context) error {
	switch {
	case m.runs == nil:
		return &pageError{Code: http.StatusNotFound, Title: "No runs", Text: "Nothing was changed. This monitor does not show the store of a flow.Engine."}
	case m.runs.err != nil:
		return m.runs.err
	}
	return m.requireExecutionStoreReady(ctx)
}

func (m *monitor) requireAnyStoreConfigured(ctx context.Context) error {
	if m.isEmpty() {
		return &pageError{Code: http.StatusNotFound, Title: "No store configured", Text: "The application passed no store to monitor.New."}
	}
	return nil
}

// requireIndexesExist returns an error page if the store lacks indexes, because queries would then scan whole
// collections. After a successful check it sets indexesExist and does not check again. If the server does not
// respond, it returns nil and leaves the page's own queries to report the outage.
func requireIndexesExist(ctx context.Context, store admin.Queries, indexesExist *atomic.Bool, setup string) error {
	if indexesExist.Load() {
		return nil
	}
	missing := store.MissingIndexes(ctx)
	if len(missing) > 0 {
		text := fmt.Sprintf("The database has no index %s. To avoid collection scans, the pages are disabled until it is set up. Run %s.", strings.Join(missing, ", "), setup)
		return &pageError{Code: http.StatusServiceUnavailable, Title: notSetUpTitle, Text: text}
	}
	indexesExist.Store(missing != nil)
	return nil
}
